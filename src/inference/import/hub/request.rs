//! Requests one file from the hub, with the TLS settings, proxies and backoff of
//! [`dlc_http_client`].

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use dlc_http_client::{Backoff, Proxies};
use dlc_os::progress;
use dlc_os::signals::Interruptible;
use ureq::Agent;
use ureq::http::{Method, Request, Response, StatusCode};
use url::Url;

use super::digest::FileDigest;
use super::{HubError, POLL_PERIOD, parse_commit, settings};

const REDIRECTS_MAX: usize = 10;
const MESSAGE_CHARS_MAX: usize = 300;
/// The retries of a request, whose pauses add up to about 17 s.
const RETRIES: u32 = 5;
/// The user is told of a pause that is at least this long.
const ANNOUNCED_PAUSE: Duration = Duration::from_millis(1_500);

/// The body of a response, with the commit and the digest from its headers or from the redirects
/// before it.
pub(super) struct RemoteFile {
    pub(super) body: ureq::Body,
    pub(super) version: Version,
    /// Where in the file the body begins.
    pub(super) offset: u64,
}

/// What a response says about the whole file. Two responses with equal versions have the same file.
#[derive(Clone, PartialEq)]
pub(super) struct Version {
    pub(super) commit: Option<String>,
    pub(super) digest: Option<FileDigest>,
    pub(super) bytes: Option<u64>,
    /// The headers `ETag` and `Last-Modified`, which a plain web server has in place of a digest.
    validators: [Option<String>; 2],
}

/// What a request asks for.
#[derive(Clone, Copy)]
pub(super) enum Wanted {
    /// The headers, within this time.
    Headers(Duration),
    /// The content from this offset on. The server may send the whole content instead.
    Content(u64),
}

/// Requests a file once. Returns `None` if the repository does not have it.
///
/// Redirects are followed here instead of by `ureq`, because their headers carry the digests of
/// large files.
pub(super) fn request(hub: &Url, wanted: Wanted) -> Result<Option<RemoteFile>, HubError> {
    let mut url = hub.clone();
    let mut commit = None;
    let mut digest = None;
    for _ in 0..=REDIRECTS_MAX {
        // Send the token only to the hub. That includes its redirects to itself, which a private
        // repository needs.
        let is_hub =
            url.origin() == hub.origin() || (url.host() == hub.host() && url.scheme() == "https");
        let response = send(&url, wanted, if is_hub { settings::token() } else { None })?;
        // The part that an earlier attempt has saved is longer than the file is now.
        if response.status() == StatusCode::RANGE_NOT_SATISFIABLE
            && let Wanted::Content(1..) = wanted
        {
            return request(hub, Wanted::Content(0));
        }
        let Some(response) = check_status(response)? else { return Ok(None) };
        let header = |name| response.headers().get(name)?.to_str().ok();
        commit = commit.or_else(|| parse_commit(header("x-repo-commit")?));
        digest = digest.or_else(|| FileDigest::parse(header("x-linked-etag")?));
        // The ETag of a storage server is another kind of hash.
        if is_hub {
            digest = digest.or_else(|| FileDigest::parse(header("etag")?));
        }
        if !response.status().is_redirection() {
            let validators = ["etag", "last-modified"].map(|name| header(name).map(String::from));
            let (offset, bytes) = read_extent(&response)?;
            let version = Version { commit, digest, bytes, validators };
            return Ok(Some(RemoteFile { body: response.into_body(), version, offset }));
        }
        let location = header("location").unwrap_or_default();
        url = url.join(location).or(Err(HubError::Malformed("a redirect has no valid address")))?;
    }
    Err(HubError::Malformed("there are too many redirects"))
}

/// Returns where the body of `response` begins in the file, and the file's size if it is known.
fn read_extent(response: &Response<ureq::Body>) -> Result<(u64, Option<u64>), HubError> {
    if response.status() != StatusCode::PARTIAL_CONTENT {
        return Ok((0, response.body().content_length()));
    }
    // The header reads `bytes FIRST-LAST/SIZE`.
    let parse = || {
        let range = response.headers().get("content-range")?.to_str().ok()?;
        let (first, rest) = range.strip_prefix("bytes ")?.split_once('-')?;
        Some((first.parse().ok()?, Some(rest.split_once('/')?.1.parse().ok()?)))
    };
    parse().ok_or(HubError::Malformed("a part of a file has no valid Content-Range"))
}

fn send(
    url: &Url,
    wanted: Wanted,
    token: Option<String>,
) -> Result<Response<ureq::Body>, HubError> {
    let mut request = Request::builder().uri(url.as_str());
    let mut config =
        dlc_http_client::config(None)?.timeout_per_read(Some(settings::stall_timeout()));
    match wanted {
        Wanted::Headers(timeout) => {
            request = request.method(Method::HEAD);
            config = config.timeout_global(Some(timeout));
        }
        Wanted::Content(0) => {}
        Wanted::Content(offset) => request = request.header("Range", format!("bytes={offset}-")),
    }
    if let Some(token) = token {
        request = request.header("Authorization", format!("Bearer {token}"));
    }
    let request = request.body(()).or(Err(HubError::InvalidSettings))?;
    let proxy = Proxies::read(&|name| std::env::var(name).ok()).select(request.uri())?;
    Agent::from(config.proxy(proxy).build()).run(request).map_err(explain)
}

fn explain(error: ureq::Error) -> HubError {
    use ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    let endpoint = settings::redacted_endpoint();
    if dlc_http_client::certificate_error(&error).is_some() {
        return HubError::Certificate { endpoint, cause: dlc_http_client::describe(error) };
    }
    let has_connected = matches!(&error, ureq::Error::Io(cause)
        if [BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof].contains(&cause.kind()));
    let cause = dlc_http_client::describe(error);
    if has_connected { HubError::Broken(cause) } else { HubError::Unreachable { endpoint, cause } }
}

/// Returns `response` if it has the file or a redirect, and `None` if the file does not exist.
fn check_status(response: Response<ureq::Body>) -> Result<Option<Response<ureq::Body>>, HubError> {
    let endpoint = settings::redacted_endpoint();
    let header = |name| response.headers().get(name)?.to_str().ok();
    let message =
        header("x-error-message").map(|text| format!("{text:.MESSAGE_CHARS_MAX$}").into());
    match (response.status(), header("x-error-code")) {
        (StatusCode::OK | StatusCode::PARTIAL_CONTENT, _) => Ok(Some(response)),
        (status, _) if status.is_redirection() => Ok(Some(response)),
        (StatusCode::NOT_FOUND, None | Some("EntryNotFound")) => Ok(None),
        (_, Some("GatedRepo")) => Err(HubError::Gated { endpoint, message }),
        // Without a token, the hub denies that a private repository exists, in misleading words.
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, code)
            if code != Some("RepoNotFound") && message.is_some() && settings::token().is_some() =>
        {
            Err(HubError::TokenRefused { endpoint, message })
        }
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, _) => {
            Err(HubError::NoRepository { endpoint })
        }
        (status, _) => Err(HubError::Status {
            endpoint: endpoint.into(),
            status,
            message,
            retry_after: header("ratelimit")
                .filter(|_| status == StatusCode::TOO_MANY_REQUESTS)
                .and_then(rest_of_window)
                .or_else(|| dlc_http_client::retry_after(response.headers())),
        }),
    }
}

/// Returns when the hub admits requests again, from a header such as `"resolvers";r=0;t=55`.
fn rest_of_window(rate_limit: &str) -> Option<Duration> {
    let seconds = rate_limit.split([';', ',']).find_map(|part| part.trim().strip_prefix("t="))?;
    // The hub has rounded the seconds down.
    let seconds = seconds.parse::<u64>().ok()?.saturating_add(1);
    Some(Duration::from_secs(seconds).min(dlc_http_client::RETRY_AFTER_MAX))
}

/// The retries of one request to the hub.
pub(super) struct Retries(Backoff);

impl Retries {
    pub(super) fn new() -> Retries {
        Retries(Backoff::new(RETRIES))
    }

    /// Waits for the next attempt after `error`.
    ///
    /// # Errors
    /// Returns `error` if no retry is left. Also fails if the user presses Ctrl-C.
    pub(super) fn wait(&mut self, error: HubError) -> Result<(), HubError> {
        let retry_after = match error {
            HubError::Status { retry_after, .. } => retry_after,
            _ => None,
        };
        let Some(pause) = self.0.next_pause(retry_after) else { return Err(error) };
        if pause >= ANNOUNCED_PAUSE {
            let seconds = pause.as_secs_f64();
            let cause = match error {
                HubError::Status { status: StatusCode::TOO_MANY_REQUESTS, .. } => {
                    "the hub limits the rate of requests"
                }
                _ => "a request to the hub has failed",
            };
            progress::notice(&format!("{cause}: retrying in {seconds:.0} s"));
        }
        let interruptible = Interruptible::begin();
        let end = Instant::now() + pause;
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            std::thread::sleep(left.min(POLL_PERIOD));
            interruptible.check()?;
        }
        Ok(())
    }
}
