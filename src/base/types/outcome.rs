//! What a worker reports for one input, and the size limits that keep every message within a frame.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Maximum size of one row, and of all rows that a message carries, in bytes.
pub const RESULT_BYTES_MAX: usize = 4 << 20;
/// Maximum length of an error message in a row, in bytes.
pub const TEXT_MAX: usize = 1_024;
/// The version of the image decoders, which keeps a table from mixing rows of different versions.
/// Increment it whenever a change to `dlc-image` alters the pixels of some image, or lets it decode
/// a file that it could not decode before.
pub const DECODER_VERSION: u16 = 7;
/// Ends a message that was longer than [`TEXT_MAX`].
const ELLIPSIS: &str = " [...]";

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

/// The result of inference on one input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The postprocessor's row.
    Row(RowBytes),
    /// Inference failed, for this reason.
    Error(String),
    /// The worker could not read the input, for this reason. The input, the node or the whole
    /// source may be at fault. The coordinator finds out which, and records an `Error` if it is the
    /// input. In a job with `--out DIR/`, the writer decides whether to record the error, because
    /// it must not replace an earlier result.
    Unavailable(String),
    /// The worker was not ready for the input, or is still reading it. The coordinator assigns the
    /// input again later, and does not count this as a failure.
    Postponed(String),
    /// Only an unfinished job of release 0.4 may have stored this variant, for an input whose true
    /// label had changed. It counts as `Unavailable`.
    Retired,
    /// The worker could not read the input, and knows that no retry would help. The coordinator
    /// treats this like `Unavailable` after the last retry, so the variant is never stored.
    Unreadable(String),
    /// The input is not an image that this [`DECODER_VERSION`] can decode. Unlike after an `Error`,
    /// a later run need not try again.
    Undecodable(String),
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
            | Outcome::Unavailable(reason)
            | Outcome::Undecodable(reason)
            | Outcome::Postponed(reason)
            | Outcome::Unreadable(reason) => Err(reason),
            Outcome::Retired => Err("dlc was upgraded during the job: run the command again"),
        }
    }

    /// Returns `true` for every variant except `Row`, including `Postponed`.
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
            Outcome::Error(reason)
            | Outcome::Unavailable(reason)
            | Outcome::Undecodable(reason)
            | Outcome::Postponed(reason)
            | Outcome::Unreadable(reason)
                if reason.len() > TEXT_MAX =>
            {
                reason.truncate(reason.floor_char_boundary(TEXT_MAX - ELLIPSIS.len()));
                reason.push_str(ELLIPSIS);
            }
            _ => {}
        }
    }
}
