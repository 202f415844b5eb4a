//! The OpenAPI description of `/api/jobs`.
//!
//! `openapi.json` has the routes and the responses. The schemas of [`JobRequest`], and of the types
//! of its fields, are derived from those types.

use std::sync::LazyLock;

use dlc_client::jobs::request::JobRequest;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use schemars::JsonSchema as _;
use schemars::generate::SchemaSettings;
use serde_json::Value;

/// The document that `/api/openapi.json` returns.
pub(crate) static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let routes = json::parse(include_bytes!("openapi.json"), JsonKind::Settings);
    let mut document: Value = routes.expect("the file is JSON");
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();
    let mut settings = SchemaSettings::draft2020_12();
    settings.definitions_path = "/components/schemas".into();
    let mut generator = settings.into_generator();
    generator.subschema_for::<JobRequest>();
    for (name, schema) in generator.take_definitions(true) {
        document["components"]["schemas"][name] = schema;
    }
    document
});

/// Returns whether the JSON of a [`JobRequest`] has a field of this `name`. Serde cannot refuse
/// unknown fields itself, because the request has flattened parts.
pub(crate) fn is_request_field(name: &str) -> bool {
    let schema = &DOCUMENT["components"]["schemas"][&*JobRequest::schema_name()];
    schema["properties"].get(name).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_has_a_target() {
        let text = DOCUMENT.to_string();
        let references = Vec::from_iter(text.split(r##""$ref":"#"##).skip(1));
        assert!(!references.is_empty());
        for rest in references {
            let (pointer, _) = rest.split_once('"').unwrap();
            assert!(DOCUMENT.pointer(pointer).is_some(), "{pointer}");
        }
    }
}
