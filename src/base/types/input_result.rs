//! What a worker reports for one input of a task. It is never stored: the coordinator decides
//! whether a failure leads to a retry, or becomes the [`Outcome`] of an error row.

use serde::{Deserialize, Serialize};

use crate::outcome::{Outcome, RowBytes, limit_answer, limit_text};

/// The result of one attempt at an input.
pub type InputResult = Result<RowBytes, InputFailure>;

/// Why an attempt has given an input no row. Each variant has the message for the user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputFailure {
    /// The decoder or the model has failed on the input.
    Error(String),
    /// The input is certainly not an image that this release can decode.
    Undecodable(String),
    /// The worker could not read the input. The input, the node or the whole source may be at
    /// fault, and the coordinator finds out which.
    Unavailable(String),
    /// The worker could not read the input, and knows that no retry would help.
    Unreadable(String),
    /// The worker was not ready for the input, or is still reading it. The coordinator assigns the
    /// input again later, and holds this against nobody.
    Postponed(String),
    /// As [`Outcome::BadAnswer`]. It stays on its node, which reports a short `Error`.
    BadAnswer(String, RowBytes),
}

impl InputFailure {
    /// Returns the message for the user.
    pub fn reason(&self) -> &str {
        match self {
            InputFailure::Error(reason)
            | InputFailure::Undecodable(reason)
            | InputFailure::Unavailable(reason)
            | InputFailure::Unreadable(reason)
            | InputFailure::Postponed(reason)
            | InputFailure::BadAnswer(reason, _) => reason,
        }
    }

    /// Returns what the coordinator learns of this failure.
    pub fn to_report(&self) -> InputFailure {
        let InputFailure::BadAnswer(reason, _) = self else { return self.clone() };
        let mut reason = reason.clone();
        limit_text(&mut reason);
        InputFailure::Error(reason)
    }
}

/// Enforces the size limits of [`Outcome::limit`], which keep a report within a frame.
pub fn limit_size(result: &mut InputResult) {
    match result {
        Ok(row) => {
            let mut outcome = Outcome::Row(row.clone());
            outcome.limit();
            *result = outcome.into();
        }
        Err(
            InputFailure::Error(reason)
            | InputFailure::Undecodable(reason)
            | InputFailure::Unavailable(reason)
            | InputFailure::Unreadable(reason)
            | InputFailure::Postponed(reason),
        ) => limit_text(reason),
        Err(InputFailure::BadAnswer(reason, _)) => limit_answer(reason),
    }
}

impl From<Outcome> for InputResult {
    fn from(outcome: Outcome) -> InputResult {
        match outcome {
            Outcome::Row(row) => Ok(row),
            Outcome::Error(reason) => Err(InputFailure::Error(reason)),
            Outcome::Undecodable(reason) => Err(InputFailure::Undecodable(reason)),
            Outcome::BadAnswer { reason, values } => Err(InputFailure::BadAnswer(reason, values)),
            Outcome::Unread(reason) => Err(InputFailure::Unavailable(reason)),
        }
    }
}

/// The outcome of an input that gets no further attempt.
impl From<InputFailure> for Outcome {
    fn from(failure: InputFailure) -> Outcome {
        match failure {
            InputFailure::Error(reason) => Outcome::Error(reason),
            InputFailure::Undecodable(reason) => Outcome::Undecodable(reason),
            InputFailure::BadAnswer(reason, values) => Outcome::BadAnswer { reason, values },
            InputFailure::Unavailable(reason)
            | InputFailure::Unreadable(reason)
            | InputFailure::Postponed(reason) => Outcome::Unread(reason),
        }
    }
}
