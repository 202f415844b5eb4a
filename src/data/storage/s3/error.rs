//! Why a request to an S3 store has failed.

use super::config::ConfigError;
use super::pagination::PaginationError;
use super::responses::is_full;
use super::roles::RoleError;

/// The error codes that no repetition of a request changes.
const PERMANENT_CODES: [&str; 5] =
    ["EntityTooLarge", "InvalidBucketName", "KeyTooLongError", "NoSuchBucket", "NotImplemented"];

/// Why a request to the store has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum S3Error {
    /// The configuration has become unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node has no valid temporary credentials for its IAM role.
    #[error("no AWS credentials, because {provider} {cause}")]
    Role {
        /// The name of the credential provider.
        provider: String,
        /// Why the provider has issued no credentials.
        cause: RoleError,
    },
    /// The pages of a listing do not fit together.
    #[error(transparent)]
    Pagination(#[from] PaginationError),
    /// No complete response has arrived through a proxy.
    #[error(
        "the store at {endpoint} does not answer through the proxy {proxy} ({cause}): check the \
         proxy, or add the store to NO_PROXY"
    )]
    Proxy {
        /// The scheme, host and port of the store.
        endpoint: String,
        /// The host and port of the proxy.
        proxy: String,
        /// What has failed.
        cause: String,
    },
    /// No complete response has arrived.
    #[error("the store at {endpoint} does not answer ({cause}): check that it is running")]
    Unreachable {
        /// The scheme, host and port.
        endpoint: String,
        /// What has failed.
        cause: String,
    },
    /// The node does not trust the store's TLS certificate.
    #[error(
        "the store at {endpoint} has an {cause}: check its address, or set AWS_CA_BUNDLE to the \
         certificate of its authority"
    )]
    Certificate {
        /// The scheme, host and port.
        endpoint: String,
        /// The TLS error, which begins with "invalid peer certificate".
        cause: String,
    },
    /// The response has an error status.
    #[error("the store at {endpoint} answers {}: {advice}", format!("{status} {code}").trim_end())]
    Status {
        /// The scheme, host and port.
        endpoint: String,
        /// The HTTP status.
        status: u16,
        /// The S3 error code, which is empty if the response has none.
        code: String,
        /// What the user should do about the error.
        advice: String,
    },
    /// The server at this endpoint reports success, but its response is not a valid S3 response.
    #[error("the server at {0} does not answer like an S3 store: check AWS_ENDPOINT_URL")]
    NotS3(String),
    /// The store at this endpoint has not sent the requested range of an object.
    #[error(
        "the store at {0} answers a request for a range of an object with other bytes: use a \
         store, and a proxy if any, that supports the header Range"
    )]
    OtherRange(String),
}

impl S3Error {
    /// Returns whether the same request may succeed later, without a change on this node.
    pub fn is_transient(&self) -> bool {
        match self {
            S3Error::Unreachable { .. } | S3Error::Proxy { .. } => true,
            S3Error::Role { cause, .. } => cause.is_transient(),
            S3Error::Status { status, code, .. } => {
                matches!(status, 408 | 429 | 500..)
                    || matches!(code.as_str(), "RequestTimeout" | "BadDigest")
            }
            S3Error::Certificate { .. }
            | S3Error::Config(_)
            | S3Error::Pagination(_)
            | S3Error::NotS3(_)
            | S3Error::OtherRange(_) => false,
        }
    }

    /// Returns whether neither time nor other rights would help: the bucket is gone, or the store
    /// cannot do what was asked.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            S3Error::Status { status: 405 | 411 | 413 | 501, .. } => true,
            S3Error::Pagination(_) | S3Error::OtherRange { .. } => true,
            _ => self.code().is_some_and(|code| PERMANENT_CODES.contains(&code)),
        }
    }

    /// Returns whether the store has refused a write for lack of space or quota.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, S3Error::Status { status, code, .. } if is_full(*status, code))
    }

    /// Returns the S3 error code, such as `NoSuchKey`, if the store has sent an error status.
    pub(crate) fn code(&self) -> Option<&str> {
        if let S3Error::Status { code, .. } = self { Some(code) } else { None }
    }
}
