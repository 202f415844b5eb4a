//! HTTP/1.1 messages: request parsing (with `httparse`), responses and JSON errors.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use dlc_client::ClientError;
use dlc_protocol::client::Refusal;
use serde_json::{Value, json};

/// The maximum size of the request line and headers, in bytes.
const HEAD_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;

/// The supported request methods.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// `GET`: read-only endpoints.
    Get,
    /// `HEAD`: like `GET`, without the response body.
    Head,
    /// `POST`: endpoints that compute or change something. They always require a token.
    Post,
}

/// The parsed head of a request.
pub struct Request {
    /// The request method.
    pub method: Method,
    /// The non-empty path segments, percent-decoded.
    pub path: Vec<String>,
    /// The query parameters, with percent-decoded values.
    pub query: BTreeMap<String, String>,
    /// The `Host` header.
    pub host: Option<String>,
    /// The `Origin` header.
    pub origin: Option<String>,
    /// Whether the browser sent `Sec-Fetch-Handler: cross-site`.
    pub is_cross_site: bool,
    /// The query parameter `token`, or else the bearer token in the `Authorization` header.
    pub token: Option<String>,
    /// The `Content-InvalidLength` header, in bytes.
    pub content_length: Option<u64>,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub expects_continue: bool,
}

/// An error response of the JSON API.
#[derive(Clone)]
pub struct HttpError(
    /// The status code.
    pub u16,
    /// The body: an object with at least the field `error`.
    pub Value,
);

/// Creates an error response with the body `{"error": reason}`.
pub fn http_error(status: u16, reason: impl ToString) -> HttpError {
    HttpError(status, json!({ "error": reason.to_string() }))
}

impl From<ClientError> for HttpError {
    /// Chooses the status code so that scripts can tell whether to retry (503) or not (4xx).
    fn from(error: ClientError) -> HttpError {
        let status = match error {
            ClientError::Refused(Refusal::UnknownModel { .. }) => 404,
            ClientError::Refused(_)
            | ClientError::NoNode { .. }
            | ClientError::ConnectionLost { .. } => 503,
            _ => 400,
        };
        http_error(status, error)
    }
}

/// A fully buffered response. Clones share the body.
#[derive(Clone)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The `Content-Type` header.
    pub content_type: &'static str,
    /// The response body.
    pub body: Arc<[u8]>,
}

impl Response {
    /// Creates a response with any content type.
    pub fn new(status: u16, content_type: &'static str, body: impl Into<Vec<u8>>) -> Response {
        let body = body.into().into();
        Response { status, content_type, body }
    }

    /// Creates an `application/json` response.
    pub fn json(status: u16, json: &Value) -> Response {
        Response::new(status, "application/json", json.to_string())
    }

    /// Creates a UTF-8 `text/plain` response.
    pub fn text(status: u16, text: &str) -> Response {
        Response::new(status, "text/plain; charset=utf-8", text)
    }

    /// Formats the status line and headers, including the terminating blank line.
    pub fn head(&self) -> String {
        let Response { status, content_type, body } = self;
        let reason = match status {
            200 => "OK",
            400 => "Bad Request",
            401 => "Unauthorized",
            403 => "Forbidden",
            404 => "Not Found",
            405 => "Method Not Allowed",
            408 => "Request Timeout",
            409 => "Conflict",
            411 => "Length Required",
            413 => "Content Too Large",
            431 => "Request Header Fields Too Large",
            _ => "Service Unavailable",
        };
        // The policy allows only our own assets, and no inline code.
        // `no-referrer` is needed because a page's URL may contain the token.
        format!(
            "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: \
             {}\r\nConnection: close\r\nCache-Control: no-store\r\nReferrer-Policy: \
             no-referrer\r\nX-Content-Type-Options: nosniff\r\nContent-Security-Policy: \
             default-src 'none'; style-src 'self'; script-src 'self'; \
             connect-src 'self'; img-src data: blob:; frame-ancestors 'none'\r\n\r\n",
            body.len()
        )
    }
}

/// Reads the head of a request. Returns it with any body bytes that were read along with it.
///
/// # Errors
///
/// The outer error is an I/O failure or an early end of the stream. The inner error is the response
/// to send for a malformed, oversized or unsupported request.
pub fn read_head(stream: &mut impl Read) -> io::Result<(Result<Request, Response>, Vec<u8>)> {
    let mut head = Vec::new();
    let mut buffer = [0; 2048];
    loop {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let rejection = match request.parse(&head) {
            Ok(httparse::Status::Complete(end)) => {
                return Ok((parse_request(&request), head[end..].to_vec()));
            }
            Ok(httparse::Status::Partial) if head.len() < HEAD_BYTES_MAX => None,
            Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => {
                Some(Response::text(431, "the request headers are too large\n"))
            }
            Err(_) => Some(Response::text(400, "malformed HTTP request\n")),
        };
        if let Some(rejection) = rejection {
            return Ok((Err(rejection), Vec::new()));
        }
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => head.extend_from_slice(&buffer[..count]),
        }
    }
}

fn parse_request(request: &httparse::Request) -> Result<Request, Response> {
    let method = match request.method {
        Some("GET") => Method::Get,
        Some("HEAD") => Method::Head,
        Some("POST") => Method::Post,
        _ => return Err(Response::text(405, "unsupported method: use GET or POST\n")),
    };
    let header = |name: &str| {
        let mut headers = request.headers.iter();
        let header = headers.find(|header| header.name.eq_ignore_ascii_case(name))?;
        String::from_utf8(header.value.to_vec()).ok()
    };
    let target = request.path.unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let query: BTreeMap<String, String> =
        pairs.map(|(name, value)| (name.into(), percent_decode(value))).collect();
    let bearer = || Some(header("authorization")?.strip_prefix("Bearer ")?.into());
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    Ok(Request {
        method,
        path: segments.map(percent_decode).collect(),
        host: header("host"),
        origin: header("origin"),
        is_cross_site: header("sec-fetch-site").is_some_and(|site| site == "cross-site"),
        token: query.get("token").cloned().or_else(bearer),
        query,
        content_length: header("content-length").and_then(|length| length.parse().ok()),
        expects_continue: header("expect").is_some(),
    })
}

/// Decodes percent-encoding (RFC 3986, section 2.1). Malformed escapes are kept literally, and
/// invalid UTF-8 becomes U+FFFD.
fn percent_decode(segment: &str) -> String {
    let mut bytes = Vec::with_capacity(segment.len());
    let mut rest = segment.as_bytes();
    while let [first, others @ ..] = rest {
        let escaped = others.get(..2).filter(|_| *first == b'%');
        let escaped = escaped.filter(|digits| digits.iter().all(u8::is_ascii_hexdigit));
        let digits = escaped.and_then(|digits| std::str::from_utf8(digits).ok());
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        bytes.push(byte.unwrap_or(*first));
        rest = if byte.is_some() { &others[2..] } else { others };
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_decoding_handles_valid_and_malformed_escapes() {
        for (segment, expected) in [
            ("a%20b", "a b"),
            ("d%C3%BCne%2F1.png", "düne/1.png"),
            ("100%", "100%"),
            ("%zz%4%+4", "%zz%4%+4"),
            ("%FF", "\u{fffd}"),
        ] {
            assert_eq!(percent_decode(segment), expected);
        }
    }
}
