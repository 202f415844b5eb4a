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
    /// The profile names a `services` section that does not exist.
    #[error("the AWS configuration has no section [services {0}]: check the profile's `services`")]
    UnknownServices(String),
    /// The profile gets its credentials by single sign-on, or from another profile.
    #[error(
        "the AWS profile uses {0}, which is not supported: use another profile with \
         `credential_process = aws configure export-credentials --profile NAME`"
    )]
    Unsupported(&'static str),
    /// There is a web identity token, but no role to assume with it.
    #[error(
        "the AWS web identity token needs a role: set AWS_ROLE_ARN, or role_arn in the profile"
    )]
    NoRoleArn,
    /// `credential_process` cannot be split into words.
    #[error("credential_process in the AWS profile is not a command: check its quotes")]
    InvalidCommand,
    /// The URL that this variable or its setting gives is invalid.
    #[error("{0}, or the setting that stands for it, does not give a valid HTTP or HTTPS URL")]
    InvalidUrl(&'static str),
    /// The token and the credentials would cross the network unencrypted.
    #[error(
        "AWS_CONTAINER_CREDENTIALS_FULL_URI must use HTTPS, a loopback address, or the address of \
         the ECS or EKS agent"
    )]
    InsecureContainerUrl,
    /// This variable names no HTTP or HTTPS proxy.
    #[error("{0} is invalid: set it to a URL such as http://HOST:3128. SOCKS is not supported")]
    InvalidProxy(&'static str),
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

/// Why a provider has issued no credentials. Each message can follow the name of the provider.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoleError {
    /// The file with the token that identifies this node cannot be read.
    #[error("needs the token in {0}, which cannot be read: {1}")]
    TokenFile(PathBuf, io::ErrorKind),
    /// No complete response has arrived.
    #[error("does not answer ({0}): check that this node can reach it")]
    Unreachable(String),
    /// The response has an error status.
    #[error("answers {}: check the role and this node's token", format!("{status} {code}").trim_end())]
    Status {
        /// The HTTP status.
        status: u16,
        /// The AWS error code, which is empty if the response has none.
        code: String,
    },
    /// The program cannot be started, has failed or has not ended in time.
    #[error("has failed ({0}): run it as the node's user to see why")]
    Process(String),
    /// The response or the output is not in the documented format.
    #[error("returns no valid credentials: check it with the AWS command-line tool")]
    Malformed,
    /// The instance metadata service does not exist, or names no role.
    #[error(transparent)]
    NoInstanceRole(Box<RoleError>),
}

impl RoleError {
    fn is_transient(&self) -> bool {
        match self {
            RoleError::Unreachable(_) => true,
            RoleError::Status { status, code } => {
                matches!(status, 408 | 429 | 500..)
                    || matches!(code.as_str(), "Throttling" | "IDPCommunicationError")
            }
            RoleError::NoInstanceRole(cause) => cause.is_transient(),
            RoleError::TokenFile(..) | RoleError::Process(_) | RoleError::Malformed => false,
        }
    }
}

/// Why a listing cannot be completed, although the store answers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PaginationError {
    /// Its pages bring no new keys, or keys from long ago.
    #[error(
        "the store's pagination is faulty, as it repeats its pages instead of continuing: update \
         the store or its gateway, or run jobs over smaller prefixes"
    )]
    Loop,
    /// The key after which the listing resumes is gone, and the order does not show its place.
    #[error(
        "the store cannot resume the listing, because the last listed object was deleted: submit \
         the job again"
    )]
    CursorLost,
}

/// Why a request to the store has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum S3Error {
    /// The configuration has become unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node has no valid credentials of its role.
    #[error("no AWS credentials, because {provider} {cause}")]
    Role {
        /// What issues them.
        provider: String,
        /// Why it has not.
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

/// Returns whether a response means that the store or the bucket is full.
pub(crate) fn is_full(status: u16, code: &str) -> bool {
    status == 507 || code.contains("Quota")
}

impl S3Error {
    /// Returns whether the same request may succeed later, without a change on this node.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            S3Error::Unreachable { .. } | S3Error::Proxy { .. } => true,
            S3Error::Role { cause, .. } => cause.is_transient(),
            S3Error::Status { status, code, .. } => {
                matches!(status, 408 | 429 | 500..) || code == "RequestTimeout"
            }
            S3Error::Config(_) | S3Error::Pagination(_) | S3Error::NotS3(_) => false,
        }
    }

    /// Returns whether the store has refused a write for lack of space or quota.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, S3Error::Status { status, code, .. } if is_full(*status, code))
    }

    pub(crate) fn code(&self) -> Option<&str> {
        if let S3Error::Status { code, .. } = self { Some(code) } else { None }
    }
}
