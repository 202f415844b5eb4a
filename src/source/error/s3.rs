//! The faults of an S3 store, and of the configuration by which a node reaches it.

use std::io;
use std::path::PathBuf;

/// Why the AWS configuration is unusable. No message repeats a value that could be a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A file exists, but cannot be read.
    #[error("cannot read {0}: {1}")]
    Unreadable(PathBuf, io::ErrorKind),
    /// A file is not in the INI format, or a bundle has no certificate.
    #[error("{0} is malformed: check it with the AWS command-line tool")]
    Malformed(PathBuf),
    /// Neither file has the profile that `AWS_PROFILE` names.
    #[error("the AWS profile {0:?} does not exist: check AWS_PROFILE")]
    UnknownProfile(String),
    /// The profile has this setting in place of keys.
    #[error(
        "the AWS profile uses {0}, which is not supported: export its credentials with `aws \
         configure export-credentials`"
    )]
    Unsupported(&'static str),
    /// There is an access key without its secret, or the reverse.
    #[error("the AWS credentials need both an access key id and a secret access key")]
    Incomplete,
    /// The endpoint is no HTTP URL, or the region cannot be part of a host name.
    #[error(
        "the S3 endpoint is invalid: set AWS_ENDPOINT_URL to a URL such as http://HOST:9000, or \
         check AWS_REGION"
    )]
    InvalidEndpoint,
}

/// Why a request to the store has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum S3Error {
    /// The configuration has become unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// No complete response has arrived.
    #[error("the store at {endpoint} does not answer ({cause}): check that it is running")]
    Unreachable {
        /// The scheme, host and port.
        endpoint: String,
        /// What has failed.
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
        /// What to do about it.
        advice: String,
    },
    /// The server at this endpoint reports success, but not as S3 does.
    #[error("the server at {0} does not answer like an S3 store: check AWS_ENDPOINT_URL")]
    NotS3(String),
}

impl S3Error {
    /// Returns whether the same request may succeed later, without a change on this node.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            S3Error::Unreachable { .. } => true,
            S3Error::Status { status, code, .. } => {
                matches!(status, 408 | 429 | 500..) || code == "RequestTimeout"
            }
            S3Error::Config(_) | S3Error::NotS3(_) => false,
        }
    }

    pub(crate) fn code(&self) -> Option<&str> {
        if let S3Error::Status { code, .. } = self { Some(code) } else { None }
    }
}
