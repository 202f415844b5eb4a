//! Reads `tokenizer_config.json` and its two older companions, as transformers does.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::classes::Class;
use crate::{
    ADDED_TOKENS_FILE, Files, Length, SETTINGS_FILE, SPECIAL_TOKENS_FILE, TokenizerError, invalid,
    unsupported,
};

const ADDED_TOKENS: &str = "added_tokens_decoder";
/// The settings that list special tokens.
const TOKEN_LISTS: [&str; 2] = ["additional_special_tokens", "extra_special_tokens"];
/// The settings that a method of [`Settings`] reads, apart from those that name tokens.
const UNDERSTOOD: [&str; 7] = [
    ADDED_TOKENS,
    "do_lower_case",
    "model_input_names",
    "model_max_length",
    "padding_side",
    "tokenizer_class",
    "truncation_side",
];
/// The settings that do not change the tokens of a single text.
const IRRELEVANT: [&str; 18] = [
    // transformers follows the template in `tokenizer.json` instead of these two.
    "add_bos_token",
    "add_eos_token",
    "backend",
    "chat_template",
    "clean_up_tokenization_spaces",
    "errors",
    "is_local",
    "local_files_only",
    "max_length",
    "name_or_path",
    "pad_token_type_id",
    "processor_class",
    "spaces_between_special_tokens",
    "special_tokens_map_file",
    "stride",
    "tokenizer_file",
    "truncation_strategy",
    "use_default_system_prompt",
];

/// A token that is found in a text as a whole, before the text is split into words.
#[derive(Clone, Deserialize)]
pub(crate) struct AddedToken {
    #[serde(default)]
    pub(crate) id: u32,
    #[serde(flatten)]
    pub(crate) token: tokenizers::AddedToken,
}

/// The settings of a tokenizer.
pub(crate) struct Settings {
    class: Class,
    values: Map<String, Value>,
}

impl Settings {
    /// Reads the settings, and fails if one of them is unknown and switched on.
    pub(crate) fn read(files: &Files, default_class: &str) -> Result<Settings, TokenizerError> {
        let mut values = read_object(files, SETTINGS_FILE)?;
        // This setting has replaced the two other files.
        if !values.contains_key(ADDED_TOKENS) {
            values.extend(read_object(files, SPECIAL_TOKENS_FILE)?);
            if !read_object(files, ADDED_TOKENS_FILE)?.is_empty() {
                return Err(unsupported(format!("it has {ADDED_TOKENS_FILE}")));
            }
        }
        for (name, value) in &values {
            let name = name.as_str();
            let is_off = [json!(null), json!(false), json!({})].contains(value);
            let is_known = UNDERSTOOD.contains(&name)
                || IRRELEVANT.contains(&name)
                || TOKEN_LISTS.contains(&name)
                || name.ends_with("_token");
            if !is_known && !is_off {
                return Err(unsupported(format!("its tokenizer has the setting {name:?}")));
            }
        }
        let name = values.get("tokenizer_class").and_then(Value::as_str).unwrap_or(default_class);
        let class = Class::find(name).ok_or_else(|| unsupported(format!("it has a {name}")))?;
        for (name, token) in class.special_tokens() {
            values.entry(*name).or_insert(json!(token));
        }
        Ok(Settings { class, values })
    }

    pub(crate) fn class(&self) -> Class {
        self.class
    }

    fn get(&self, name: &str) -> &Value {
        self.values.get(name).unwrap_or(&Value::Null)
    }

    /// Returns the number of tokens to which the tokenizer truncates a text.
    pub(crate) fn length_max(&self) -> usize {
        self.get("model_max_length").as_u64().map_or(usize::MAX, |length| length as usize)
    }

    /// Returns `do_lower_case`, which only SigLIP's class reads.
    pub(crate) fn lowers_case(&self) -> bool {
        self.values.get("do_lower_case").is_none_or(|value| value == true)
    }

    /// Returns the text of the special token that a setting such as `pad_token` names.
    pub(crate) fn special_token(&self, name: &str) -> Result<&str, TokenizerError> {
        text_of(self.get(name)).ok_or_else(|| unsupported(format!("its tokenizer has no {name}")))
    }

    /// Returns the added tokens in the order of their ids, which are `fallback` if the settings
    /// list none. Fails unless they include each special token, which transformers would append.
    pub(crate) fn added_tokens(
        &self,
        fallback: Vec<AddedToken>,
    ) -> Result<Vec<AddedToken>, TokenizerError> {
        let mut added = fallback;
        if let Some(listed) = self.values.get(ADDED_TOKENS) {
            let listed = BTreeMap::<u32, AddedToken>::deserialize(listed).map_err(unsupported)?;
            added = listed.into_iter().map(|(id, token)| AddedToken { id, ..token }).collect();
        }
        added.sort_by_key(|token| token.id);
        let mut special = Vec::new();
        for (name, value) in &self.values {
            match value {
                Value::Array(list) if TOKEN_LISTS.contains(&name.as_str()) => special.extend(list),
                Value::Object(map) if TOKEN_LISTS.contains(&name.as_str()) => {
                    special.extend(map.values())
                }
                _ if name.ends_with("_token") => special.push(value),
                _ => {}
            }
        }
        for text in special.into_iter().filter_map(text_of) {
            if added.iter().all(|added| added.token.content != text) {
                return Err(unsupported(format!("its tokenizer adds the special token {text:?}")));
            }
        }
        Ok(added)
    }

    /// Fails unless the tokenizer truncates and pads as [`Length`] says. `file` is the head of
    /// `tokenizer.json`, whose sections `truncation` and `padding` have the default sides.
    pub(crate) fn check_length(
        &self,
        length: Length,
        file: &Map<String, Value>,
    ) -> Result<(), TokenizerError> {
        let is_right = |setting: &str, section: &str, default: &str| {
            let in_file = file.get(section).and_then(|section| section["direction"].as_str());
            let side = self.get(setting).as_str().or(in_file).unwrap_or(default);
            side.eq_ignore_ascii_case("right")
        };
        if !is_right("truncation_side", "truncation", "right") {
            return Err(unsupported("its tokenizer truncates the start of a text"));
        }
        if let Length::AtMost(_) = length {
            return Ok(());
        }
        if !is_right("padding_side", "padding", self.class.default_padding_side()) {
            return Err(unsupported("its tokenizer pads the start of a text"));
        }
        if *self.get("model_input_names") != json!(["input_ids"]) {
            return Err(unsupported("its tokenizer masks the padding"));
        }
        Ok(())
    }
}

/// Returns the text of a token, which a setting gives by itself or together with its options.
fn text_of(token: &Value) -> Option<&str> {
    token.as_str().or(token["content"].as_str())
}

fn read_object(files: &Files, name: &str) -> Result<Map<String, Value>, TokenizerError> {
    let Some(content) = files.get(name) else { return Ok(Map::new()) };
    serde_json::from_slice(content).map_err(|error| invalid(name, error))
}
