//! HTTP/1.1 messages: request parsing (with `httparse`) and responses.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;

use dlc_messages::results::ResultSummary;
use percent_encoding::percent_decode_str;
use serde_json::Value;

/// The maximum size of the request line and headers, in bytes.
const HEAD_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;

/// The supported request methods.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    /// `GET`: read-only endpoints.
    Get,
    /// `HEAD`: like `GET`, without the response body.
    Head,
    /// `POST`: endpoints that compute or change something. They always require a token.
    Post,
    /// `DELETE`: cancels a job.
    Delete,
}

/// The parsed head of a request.
pub(crate) struct Request {
    /// The request method.
    pub(crate) method: Method,
    /// The non-empty path segments, percent-decoded.
    pub(crate) path: Vec<String>,
    /// The query parameters, decoded as form data.
    query: BTreeMap<String, String>,
    /// The `Host` header.
    pub(crate) host: Option<String>,
    /// The `Origin` header.
    pub(crate) origin: Option<String>,
    /// Whether the browser sent `Sec-Fetch-Site: cross-site`.
    pub(crate) is_cross_site: bool,
    /// The query parameter `token`, or else the bearer token in the `Authorization` header.
    pub(crate) token: Option<String>,
    /// The `Idempotency-Key` header, which need not be UTF-8.
    pub(crate) idempotency_key: Option<Vec<u8>>,
    /// The `Content-Length` header, in bytes.
    pub(crate) content_length: Option<u64>,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(crate) expects_continue: bool,
}

impl Request {
    /// Returns the value of a query parameter.
    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }
}

/// A fully buffered response. Clones share the body.
#[derive(Clone)]
pub(crate) struct Response {
    /// The status code.
    pub(crate) status: u16,
    /// The `Content-Type` header.
    pub(crate) content_type: &'static str,
    /// The response body.
    pub(crate) body: Arc<[u8]>,
    /// The hash of an HTML page's import map, if it has one. Browsers treat the map as an inline
    /// script, so the Content Security Policy must list its hash.
    pub(crate) import_map_hash: Option<String>,
}

impl Response {
    /// Creates a response with any content type.
    pub(crate) fn new(
        status: u16,
        content_type: &'static str,
        body: impl Into<Vec<u8>>,
    ) -> Response {
        let body = body.into().into();
        Response { status, content_type, body, import_map_hash: None }
    }

    /// Creates an `application/json` response.
    pub(crate) fn json(status: u16, json: &Value) -> Response {
        Response::new(status, "application/json", json.to_string())
    }

    /// Creates a UTF-8 `text/plain` response.
    pub(crate) fn text(status: u16, text: &str) -> Response {
        Response::new(status, "text/plain; charset=utf-8", text)
    }

    /// Formats the status line and headers, including the terminating blank line.
    pub(crate) fn head(&self) -> String {
        self.head_with(&format!("Content-Length: {}", self.body.len()))
    }

    /// Formats the head of a table that follows as a [`ChunkedBody`]. `summary` is that of its job.
    pub(crate) fn table_head(content_type: &'static str, summary: &ResultSummary) -> String {
        let mut headers =
            format!("Transfer-Encoding: chunked\r\nDlc-Complete: {}", summary.is_complete);
        if let Some(warning) = summary.vanished_warning() {
            headers += &format!("\r\nDlc-Warning: {warning}");
        }
        Response::new(200, content_type, "").head_with(&headers)
    }

    /// Formats the status line and headers. `framing` has the header that says where the body ends.
    fn head_with(&self, framing: &str) -> String {
        let Response { status, content_type, import_map_hash, .. } = self;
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
            500 => "Internal Server Error",
            503 => "Service Unavailable",
            // The reason phrase is optional.
            _ => "",
        };
        let import_map =
            import_map_hash.as_ref().map_or(String::new(), |hash| format!(" '{hash}'"));
        // The policy allows only our own assets, and no inline code.
        // `no-referrer` is needed because a page's URL may contain the token.
        format!(
            "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\n{framing}\r\n\
             Connection: close\r\nCache-Control: no-store\r\nReferrer-Policy: \
             no-referrer\r\nX-Content-Type-Options: nosniff\r\nContent-Security-Policy: \
             default-src 'none'; style-src 'self'; script-src 'self'{import_map}; \
             connect-src 'self'; img-src data:; frame-ancestors 'none'\r\n\r\n"
        )
    }
}

/// A response body in the chunked transfer coding. Clients notice if it is not finished.
pub(crate) struct ChunkedBody<W>(pub(crate) W);

impl<W: Write> ChunkedBody<W> {
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.0.write_all(b"0\r\n\r\n")
    }
}

impl<W: Write> Write for ChunkedBody<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // An empty chunk would end the body.
        if !bytes.is_empty() {
            self.0.write_all(
                &[format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat(),
            )?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Why no request could be read.
pub(crate) enum HeadError {
    /// The connection failed, timed out or ended early.
    Io(io::Error),
    /// The request is malformed, oversized or unsupported, and gets this response.
    Rejected(Response),
}

/// Reads the head of a request. Body bytes that were read along with it are appended to `body`.
pub(crate) fn read_head(stream: &mut impl Read, body: &mut Vec<u8>) -> Result<Request, HeadError> {
    let reject = |status, reason| Err(HeadError::Rejected(Response::text(status, reason)));
    let mut head = Vec::new();
    let mut buffer = [0; 2048];
    loop {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(&head) {
            Ok(httparse::Status::Complete(end)) => {
                body.extend_from_slice(&head[end..]);
                return parse_request(&request).map_err(HeadError::Rejected);
            }
            Ok(httparse::Status::Partial) if head.len() < HEAD_BYTES_MAX => {}
            Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => {
                return reject(431, "the request headers are too large\n");
            }
            Err(_) => return reject(400, "malformed HTTP request\n"),
        }
        match stream.read(&mut buffer).map_err(HeadError::Io)? {
            0 => return Err(HeadError::Io(io::ErrorKind::UnexpectedEof.into())),
            count => head.extend_from_slice(&buffer[..count]),
        }
    }
}

fn parse_request(request: &httparse::Request) -> Result<Request, Response> {
    let method = match request.method {
        Some("GET") => Method::Get,
        Some("HEAD") => Method::Head,
        Some("POST") => Method::Post,
        Some("DELETE") => Method::Delete,
        _ => return Err(Response::text(405, "unsupported method: use GET, POST or DELETE\n")),
    };
    let raw_header = |name: &str| {
        let mut headers = request.headers.iter();
        let header = headers.find(|header| header.name.eq_ignore_ascii_case(name))?;
        Some(header.value.to_vec())
    };
    let header = |name: &str| String::from_utf8(raw_header(name)?).ok();
    let target = request.path.unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query: BTreeMap<String, String> =
        form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    let bearer = || Some(header("authorization")?.strip_prefix("Bearer ")?.into());
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    Ok(Request {
        method,
        path: segments
            .map(|segment| percent_decode_str(segment).decode_utf8_lossy().into_owned())
            .collect(),
        host: header("host"),
        origin: header("origin"),
        is_cross_site: header("sec-fetch-site").is_some_and(|site| site == "cross-site"),
        token: query.get("token").cloned().or_else(bearer),
        query,
        idempotency_key: raw_header("idempotency-key"),
        content_length: header("content-length").and_then(|length| length.parse().ok()),
        expects_continue: header("expect").is_some(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(target: &str) -> Request {
        let head = format!("GET {target} HTTP/1.1\r\n\r\n");
        read_head(&mut head.as_bytes(), &mut Vec::new()).ok().unwrap()
    }

    #[test]
    fn a_plus_is_a_space_in_the_query_but_not_in_the_path() {
        let request = get("/api/c++?labels=cup+of+coffee,c%2B%2B");
        assert_eq!(request.parameter("labels"), Some("cup of coffee,c++"));
        assert_eq!(request.path, ["api", "c++"]);
    }

    #[test]
    fn path_segments_are_decoded_after_splitting() {
        let request = get("/d%C3%BCne%2F1.png/100%/%FF");
        assert_eq!(request.path, ["düne/1.png", "100%", "\u{fffd}"]);
    }
}
