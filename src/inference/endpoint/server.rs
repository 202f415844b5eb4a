//! The server behind an endpoint on this node, and the HTTP request of one call.
//!
//! The key goes only to the server's URL. No redirect is followed, a proxy sees only encrypted
//! traffic, and the key is removed from whatever the server says. Over plain HTTP, the key stays in
//! a [private network](crate::private_network).

use std::fmt;
use std::io::{ErrorKind, Read as _};
use std::str::FromStr;
use std::time::Duration;

use dlc_http_client::{HttpConfigError, Proxies};
use ureq::http::Uri;
use ureq::unversioned::transport::DefaultConnector;
use ureq::{Agent, SendBody, Timeout};

use crate::private_network::{PrivateResolver, PublicAddress};
use crate::prompt::{Body, Request};
use crate::reply::{BadAnswer, FailureKind, Reply, Response};

/// The environment variable with the key.
pub const KEY_VARIABLE: &str = "DLC_ENDPOINT_KEY";
/// The default of `--endpoint-requests`.
pub const DEFAULT_REQUESTS: u32 = 64;
/// The maximum of `--endpoint-requests`. Each request has a thread and a socket.
pub const REQUESTS_MAX: u32 = 2_048;

/// How long a call may take. On a server with one slot, a call waits for all other calls in flight,
/// and a call that is sent again is billed again.
const CALL_TIME_MAX: Duration = Duration::from_secs(30 * 60);
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// An older idle connection is not used again. Many servers close theirs after 5 s, and a request
/// that crosses that is lost.
const IDLE_AGE_MAX: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: u64 = 8 << 20;
/// The size of each of a connection's two buffers. The default would take 128 MB for 500 calls.
const BUFFER_BYTES: usize = 32 << 10;
/// A shorter key is a placeholder such as "EMPTY" or "test", which an honest answer may contain.
const SECRET_LENGTH_MIN: usize = 12;
/// The length from which a piece of a key counts as secret.
const PIECE_BYTES: usize = 8;
/// The maximum number of words that are kept of a server's message.
const WORDS_MAX: usize = 200;
const NAME_LENGTH_MAX: usize = 63;
const CALL_PATH: &str = "/chat/completions";

/// Why the settings of an endpoint are unusable. No message repeats a URL or a key.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The name of the endpoint is invalid.
    #[error(
        "the name of an endpoint has 1 to {NAME_LENGTH_MAX} letters, digits, hyphens or underscores"
    )]
    Name,
    /// The URL is malformed, or has another scheme.
    #[error("expected a URL such as http://localhost:8000/v1")]
    Url,
    /// The URL has a part that may be secret.
    #[error(
        "the URL of an endpoint cannot have a password, or a query other than `api-version`, because \
         other users see a command's arguments: put the key into {KEY_VARIABLE}"
    )]
    SecretInUrl,
    /// The key cannot be sent in a header.
    #[error("the endpoint's key must be one word of ASCII characters, without \"Bearer\"")]
    Key,
    /// The proxy is invalid.
    #[error(transparent)]
    Http(#[from] HttpConfigError),
}

/// Checks the name of an endpoint.
///
/// # Errors
/// The name is empty or too long, or has a character other than a letter, a digit, `-` or `_`.
pub fn check_name(name: &str) -> Result<(), ServerError> {
    let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_word && (1..=NAME_LENGTH_MAX).contains(&name.len()) {
        Ok(())
    } else {
        Err(ServerError::Name)
    }
}

/// The URL below which a server has its routes, such as `http://localhost:8000/v1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseUrl {
    without_query: String,
    /// `?api-version=…` for a deployment on Azure, and otherwise empty.
    query: String,
}

impl FromStr for BaseUrl {
    type Err = ServerError;

    fn from_str(text: &str) -> Result<BaseUrl, ServerError> {
        let uri: Uri = text.parse().map_err(|_| ServerError::Url)?;
        let authority = uri.authority().ok_or(ServerError::Url)?;
        if !matches!(uri.scheme_str(), Some("http" | "https")) || text.contains('#') {
            return Err(ServerError::Url);
        }
        let is_version = |query: &str| query.starts_with("api-version=") && !query.contains('&');
        if authority.as_str().contains('@') || !uri.query().is_none_or(is_version) {
            return Err(ServerError::SecretInUrl);
        }
        let (address, query) = text.split_at(text.find('?').unwrap_or(text.len()));
        let without_query = address.trim_end_matches('/').trim_end_matches(CALL_PATH).into();
        Ok(BaseUrl { without_query, query: query.into() })
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.without_query, self.query)
    }
}

/// The secret with which a server admits a client. It cannot be printed.
pub struct Key(String);

impl Key {
    /// Reads a key from the content of a file or a variable. Returns `None` if `text` is blank.
    ///
    /// # Errors
    /// The key has a character that an HTTP header cannot hold.
    pub fn parse(text: &str) -> Result<Option<Key>, ServerError> {
        let key = text.trim();
        if !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ServerError::Key);
        }
        Ok((!key.is_empty()).then(|| Key(key.into())))
    }
}

/// The server that an endpoint stands for on this node.
pub struct Server {
    url: BaseUrl,
    key: Option<Key>,
    /// The maximum number of calls in flight, for all jobs together.
    limit: usize,
    agent: Agent,
}

impl Server {
    /// Describes a server that gets at most `limit` requests at once. Sends nothing.
    ///
    /// # Errors
    /// The variable `HTTPS_PROXY` applies to `url`, and is invalid.
    pub fn new(url: BaseUrl, key: Option<Key>, limit: u32) -> Result<Server, ServerError> {
        let uri: Uri = url.without_query.parse().map_err(|_| ServerError::Url)?;
        let mut proxy = None;
        let is_encrypted = uri.scheme_str() == Some("https");
        if is_encrypted {
            proxy = Proxies::read(&|name| std::env::var(name).ok()).select(&uri)?;
        }
        let config = dlc_http_client::config(None)?
            .proxy(proxy)
            .timeout_connect(Some(CONNECT_TIME_MAX))
            .timeout_per_read(None)
            .timeout_per_write(None)
            .timeout_global(Some(CALL_TIME_MAX))
            .max_idle_age(IDLE_AGE_MAX)
            .input_buffer_size(BUFFER_BYTES)
            .output_buffer_size(BUFFER_BYTES)
            .build();
        let agent = if key.is_some() && !is_encrypted {
            Agent::with_parts(config, DefaultConnector::new(), PrivateResolver::default())
        } else {
            config.into()
        };
        Ok(Server { url, key, limit: limit as usize, agent })
    }

    pub(crate) fn url(&self) -> &BaseUrl {
        &self.url
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    /// Asks about one `image`, which is a JPEG in Base64. Blocks until the reply.
    pub(crate) fn call(&self, request: &Request, image: &str) -> Reply {
        let body = request.body();
        let reply = self.send(request, &body, image).unwrap_or_else(explain);
        let Reply::Failed(failure) = &reply else { return reply };
        let refuses_field =
            failure.kind == FailureKind::Rejected && failure.reason.contains("max_tokens");
        if body.has_old_token_field
            && refuses_field
            && failure.reason.contains("max_completion_tokens")
        {
            request.switch_token_field();
            return self.call(request, image);
        }
        reply
    }

    fn send(&self, request: &Request, body: &Body, image: &str) -> Result<Reply, ureq::Error> {
        let BaseUrl { without_query, query } = &self.url;
        let mut post = self.agent.post(format!("{without_query}{CALL_PATH}{query}"));
        if let Some(Key(key)) = &self.key {
            post = post.header("Authorization", format!("Bearer {key}"));
            // Like openai-python's client for Azure.
            if !query.is_empty() {
                post = post.header("api-key", key);
            }
        }
        let length = body.head.len() + image.len() + body.tail.len();
        let mut content = body.head.as_bytes().chain(image.as_bytes()).chain(body.tail.as_bytes());
        let post = post.content_type("application/json").header("Content-Length", length);
        let mut received = post.send(SendBody::from_reader(&mut content))?;
        let bytes = received.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        let response = Response {
            status: received.status().as_u16(),
            retry_after: dlc_http_client::retry_after(received.headers()),
            body: &bytes,
            redact: &|text| self.redact(text),
        };
        let mut reply = response.interpret(request);
        // Removing the key would silently change the answer.
        if let Reply::Answer(answer) = &mut reply
            && let Some(Key(key)) = self.key.as_ref().filter(|key| key.0.len() >= SECRET_LENGTH_MIN)
            && format!("{:?}", answer.values).contains(key)
        {
            answer.values = Err(BadAnswer::HasKey);
        }
        Ok(reply)
    }

    /// Removes the key from `text`. A server may have shortened or escaped it, so each word that
    /// has a piece of the key is removed too.
    fn redact(&self, text: &str) -> String {
        let Some(Key(key)) = &self.key else { return text.into() };
        let has_piece = |word: &str| {
            let is_in_word = |piece| word.as_bytes().windows(PIECE_BYTES).any(|it| it == piece);
            key.as_bytes().windows(PIECE_BYTES).any(is_in_word)
        };
        let text = text.replace(key, "[key]");
        // A message shows only its start, and a response may have megabytes.
        let words = text.split_whitespace().take(WORDS_MAX);
        Vec::from_iter(words.map(|word| if has_piece(word) { "[key]" } else { word })).join(" ")
    }
}

/// Returns the reply to a call that has got no complete response.
fn explain(error: ureq::Error) -> Reply {
    use ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable};
    if let Some(cause) = dlc_http_client::certificate_error(&error) {
        let reason = format!(
            "has a certificate that is not trusted ({cause:?}): set SSL_CERT_FILE to its authority"
        );
        return Reply::failed(FailureKind::Rejected, reason);
    }
    if dlc_http_client::lacks_tls(&error) {
        let reason = "does not speak HTTPS: begin its URL with http://".into();
        return Reply::failed(FailureKind::Rejected, reason);
    }
    let is_unsent = match &error {
        ureq::Error::Timeout(Timeout::Connect | Timeout::Resolve) => true,
        ureq::Error::Timeout(_) => {
            let reason =
                format!("has not answered within {} minutes", CALL_TIME_MAX.as_secs() / 60);
            return Reply::failed(FailureKind::TimedOut, reason);
        }
        ureq::Error::Other(cause) if cause.is::<PublicAddress>() => {
            return Reply::failed(FailureKind::Rejected, cause.to_string());
        }
        ureq::Error::BodyExceedsLimit(_) => {
            let reason =
                format!("sends more than {} MiB: set --max-tokens", RESPONSE_BYTES_MAX >> 20);
            return Reply::failed(FailureKind::Rejected, reason);
        }
        // The standard library has no kind of error for an unknown host.
        ureq::Error::Io(error) if error.to_string().contains("failed to lookup address") => true,
        ureq::Error::Io(error) => matches!(
            error.kind(),
            ConnectionRefused | HostUnreachable | NetworkUnreachable | AddrNotAvailable
        ),
        ureq::Error::Protocol(_) => false,
        _ => true,
    };
    let cause = dlc_http_client::describe(error);
    if is_unsent {
        return Reply::failed(FailureKind::Unreachable, format!("cannot be reached ({cause})"));
    }
    Reply::failed(FailureKind::Disconnected, format!("gives no response ({cause})"))
}
