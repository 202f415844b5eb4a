//! Why a URL was not downloaded.

use dlc_image::FILE_BYTES_MAX;

use crate::http::HttpConfigError;

/// The message is meant for an error row, which has the URL. Without it, equal causes form a group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WebError {
    /// It cannot be parsed, has a user name, or redirects to another scheme.
    #[error("the URL or its redirect is not a valid HTTP URL without a user name")]
    Invalid,
    /// It is below no share.
    #[error("the URL is not shared: start the nodes with --share https://HOST/PREFIX")]
    NotShared,
    /// It redirects to a URL that is below no share.
    #[error("the URL redirects to one that is not shared: add that with --share")]
    Redirected,
    /// Its host has a loopback, private or link-local address.
    #[error("the URL leads to a private address: start a node with --share http://HOST/PREFIX")]
    NotPublic,
    /// It redirects too often.
    #[error("the URL redirects too often")]
    TooManyRedirects,
    /// The server has answered with this status.
    #[error("the server answers: {}", describe_status(*.0))]
    Status(u16),
    /// The body is too large.
    #[error("the download exceeds {} MiB", FILE_BYTES_MAX >> 20)]
    TooLarge,
    /// The request has failed for this reason.
    #[error("the download has failed: {0}")]
    Unreachable(String),
    /// A proxy variable is unusable.
    #[error(transparent)]
    Proxy(HttpConfigError),
}

fn describe_status(status: u16) -> String {
    let reason =
        ureq::http::StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason());
    format!("{status} {}", reason.unwrap_or("(an unknown status)"))
}
