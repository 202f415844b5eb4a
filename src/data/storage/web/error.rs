//! Why a URL was not downloaded.

use std::io::ErrorKind;
use std::time::Duration;

use dlc_image::FILE_BYTES_MAX;
use rustls::CertificateError;
use ureq::Timeout;

use dlc_http_client::HttpConfigError;

/// Why a URL was not downloaded. Messages omit the URL, which the error row already has, so that a
/// summary can group equal causes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WebError {
    /// The URL cannot be parsed, or redirects to another scheme.
    #[error("the URL or its redirect is not a valid HTTP URL")]
    Invalid,
    /// No `--share` covers the URL.
    #[error(
        "the URL is not shared: start the nodes with --share https://HOST/PREFIX, or with \
         --share 'https://*' and --share 'http://*' for all public addresses"
    )]
    NotShared,
    /// No `--share` covers the target of a redirect.
    #[error("the URL redirects to one that is not shared: add that with --share")]
    Redirected,
    /// The URL's host has a loopback, private or link-local address.
    #[error("the URL leads to a private address: allow it with --share http://HOST/PREFIX")]
    NotPublic,
    /// The URL redirects too often.
    #[error("the URL redirects too often")]
    TooManyRedirects,
    /// The server has answered with this status.
    #[error("the server answers: {}", describe_status(*.0))]
    Status(u16),
    /// A request through a proxy has got this status, from either the proxy or the server.
    #[error("the proxy or the server answers: {}", describe_status(*.0))]
    ProxyStatus(u16),
    /// The server asks for fewer requests.
    #[error("the server answers: {}{}", describe_status(*status), describe_pause(*pause))]
    Throttled {
        /// The HTTP status of the response.
        status: u16,
        /// The delay in the response's `Retry-After` header.
        pause: Option<Duration>,
    },
    /// The body is empty, HTML or XML, as is common for an image that was deleted.
    #[error("the server sends a web page or an empty response, which is not an image")]
    NotAnImage,
    /// The body is too large.
    #[error("the download exceeds {} MiB", FILE_BYTES_MAX >> 20)]
    TooLarge,
    /// No connection was made, for this reason.
    #[error("cannot connect to the server: {0}")]
    Unreachable(String),
    /// The name server says that the host does not exist.
    #[error("cannot connect to the server: unknown host")]
    UnknownHost,
    /// No authority that this node trusts has issued the server's certificate.
    #[error(
        "the server's certificate is from an authority that the node does not trust: if that is \
         your own, set SSL_CERT_FILE on the node to a PEM file with the authority's certificate"
    )]
    UnknownAuthority,
    /// The server's certificate is outside its validity period, or is for another host. Holds the
    /// end of the message.
    #[error("the server's certificate {0}")]
    InvalidCertificate(&'static str),
    /// This node cannot check any certificate.
    #[error(
        "the node has no root certificates: install ca-certificates, or set SSL_CERT_FILE to a \
         readable PEM file"
    )]
    NoAuthorities,
    /// The response is malformed or incomplete, for this reason.
    #[error("the download has failed: {0}")]
    Interrupted(String),
    /// The server has sent little or nothing until the deadline.
    #[error("the download has timed out")]
    TimedOut,
    /// The body was still arriving at the deadline.
    #[error("the download has timed out: the server or this node's link is too slow")]
    TooSlow,
    /// This node lacks the memory or a thread for the download at the moment.
    #[error("too many downloads run at once: try again")]
    Overloaded,
    /// The URL was not requested, because its host keeps failing with this error.
    #[error("the host was given up, so run the job again later: {0}")]
    HostGivenUp(Box<WebError>),
    /// A proxy variable is unusable.
    #[error(transparent)]
    Proxy(HttpConfigError),
}

impl WebError {
    /// Returns whether the same request may succeed a little later.
    pub(super) fn is_transient(&self) -> bool {
        matches!(
            self,
            // 520 to 524 are Cloudflare's statuses for a failing origin server.
            WebError::Status(408 | 500 | 502..=504 | 520..=524)
                | WebError::ProxyStatus(500 | 502..=504)
                | WebError::Throttled { .. }
                | WebError::Unreachable(_)
                | WebError::Interrupted(_)
        )
    }

    /// Returns whether the cause may be this node's network or options.
    pub(super) fn may_be_local(&self) -> bool {
        match self {
            WebError::HostGivenUp(cause) => cause.may_be_local(),
            WebError::NotShared
            | WebError::NotPublic
            | WebError::Unreachable(_)
            | WebError::UnknownHost
            | WebError::UnknownAuthority
            | WebError::NoAuthorities
            | WebError::ProxyStatus(_)
            | WebError::Proxy(_) => true,
            _ => false,
        }
    }

    /// Classifies the failure of a request that has got no response.
    pub(super) fn of_request(error: ureq::Error) -> WebError {
        if let Some(cause) = dlc_http_client::certificate_error(&error) {
            return WebError::of_certificate(cause);
        }
        let has_connected = match &error {
            // The verifier has no error type of its own for this.
            ureq::Error::Rustls(rustls::Error::General(text)) if text.contains("No CA cert") => {
                return WebError::NoAuthorities;
            }
            ureq::Error::Other(cause) if let Some(own) = cause.downcast_ref::<WebError>() => {
                return own.clone();
            }
            ureq::Error::Timeout(Timeout::Resolve | Timeout::Connect) => false,
            ureq::Error::Timeout(_) => return WebError::TimedOut,
            ureq::Error::Protocol(_) | ureq::Error::LargeResponseHeader(..) => true,
            ureq::Error::Io(error) => matches!(
                error.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
            ),
            _ => false,
        };
        let reason = dlc_http_client::describe(error);
        if has_connected { WebError::Interrupted(reason) } else { WebError::Unreachable(reason) }
    }

    fn of_certificate(cause: &CertificateError) -> WebError {
        use CertificateError::*;
        match cause {
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => {
                WebError::InvalidCertificate(
                    "has expired or is not valid yet: check the node's clock",
                )
            }
            NotValidForName | NotValidForNameContext { .. } => {
                WebError::InvalidCertificate("is for another host: check the URL")
            }
            // A self-signed certificate fails in several ways.
            _ => WebError::UnknownAuthority,
        }
    }
}

fn describe_status(status: u16) -> String {
    let reason =
        ureq::http::StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason());
    format!("{status} {}", reason.unwrap_or("(an unknown status)"))
}

fn describe_pause(pause: Option<Duration>) -> String {
    pause.map(|pause| format!(", and asks to wait {} s", pause.as_secs())).unwrap_or_default()
}
