//! What the response to a call means. Only a complete answer is a result.

use std::time::Duration;

use dlc_rows::Value;
use dlc_types::calls::Usage;
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde_json::Value as Json;

use crate::prompt::Request;

/// The values of `finish_reason` with which servers say that the model has ended its answer.
const COMPLETE: [&str; 5] = ["stop", "eos", "eos_token", "end_turn", "stop_sequence"];
/// The phrases by which status 429 says that the quota is empty, so that no pause will help.
const EMPTY_QUOTA: [&str; 3] = ["insufficient_quota", "insufficient quota", "insufficient balance"];
/// How much of a server's message or of an unusable answer an error shows.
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
         length"
    )]
    Truncated,
    #[error(
        "the model has given no answer, or only its reasoning: raise --max-tokens, or change --prompt"
    )]
    Empty,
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
    /// The server has no capacity, or is starting.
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
        let status = self.status;
        let reason = format!("answers with status {status}: {message}");
        let text = String::from_utf8_lossy(self.body).to_lowercase();
        let kind = match status {
            401 | 402 => FailureKind::Denied,
            429 if EMPTY_QUOTA.iter().any(|phrase| text.contains(phrase)) => FailureKind::Denied,
            // The request alone exceeds the rate limit.
            429 if text.contains("request too large") => FailureKind::Rejected,
            429 => return Reply::Busy { reason, pause: self.retry_after },
            503 if self.retry_after.is_some() => {
                return Reply::Busy { reason, pause: self.retry_after };
            }
            408 | 503 | 504 | 524 | 529 => FailureKind::Overloaded,
            404 => FailureKind::NotFound,
            300..400 => {
                let reason = "redirects, which dlc never follows: use the final URL".into();
                return Reply::failed(FailureKind::Rejected, reason);
            }
            400..500 => FailureKind::Rejected,
            200..300 => {
                // What is not even JSON, such as a web page, comes from a wrong URL or from a
                // proxy.
                let kind =
                    if body.is_null() { FailureKind::NotFound } else { FailureKind::Internal };
                return Reply::failed(kind, format!("sends no answer, but: {message}"));
            }
            _ => FailureKind::Internal,
        };
        Reply::failed(kind, reason + advise(status))
    }

    /// Returns the text of an error, in any of the shapes that servers give it.
    fn message(&self, body: &Json) -> String {
        let pointers =
            ["/error/message", "/error", "/choices/0/error/message", "/message", "/detail"];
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
        match choice["finish_reason"].as_str().map(str::to_lowercase).as_deref() {
            Some("length" | "max_tokens" | "model_length" | "model_context_window_exceeded") => {
                return Err(BadAnswer::Truncated);
            }
            // Some servers send an empty string where others send null.
            Some(reason) if !reason.is_empty() && !COMPLETE.contains(&reason) => {
                return Err(BadAnswer::Declined(self.quote(reason)));
            }
            _ => {}
        }
        let content = text_of(&message["content"]);
        let text = without_reasoning(&content);
        let values = match request.schema() {
            _ if text.trim().is_empty() => Err(BadAnswer::Empty),
            Some(schema) => schema.read(text).map_err(|cause| BadAnswer::Misfit {
                cause: self.quote(&cause),
                answer: self.quote(text),
            }),
            None => Ok(vec![Value::Text(text.into())]),
        };
        // Some servers report "stop" for a truncated answer too. Only valid JSON shows that an
        // answer at the limit is complete.
        if is_at_limit && (values.is_err() || request.schema().is_none()) {
            return Err(BadAnswer::Truncated);
        }
        values
    }
}

fn advise(status: u16) -> &'static str {
    match status {
        401 | 403 => ". Check the key, which comes from DLC_ENDPOINT_KEY or --endpoint-key-file",
        402 | 429 => ". Check the quota of your account",
        404 | 405 => ". Check the name of the model, and that the URL ends in /v1",
        413 => ". Use a smaller --max-side",
        _ => "",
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

/// Removes the reasoning that a server without a parser for it leaves before the answer.
fn without_reasoning(content: &str) -> &str {
    let start = content.trim_start();
    let has_opening = start.starts_with("<think>");
    let Some((before, answer)) = content.split_once("</think>") else {
        return if has_opening { "" } else { content };
    };
    // If the chat template has the opening tag, the content has only the closing tag. But the model
    // may also have read a tag in the image, and have put it into its JSON, after an opening tag,
    // or into a sentence.
    let is_in_sentence = before.ends_with([' ', '"', '\'', '`', '(']);
    let is_quoted = start.starts_with(['{', '`']) || before.contains("<think>") || is_in_sentence;
    if has_opening || !is_quoted { answer.trim_start() } else { content }
}
