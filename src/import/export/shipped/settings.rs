//! Compares the settings of a checkpoint with the settings of a shipped graph.
//!
//! This module knows nothing about the settings' meaning in transformers or timm.
//! `dlc_export/shipping/settings.py` has asked the library which settings are defaults, and which
//! spellings mean the same.
//!
//! A shipped graph is the ONNX graph of a popular model, without weights, that is embedded in dlc
//! so that the model needs no Python.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

/// The settings by which transformers and timm choose the code of a model.
const FAMILY_SETTINGS: [&str; 3] = ["model_type", "architectures", "architecture"];

/// The values that a checkpoint's configuration may have for each setting, by name.
pub(super) type Rules = BTreeMap<String, Rule>;

/// What a checkpoint may have for one setting, if it is to use an ONNX graph that ships with dlc.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Rule {
    /// The setting does not affect the graph, so any value is allowed.
    Free,
    /// The setting must be equivalent to the value with which the graph was exported.
    Fixed {
        /// Whether the setting may be absent, because the library's default is equivalent.
        is_optional: bool,
        /// The allowed values, which are equivalent to the value with which the graph was exported.
        values: Vec<Value>,
        /// The rules for the nested settings, if this setting's value is a JSON object.
        settings: Option<Rules>,
    },
}

/// Returns whether `config` names the same model architecture as `rules`, whatever its other
/// settings are.
pub(super) fn is_same_family(rules: &Rules, config: &Value) -> bool {
    FAMILY_SETTINGS.iter().all(|name| compare_setting(rules, name, config.get(name)).is_ok())
}

/// Fails with the name of the first setting of `object` that is different, missing or unknown.
pub(super) fn compare(rules: &Rules, object: &Value) -> Result<(), String> {
    let present = object.as_object().into_iter().flat_map(|settings| settings.keys());
    for name in rules.keys().chain(present) {
        compare_setting(rules, name, object.get(name))?;
    }
    Ok(())
}

fn compare_setting(rules: &Rules, name: &str, value: Option<&Value>) -> Result<(), String> {
    let is_allowed = match (rules.get(name), value) {
        (None, _) => value.is_none(),
        (Some(Rule::Free), _) => true,
        (Some(Rule::Fixed { is_optional, .. }), None) => *is_optional,
        (Some(Rule::Fixed { settings: Some(nested), .. }), Some(value)) if value.is_object() => {
            return compare(nested, value).map_err(|inner| format!("{name}.{inner}"));
        }
        (Some(Rule::Fixed { values, .. }), Some(value)) => values.contains(value),
    };
    if is_allowed { Ok(()) } else { Err(name.into()) }
}
