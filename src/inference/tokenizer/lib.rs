//! Turns texts into the token ids that `AutoTokenizer` of transformers gives them.
//!
//! A tokenizer's files are untrusted. They can have regular expressions that never end, and rules
//! that multiply a text. So they are read only in a [sandbox](dlc_sandbox) process.
//!
//! | module | purpose |
//! |---|---|
//! | `process` | both ends of the sandbox |
//! | `siglip`, `sentencepiece` | SigLIP's tokenizer, from `spiece.model` |
//! | `json_file` | all other tokenizers, from `tokenizer.json` and with the crate `tokenizers` |
//! | `settings` | reads `tokenizer_config.json` |
//! | `classes` | the tokenizer classes of transformers, and their rules |

mod classes;
mod json_file;
mod process;
mod sentencepiece;
mod settings;
mod siglip;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;

use dlc_sandbox::SandboxError;
use serde::{Deserialize, Serialize};

use self::classes::Class;
pub use self::process::{WORKLOAD, serve, tokenize};
use self::settings::Settings;

const JSON_FILE: &str = "tokenizer.json";
const SENTENCEPIECE_FILE: &str = "spiece.model";
const SETTINGS_FILE: &str = "tokenizer_config.json";
const SPECIAL_TOKENS_FILE: &str = "special_tokens_map.json";
const ADDED_TOKENS_FILE: &str = "added_tokens.json";

/// The names of the files that a tokenizer may consist of.
pub const FILES: [&str; 5] =
    [JSON_FILE, SENTENCEPIECE_FILE, SETTINGS_FILE, SPECIAL_TOKENS_FILE, ADDED_TOKENS_FILE];
/// The size limit of all files together, in bytes. SigLIP 2, with 256,000 tokens, has 34 MB.
pub const FILES_BYTES_MAX: u64 = 64 << 20;
/// The size limit of one text, in bytes.
pub const TEXT_BYTES_MAX: usize = 1 << 20;

/// The contents of those [`FILES`] that a checkpoint has, by name.
pub type Files<'a> = BTreeMap<&'static str, Cow<'a, [u8]>>;

/// Texts, and how a model takes their tokens.
#[derive(Clone, Serialize, Deserialize)]
pub struct Request {
    /// The class of transformers, such as `CLIPTokenizer`, that applies if the files name none.
    pub default_class: String,
    /// The number of tokens per text.
    pub length: Length,
    /// The texts, each of at most [`TEXT_BYTES_MAX`].
    pub texts: Vec<String>,
}

/// The number of tokens that a model takes, including special tokens. A longer text is truncated.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Length {
    /// At most this many, and at most the tokenizer's own `model_max_length`.
    AtMost(usize),
    /// This many. A shorter text is padded at its end, and the model gets no attention mask.
    Exactly(usize),
}

/// Why texts cannot be tokenized.
#[derive(Debug, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum TokenizerError {
    /// The tokenizer may be valid, but only transformers knows its tokens, for this reason.
    #[error("{0}")]
    Unsupported(String),
    /// A file is damaged or hostile.
    #[error("{file} is invalid ({reason}): restore the tokenizer files of the original model")]
    Invalid {
        /// The file's name.
        file: String,
        /// What is wrong with the file.
        reason: String,
    },
    /// The sandbox process has failed.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
}

fn invalid(file: &str, reason: impl ToString) -> TokenizerError {
    // A parser's error can quote megabytes of a hostile file.
    let reason = reason.to_string().chars().take(300).collect();
    TokenizerError::Invalid { file: file.into(), reason }
}

fn unsupported(reason: impl ToString) -> TokenizerError {
    TokenizerError::Unsupported(reason.to_string().chars().take(300).collect())
}

/// Returns the token ids of each text. This does the work of [`tokenize`] without a sandbox.
fn encode(files: &Files, request: &Request) -> Result<Vec<Vec<u32>>, TokenizerError> {
    let settings = Settings::read(files, &request.default_class)?;
    let length = match request.length {
        Length::AtMost(length) => Length::AtMost(length.min(settings.length_max())),
        exact => exact,
    };
    if settings.class() == Class::Siglip {
        siglip::encode(files, &settings, length, &request.texts)
    } else {
        json_file::encode(files, &settings, length, &request.texts)
    }
}

impl Length {
    fn max(self) -> usize {
        let (Length::AtMost(length) | Length::Exactly(length)) = self;
        length
    }
}
