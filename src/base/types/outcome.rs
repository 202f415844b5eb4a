//! What a row says about its input: the values, or an error. Also the size limits of both.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Maximum size of one row, and of all rows that a message carries, in bytes.
pub const RESULT_BYTES_MAX: usize = 4 << 20;
/// Maximum length of an error message in a row, in bytes.
pub const TEXT_MAX: usize = 1_024;
/// The version of the image decoders, so that a rerun retries what an older one has refused.
/// Increment it whenever a change to `dlc-image` alters the pixels of some image, or lets it decode
/// a file that it could not decode before.
pub const DECODER_VERSION: u16 = 8;

/// The encoded values of one row. Only postprocessors and tables know their schema: see the crate
/// `dlc-rows`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowBytes(#[serde(with = "crate::encoding::bytes")] pub Arc<[u8]>);

impl fmt::Debug for RowBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = &self.0[..self.0.len().min(32)];
        write!(f, "{} bytes: {}", self.0.len(), start.escape_ascii())
    }
}

/// The stored result of one input. Unlike a worker's
/// [`InputResult`](crate::input_result::InputResult), it is never the reason for a retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The postprocessor's row.
    Row(RowBytes),
    /// Inference failed, for this reason.
    Error(String),
    /// The run could not read the input, for this reason. Such a row never replaces a result.
    Unread(String),
    /// The input is not an image that this [`DECODER_VERSION`] can decode. Unlike after an `Error`,
    /// a later run need not try again.
    Undecodable(String),
    /// A server has given an answer that is no result. It may have cost money, so `reason` has all
    /// of it.
    BadAnswer {
        /// What is wrong, and the answer.
        reason: String,
        /// The columns that an error row can have too, such as the tokens.
        values: RowBytes,
    },
}

impl Outcome {
    /// Returns the row.
    ///
    /// # Errors
    /// The reason why there is none.
    pub fn row(&self) -> Result<&RowBytes, &str> {
        match self {
            Outcome::Row(row) => Ok(row),
            Outcome::Error(reason)
            | Outcome::Unread(reason)
            | Outcome::Undecodable(reason)
            | Outcome::BadAnswer { reason, .. } => Err(reason),
        }
    }

    /// Returns whether this is the outcome of an error row.
    pub fn is_error(&self) -> bool {
        self.row().is_err()
    }

    /// Returns the size of the row or the message, in bytes.
    pub fn bytes(&self) -> usize {
        self.row().map_or_else(str::len, |row| row.0.len())
    }

    /// Enforces the size limits: a row beyond [`RESULT_BYTES_MAX`] becomes an error, and a message
    /// beyond [`TEXT_MAX`] is truncated and ends with an ellipsis.
    pub fn limit(&mut self) {
        match self {
            Outcome::Row(RowBytes(bytes)) if bytes.len() > RESULT_BYTES_MAX => {
                *self = Outcome::Error(format!(
                    "the row has {} bytes, and the limit is {RESULT_BYTES_MAX}: use a model with a \
                     smaller output, or a higher --threshold",
                    bytes.len()
                ));
            }
            Outcome::Row(_) => {}
            Outcome::Error(reason) | Outcome::Unread(reason) | Outcome::Undecodable(reason) => {
                limit_text(reason)
            }
            Outcome::BadAnswer { reason, .. } => limit_answer(reason),
        }
    }
}

/// Truncates a `message` beyond [`TEXT_MAX`], and ends it with an ellipsis.
pub(crate) fn limit_text(message: &mut String) {
    truncate(message, TEXT_MAX);
}

/// Like [`limit_text`], for a message with a whole answer.
pub(crate) fn limit_answer(message: &mut String) {
    truncate(message, RESULT_BYTES_MAX / 2);
}

fn truncate(message: &mut String, bytes_max: usize) {
    const ELLIPSIS: &str = " [...]";
    if message.len() > bytes_max {
        message.truncate(message.floor_char_boundary(bytes_max - ELLIPSIS.len()));
        message.push_str(ELLIPSIS);
    }
}
