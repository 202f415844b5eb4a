//! What a response without an answer means, by its status, its headers and its body.

use std::ops::RangeInclusive;
use std::time::Duration;

use dlc_http_client::RETRY_AFTER_MAX;

use super::FailureKind::{self, Denied, Internal, NotFound, Overloaded, Rejected};

/// What dlc does about a response.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Meaning {
    /// It sends fewer requests, and repeats this one.
    Busy,
    /// The text says what the user should do, and may be empty.
    Failed(FailureKind, &'static str),
}

/// What a response must have, apart from its status.
enum Sign {
    Any,
    /// A `Retry-After` that is short enough to wait for.
    ShortPause,
    /// One of these phrases in its body, in any case.
    Phrase(&'static [&'static str]),
}

use Meaning::{Busy, Failed};
use Sign::{Any, Phrase, ShortPause};

const KEY: &str = "Check the key, which comes from DLC_ENDPOINT_KEY or --endpoint-key-file";
const QUOTA: &str = "Check the quota of your account";
const DAILY_QUOTA: &str = "The quota of this day is used up: continue tomorrow, or raise it";
const URL: &str = "Check the name of the model, and that the URL ends in /v1";
const VISION: &str = "Use a model that takes images. llama.cpp needs --mmproj for that";
const REDIRECT: &str = "dlc never follows redirects, so use the final URL";

/// The first row that matches counts. Each comment names the source of its row.
const TABLE: [(RangeInclusive<u16>, Sign, Meaning); 19] = [
    // llama.cpp, `server-common.cpp`; Ollama, `server/prompt.go`; OpenRouter's routing errors.
    (400..=500, Phrase(&NO_VISION), Failed(Rejected, VISION)),
    // RFC 9110, 15.4. A redirect could lead the key anywhere.
    (300..=399, Any, Failed(Rejected, REDIRECT)),
    // RFC 9110, 15.5.2.
    (401..=401, Any, Failed(Denied, KEY)),
    // OpenRouter, "Limits": too much of a small account's credit is in flight.
    (402..=402, ShortPause, Busy),
    // OpenRouter, "Errors", and DeepSeek, "Error Codes": the credit is used up.
    (402..=402, Any, Failed(Denied, QUOTA)),
    // OpenRouter, "Errors": moderation refuses single inputs with this status too.
    (403..=403, Any, Failed(Rejected, KEY)),
    // RFC 9110, 15.5.5 and 15.5.6.
    (404..=404, Any, Failed(NotFound, URL)),
    (405..=405, Any, Failed(Rejected, URL)),
    // RFC 9110, 15.5.9. An image with a very long answer can cause a timeout.
    (408..=408, Any, Failed(Overloaded, "")),
    // RFC 9110, 15.5.14.
    (413..=413, Any, Failed(Rejected, "Use a smaller --max-side")),
    // OpenAI, "Error codes".
    (429..=429, Phrase(&EMPTY_QUOTA), Failed(Denied, QUOTA)),
    // OpenAI's message if one request alone exceeds the rate limit.
    (429..=429, Phrase(&["request too large"]), Failed(Rejected, QUOTA)),
    // RFC 6585, 4. A daily limit with a sliding window has room again within minutes.
    (429..=429, ShortPause, Busy),
    // Gemini's `quotaId`, OpenAI's "requests per day", and OpenRouter's "free-models-per-day".
    (429..=429, Phrase(&["perday", "per day", "per-day"]), Failed(Denied, DAILY_QUOTA)),
    // RFC 6585, 4.
    (429..=429, Any, Busy),
    // RFC 9110, 15.6.4, where `Retry-After` is optional.
    (503..=503, Any, Busy),
    // Anthropic, "Errors": `overloaded_error`.
    (529..=529, Any, Busy),
    // RFC 9110, 15.6.5, and Cloudflare's error 524: timeouts of a proxy.
    (504..=504, Any, Failed(Overloaded, "")),
    (524..=524, Any, Failed(Overloaded, "")),
];
const NO_VISION: [&str; 3] =
    ["image input is not supported", "data required for image input", "that support image input"];
const EMPTY_QUOTA: [&str; 3] = ["insufficient_quota", "insufficient quota", "insufficient balance"];

pub(super) fn classify(status: u16, retry_after: Option<Duration>, body: &[u8]) -> Meaning {
    let text = String::from_utf8_lossy(body).to_lowercase();
    let has = |sign: &Sign| match sign {
        Any => true,
        ShortPause => retry_after.is_some_and(|pause| pause <= RETRY_AFTER_MAX),
        Phrase(phrases) => phrases.iter().any(|phrase| text.contains(phrase)),
    };
    match TABLE.iter().find(|(statuses, sign, _)| statuses.contains(&status) && has(sign)) {
        Some((.., meaning)) => *meaning,
        None if (400..500).contains(&status) => Failed(Rejected, ""),
        None => Failed(Internal, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_means_what_its_headers_and_its_body_say() {
        let gemini = r#"[{"error": {"details": [{"quotaId": "RequestsPerDayPerModel"}]}}]"#;
        for (status, seconds, body, expected) in [
            (503, None, "", Busy),
            (402, Some(1), "too much is in flight", Busy),
            (402, None, "", Failed(Denied, QUOTA)),
            (429, None, "per minute", Busy),
            (429, None, gemini, Failed(Denied, DAILY_QUOTA)),
            (429, Some(9), "requests per day", Busy),
            (429, Some(9_000), "requests per day", Failed(Denied, DAILY_QUOTA)),
            (429, Some(1), "insufficient_quota", Failed(Denied, QUOTA)),
            (500, None, "Image input is not supported", Failed(Rejected, VISION)),
            (500, None, "", Failed(Internal, "")),
            (422, None, "", Failed(Rejected, "")),
        ] {
            let pause = seconds.map(Duration::from_secs);
            assert_eq!(classify(status, pause, body.as_bytes()), expected, "{status} {body}");
        }
    }
}
