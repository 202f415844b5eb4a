//! What the response to a call means. Only a complete answer is a result.

mod reasoning;
mod statuses;

use std::time::Duration;

use dlc_rows::Value;
use dlc_types::calls::Usage;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde_json::Value as Json;

use self::statuses::Meaning;
use crate::prompt::Request;

/// The values of `finish_reason` with which servers say that the model has ended its answer.
const COMPLETE: [&str; 5] = ["stop", "eos", "eos_token", "end_turn", "stop_sequence"];
/// How much of a server's message an error shows.
const QUOTE_CHARS_MAX: usize = 300;

/// How a call has ended.
#[derive(Debug)]
pub(crate) enum Reply {
    /// The model has answered, so the server works.
    Answer(Answer),
    /// The server asks for fewer requests.
    Busy { reason: String, pause: Option<Duration> },
    /// The image or the server may be at fault.
    Failed(Failure),
}

#[derive(Debug)]
pub(crate) struct Answer {
    /// One value for each column of the answer.
    pub(crate) values: Result<Vec<Value>, BadAnswer>,
    pub(crate) input_tokens: Option<u64>,
    pub(crate) output_tokens: Option<u64>,
}

impl Answer {
    pub(crate) fn usage(&self) -> Usage {
        Usage {
            input_tokens: self.input_tokens.unwrap_or(0),
            output_tokens: self.output_tokens.unwrap_or(0),
            lost_calls: 0,
        }
    }
}

/// Why an answer is no result. The message goes into its error row.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadAnswer {
    #[error(
        "the answer was cut off at the limit of tokens: raise --max-tokens, or the server's context \
         length. It was: {0}"
    )]
    Truncated(String),
    #[error(
        "the model has given no answer, or only its reasoning: raise --max-tokens, or change --prompt"
    )]
    Empty,
    #[error(
        "the server has put all text into the field `reasoning`, and none into the answer: turn \
         off the model's thinking with --request, or correct the server's reasoning parser"
    )]
    OnlyReasoning,
    #[error("the model or the server's filter has declined to answer: {0}")]
    Declined(String),
    #[error("the answer does not fit --schema, because {cause}: {answer}")]
    Misfit { cause: String, answer: String },
    #[error("the answer contains the endpoint's key, so it is not stored")]
    HasKey,
}

#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) kind: FailureKind,
    /// What has happened, as the predicate of a sentence about the server.
    pub(crate) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The request has not reached the server.
    Unreachable,
    /// The server will not take this request.
    Rejected,
    /// The key is wrong, or the quota is empty. No image is to blame for that.
    Denied,
    /// The URL or the model is unknown. A proxy says that too while its server restarts.
    NotFound,
    /// The server has reported an error of its own.
    Internal,
    /// The server, or a proxy before it, has given up on a slow request.
    Overloaded,
    /// The connection has ended before the response.
    Disconnected,
    TimedOut,
}

impl Reply {
    pub(crate) fn failed(kind: FailureKind, reason: String) -> Reply {
        Reply::Failed(Failure { kind, reason })
    }
}

/// An HTTP response.
pub(crate) struct Response<'a> {
    pub(crate) status: u16,
    pub(crate) retry_after: Option<Duration>,
    pub(crate) body: &'a [u8],
    /// Removes the key from a text of the server.
    pub(crate) redact: &'a dyn Fn(&str) -> String,
}

impl Response<'_> {
    pub(crate) fn interpret(&self, request: &Request) -> Reply {
        let body = json::parse(self.body, JsonKind::Message).unwrap_or(Json::Null);
        if self.status == 200
            && let Some(answer) = self.read_answer(&body, request)
        {
            return Reply::Answer(answer);
        }
        let message = self.quote(&self.message(&body));
        // A proxy that has sent its status already puts the real one into the body.
        let code = ["/error/code", "/choices/0/error/code"].into_iter().find_map(|pointer| {
            let code = body.pointer(pointer)?.as_u64()?;
            (self.status == 200 && (400..600).contains(&code)).then_some(code as u16)
        });
        let status = code.unwrap_or(self.status);
        if (200..300).contains(&status) {
            // What is not even JSON, such as a web page, comes from a wrong URL or from a proxy.
            let kind = if body.is_null() { FailureKind::NotFound } else { FailureKind::Internal };
            return Reply::failed(kind, format!("sends no answer, but: {message}"));
        }
        let reason = format!("answers with status {status}: {message}");
        match statuses::classify(status, self.retry_after, self.body) {
            Meaning::Busy => Reply::Busy { reason, pause: self.retry_after },
            Meaning::Failed(kind, "") => Reply::failed(kind, reason),
            Meaning::Failed(kind, advice) => Reply::failed(kind, format!("{reason}. {advice}")),
        }
    }

    /// Returns the text of an error, in any of the shapes that servers give it.
    fn message(&self, body: &Json) -> String {
        let pointers = [
            "/error/message",
            "/0/error/message",
            "/error",
            "/choices/0/error/message",
            "/message",
            "/detail",
        ];
        for pointer in pointers {
            if let Some(text) = body.pointer(pointer).and_then(Json::as_str) {
                return text.into();
            }
        }
        // JSON may spell the key with escapes, which encoding it again removes.
        if body.is_null() { String::from_utf8_lossy(self.body).into() } else { body.to_string() }
    }

    /// Returns the start of `text` as one line without the key.
    fn quote(&self, text: &str) -> String {
        let line =
            Vec::from_iter((self.redact)(text).split_whitespace().map(String::from)).join(" ");
        line.chars().filter(|letter| !letter.is_control()).take(QUOTE_CHARS_MAX).collect()
    }

    /// Returns `None` if `body` is no chat completion, or if the server has abandoned it.
    fn read_answer(&self, body: &Json, request: &Request) -> Option<Answer> {
        let choice = body.pointer("/choices/0").filter(|choice| choice["message"].is_object())?;
        if matches!(
            choice["finish_reason"].as_str(),
            Some("error" | "abort" | "insufficient_system_resource")
        ) {
            return None;
        }
        // A proxy that has sent its status already puts a later error beside the partial text.
        if is_error(&body["error"]) || is_error(&choice["error"]) {
            return None;
        }
        let input_tokens = body["usage"]["prompt_tokens"].as_u64();
        let output_tokens = body["usage"]["completion_tokens"].as_u64();
        let limit = request.max_tokens().map(u64::from);
        let is_at_limit = output_tokens.zip(limit).is_some_and(|(count, limit)| count >= limit);
        let values = self.read_values(choice, is_at_limit, request);
        Some(Answer { values, input_tokens, output_tokens })
    }

    fn read_values(
        &self,
        choice: &Json,
        is_at_limit: bool,
        request: &Request,
    ) -> Result<Vec<Value>, BadAnswer> {
        let message = &choice["message"];
        if let Some(refusal) = refusal_of(message) {
            return Err(BadAnswer::Declined(self.quote(refusal)));
        }
        let content = text_of(&message["content"]);
        let text = reasoning::remove(&content);
        match choice["finish_reason"].as_str().map(str::to_lowercase).as_deref() {
            Some("length" | "max_tokens" | "model_length" | "model_context_window_exceeded") => {
                return Err(BadAnswer::Truncated(text.into()));
            }
            // Some servers send an empty string where others send null.
            Some(reason) if !reason.is_empty() && !COMPLETE.contains(&reason) => {
                let after =
                    if text.is_empty() { String::new() } else { format!(", after: {text}") };
                return Err(BadAnswer::Declined(self.quote(reason) + &after));
            }
            _ => {}
        }
        let has_text = |field: &str| message[field].as_str().is_some_and(|text| !text.is_empty());
        let has_reasoning = has_text("reasoning") || has_text("reasoning_content");
        let values = match request.schema() {
            _ if text.trim().is_empty() && has_reasoning => Err(BadAnswer::OnlyReasoning),
            _ if text.trim().is_empty() => Err(BadAnswer::Empty),
            Some(schema) => schema.read(text).map_err(|cause| BadAnswer::Misfit {
                cause: self.quote(&cause),
                answer: text.into(),
            }),
            None => Ok(vec![Value::Text(text.into())]),
        };
        // Some servers report "stop" for a truncated answer too. Only valid JSON shows that an
        // answer at the limit is complete.
        if is_at_limit && (values.is_err() || request.schema().is_none()) {
            return Err(BadAnswer::Truncated(text.into()));
        }
        values
    }
}

/// Whether the field `error` reports an error. Some servers send an empty one with each answer.
fn is_error(field: &Json) -> bool {
    match field {
        Json::String(text) => !text.is_empty(),
        Json::Object(fields) => !fields.is_empty(),
        _ => false,
    }
}

/// Returns the text with which the model declines, which is a field or a part of the `content`.
fn refusal_of(message: &Json) -> Option<&str> {
    if let Some(text) = message["refusal"].as_str().filter(|text| !text.is_empty()) {
        return Some(text);
    }
    let part = message["content"].as_array()?.iter().find(|part| part["type"] == "refusal")?;
    Some(part["refusal"].as_str().unwrap_or("no reason given"))
}

/// Returns the text of a message's `content`, which is a string, or a list of parts.
fn text_of(content: &Json) -> String {
    let Json::Array(parts) = content else { return content.as_str().unwrap_or("").into() };
    let texts = parts.iter().filter(|part| part["type"] == "text");
    texts.filter_map(|part| part["text"].as_str()).collect()
}
