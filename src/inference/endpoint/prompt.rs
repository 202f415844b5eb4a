//! What a job asks about each image.
//!
//! The cluster treats a [`Prompt`] as a model: its JSON takes the place of the weights.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dlc_model::manifest::{Architecture, Manifest};
use dlc_types::encoding::json::{JsonKind, parse as parse_json};
use dlc_types::model::OutputKind;
use dlc_types::source::kept::KeptType;
use dlc_types::{Digest, ModelName};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::image::{self, SIDE_MAX};
use crate::schema::{AnswerSchema, SchemaError};

/// The column of an answer without a schema.
const TEXT_COLUMN: &str = "text";
/// The fields that `--request` must not set, each with the remedy.
const RESERVED_FIELDS: [(&str, &str); 6] = [
    ("model", "MODEL sets it"),
    ("messages", "use --prompt and --system"),
    ("max_tokens", "use --max-tokens"),
    ("max_completion_tokens", "use --max-tokens"),
    ("stream", "dlc reads only whole answers"),
    ("n", "a row holds one answer"),
];

/// The request of a job, without the image.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Prompt {
    /// The name of the endpoint, for which each node has its own URL.
    pub endpoint: String,
    /// The name by which the server knows the model.
    pub model: String,
    /// The user's message, which follows the image.
    pub text: String,
    /// The system message.
    pub system: Option<String>,
    /// The JSON Schema of an answer, as the user has written it. A model generates the fields in
    /// their order, which a parsed object would lose.
    pub schema: Option<String>,
    /// The maximum length of an answer. If `None`, the server's own limit applies.
    pub max_tokens: Option<u32>,
    /// The maximum width and height of an image, in pixels.
    pub max_side: u32,
    /// Further fields of the request, such as `temperature`.
    pub fields: Map<String, Value>,
}

/// Why a [`Prompt`] is unusable.
#[derive(Debug, thiserror::Error)]
pub enum PromptError {
    /// The text is empty.
    #[error("--prompt is empty: say what the model should do, such as \"Describe the image.\"")]
    Empty,
    /// The side is out of range.
    #[error("--max-side must be 1 to {SIDE_MAX} pixels")]
    Side,
    /// `--request` has a field that dlc sets itself, or cannot handle.
    #[error("--request cannot set `{field}`: {remedy}")]
    ReservedField {
        /// The name of the field.
        field: &'static str,
        /// What to do instead.
        remedy: &'static str,
    },
    /// The schema is unusable.
    #[error("cannot use --schema: {0}")]
    Schema(#[from] SchemaError),
}

impl Prompt {
    /// Returns the name and the type of each column that an answer fills.
    ///
    /// # Errors
    /// The prompt is unusable.
    pub fn columns(&self) -> Result<Vec<(String, KeptType)>, PromptError> {
        Ok(match self.check()? {
            Some(schema) => schema.columns().into(),
            None => vec![(TEXT_COLUMN.into(), KeptType::Text)],
        })
    }

    /// Validates the prompt, and returns its compiled schema.
    fn check(&self) -> Result<Option<AnswerSchema>, PromptError> {
        if self.text.trim().is_empty() {
            return Err(PromptError::Empty);
        }
        if !(1..=SIDE_MAX).contains(&self.max_side) {
            return Err(PromptError::Side);
        }
        let by_schema = self.schema.as_ref().map(|_| ("response_format", "--schema sets it"));
        for (field, remedy) in RESERVED_FIELDS.into_iter().chain(by_schema) {
            if self.fields.contains_key(field) {
                return Err(PromptError::ReservedField { field, remedy });
            }
        }
        Ok(self.schema.as_deref().map(AnswerSchema::parse).transpose()?)
    }

    /// Returns the content of the model's weights file.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a prompt is a JSON object")
    }

    /// Returns the manifest of the model that stands for this prompt, which must be valid.
    pub fn manifest(&self, name: ModelName) -> Manifest {
        let input = image::input_spec(self.max_side);
        let mut manifest = Manifest::of_onnx(input, vec![0.0; 3], vec![1.0; 3]);
        manifest.weights = name.file(Architecture::Endpoint.extension());
        manifest.name = name;
        manifest.architecture = Architecture::Endpoint;
        manifest.task = OutputKind::Answer;
        manifest.source.aspects = self.identity();
        manifest
    }

    /// Returns what determines the answers, by the names that the refusal of a table shows. A table
    /// can be continued through another endpoint, and with more tokens for its truncated answers.
    fn identity(&self) -> BTreeMap<String, String> {
        // The pattern has no `..`, so that a new field must be placed. The manifest has the side.
        let Prompt { model, text, system, schema, fields, endpoint: _, max_tokens: _, max_side: _ } =
            self;
        // The spacing of the schema's file does not count.
        let parse = |text: &str| parse_json::<Value>(text.as_bytes(), JsonKind::Message).ok();
        let schema = schema.as_deref().and_then(parse);
        let mut aspects = BTreeMap::new();
        for (name, value) in [
            // This replaces the digest of the whole weights file.
            ("weights", json!(model)),
            ("--prompt", json!(text)),
            ("--system", json!(system)),
            ("--schema", json!(schema)),
            ("--request", json!(fields)),
        ] {
            aspects.insert(name.into(), Digest::of(value.to_string().as_bytes()).to_string());
        }
        aspects
    }
}

/// A valid [`Prompt`], ready for its calls.
pub(crate) struct Request {
    prompt: Prompt,
    schema: Option<AnswerSchema>,
    test_image: Arc<str>,
    /// Whether the server has refused `max_tokens`, and so gets its successor. Other servers
    /// silently ignore the successor.
    uses_new_token_field: AtomicBool,
}

/// The JSON of a request, before and after the Base64 of its image.
pub(crate) struct Body {
    pub(crate) head: String,
    pub(crate) tail: String,
    /// Whether the request has the field `max_tokens`.
    pub(crate) has_old_token_field: bool,
}

impl Request {
    pub(crate) fn new(prompt: Prompt) -> Result<Request, PromptError> {
        let schema = prompt.check()?;
        let test_image = image::test_image(prompt.max_side);
        Ok(Request { prompt, schema, test_image, uses_new_token_field: AtomicBool::new(false) })
    }

    pub(crate) fn schema(&self) -> Option<&AnswerSchema> {
        self.schema.as_ref()
    }

    /// Returns the number of columns that an answer fills.
    pub(crate) fn column_count(&self) -> usize {
        self.schema().map_or(1, |schema| schema.columns().len())
    }

    pub(crate) fn max_tokens(&self) -> Option<u32> {
        self.prompt.max_tokens
    }

    pub(crate) fn test_image(&self) -> Arc<str> {
        self.test_image.clone()
    }

    pub(crate) fn switch_token_field(&self) {
        self.uses_new_token_field.store(true, Ordering::Relaxed);
    }

    /// Returns the request. It is put together as text, so that the image is not copied, and the
    /// schema stays as it was written.
    pub(crate) fn body(&self) -> Body {
        let Prompt { model, text, system, schema, max_tokens, fields, .. } = &self.prompt;
        let mut head = format!(r#"{{"model":{},"messages":["#, json!(model));
        if let Some(system) = system {
            head += &format!("{},", json!({ "role": "system", "content": system }));
        }
        head += r#"{"role":"user","content":["#;
        head += r#"{"type":"image_url","image_url":{"url":"data:image/jpeg;base64,"#;

        let mut tail = format!(r#""}}}},{}]}}]"#, json!({ "type": "text", "text": text }));
        for (name, value) in fields {
            tail += &format!(",{}:{value}", json!(name));
        }
        let uses_new_field = self.uses_new_token_field.load(Ordering::Relaxed);
        if let Some(count) = max_tokens {
            let field = if uses_new_field { "max_completion_tokens" } else { "max_tokens" };
            tail += &format!(r#","{field}":{count}"#);
        }
        if let Some((text, schema)) = schema.as_ref().zip(self.schema()) {
            let strict = schema.is_strict();
            tail += r#","response_format":{"type":"json_schema","json_schema":"#;
            tail += &format!(r#"{{"name":"answer","strict":{strict},"schema":{text}}}}}"#);
        }
        tail += "}";
        Body { head, tail, has_old_token_field: max_tokens.is_some() && !uses_new_field }
    }
}
