//! Obtains temporary credentials from STS, a container agent, the instance metadata service or a
//! program.
//!
//! No library is used, because the official SDK needs an async runtime, and `aws-creds` has no
//! `credential_process`. The responses hold secrets, so errors repeat nothing of them but a status
//! and an error code.

use std::fmt;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use rusty_s3::Credentials;
use serde_json::Value;
use ureq::http::{Response, Uri};
use ureq::{Agent, Body, Proxy, RequestBuilder};

use super::responses::{error_code, find_text, parse_xml};
use dlc_http_client::{TIMEOUT, describe, origin, proxy_name};

/// The timeout for the instance metadata service, as in boto3. Outside EC2, a node without
/// credentials may wait this long before it sends an S3 request unsigned.
const INSTANCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for the container agent, as in boto3.
const CONTAINER_TIMEOUT: Duration = Duration::from_secs(2);
const PROCESS_POLL_PERIOD: Duration = Duration::from_millis(10);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// A provider of temporary credentials. It is not `Debug`, because it may hold a secret.
#[derive(Clone, PartialEq)]
pub(super) enum Role {
    WebIdentity(WebIdentity),
    Process {
        program: String,
        arguments: Vec<String>,
    },
    Container(Container),
    /// IMDSv2 at this endpoint.
    Instance(Uri),
}

/// A call of `AssumeRoleWithWebIdentity`, as for a service account on EKS.
#[derive(Clone, PartialEq)]
pub(super) struct WebIdentity {
    pub(super) endpoint: Uri,
    pub(super) proxy: Option<Proxy>,
    /// The file with the identity token. The token is rotated, so each call reads the file.
    pub(super) token_file: PathBuf,
    pub(super) role_arn: String,
    pub(super) session_name: String,
}

/// The agent of ECS or of EKS Pod Identity.
#[derive(Clone, PartialEq)]
pub(super) struct Container {
    pub(super) url: Uri,
    /// A file with the authorization token. Takes precedence over `token`.
    pub(super) token_file: Option<PathBuf>,
    pub(super) token: Option<String>,
}

/// The credentials of a [`Role`].
#[derive(Clone)]
pub(super) struct Session {
    pub(super) credentials: Credentials,
    /// When the credentials expire, or `None` if they never do.
    pub(super) expires_at: Option<SystemTime>,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::WebIdentity(WebIdentity { endpoint, proxy, .. }) => {
                write!(f, "STS at {}", origin(endpoint))?;
                if let Some(proxy) = proxy {
                    write!(f, " through the proxy {}", proxy_name(proxy))?;
                }
                Ok(())
            }
            Role::Process { program, .. } => write!(f, "the credential_process {program}"),
            Role::Container(Container { url, .. }) => {
                write!(f, "the container agent at {}", origin(url))
            }
            Role::Instance(url) => write!(f, "the instance metadata service at {}", origin(url)),
        }
    }
}

impl Role {
    /// Obtains new credentials. Only STS is reached through a proxy.
    pub(super) fn assume(&self, agent: &Agent) -> Result<Session, RoleError> {
        match self {
            Role::WebIdentity(identity) => ask_sts(agent, identity),
            Role::Process { program, arguments } => ask_process(program, arguments),
            Role::Container(container) => ask_container_agent(agent, container),
            Role::Instance(endpoint) => ask_instance(agent, endpoint),
        }
    }
}

fn ask_sts(agent: &Agent, identity: &WebIdentity) -> Result<Session, RoleError> {
    let token = read_token(&identity.token_file)?;
    let request = agent.post(&identity.endpoint).config().proxy(identity.proxy.clone()).build();
    let text = read_response(with_timeout(request, TIMEOUT).send_form([
        ("Action", "AssumeRoleWithWebIdentity"),
        ("Version", "2011-06-15"),
        ("RoleArn", &identity.role_arn),
        ("RoleSessionName", &identity.session_name),
        ("WebIdentityToken", &token),
    ]))?;
    let document = parse_xml(&text).ok_or(RoleError::Malformed)?;
    parse_session(|name| find_text(document.root(), name).map(str::trim))
}

fn ask_container_agent(agent: &Agent, container: &Container) -> Result<Session, RoleError> {
    let mut request = with_timeout(agent.get(&container.url), CONTAINER_TIMEOUT);
    let token = container.token_file.as_deref().map(read_token).transpose()?;
    if let Some(token) = token.as_ref().or(container.token.as_ref()) {
        request = request.header("Authorization", token);
    }
    parse_json(&read_response(request.call())?)
}

fn ask_instance(agent: &Agent, endpoint: &Uri) -> Result<Session, RoleError> {
    let base = format!("{}/latest", endpoint.to_string().trim_end_matches('/'));
    let request = with_timeout(agent.put(format!("{base}/api/token")), INSTANCE_TIMEOUT);
    let response = request.header("X-aws-ec2-metadata-token-ttl-seconds", "60").send_empty();
    // Other clouds have other services at the same address, so any failure means that there is no
    // role.
    let absent = |error| RoleError::NoInstanceRole(Box::new(error));
    let token = read_response(response).map_err(absent)?;
    let get = |role: &str| {
        let request = agent.get(format!("{base}/meta-data/iam/security-credentials/{role}"));
        let request = request.header("X-aws-ec2-metadata-token", token.trim());
        read_response(with_timeout(request, INSTANCE_TIMEOUT).call())
    };
    let role = get("").map_err(absent)?;
    parse_json(&get(role.trim())?)
}

fn ask_process(program: &str, arguments: &[String]) -> Result<Session, RoleError> {
    let mut command = Command::new(program);
    // The node's stdin is its console, and its stderr is its log, which must hold no secret.
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let output = command.spawn().and_then(|mut child| {
        let output = wait_for_output(&mut child);
        // The process may still run after a timeout.
        let _ = child.kill().and_then(|()| child.wait());
        output
    });
    parse_json(&output.map_err(|error| RoleError::Process(error.to_string()))?)
}

fn wait_for_output(child: &mut Child) -> io::Result<String> {
    let deadline = Instant::now() + TIMEOUT;
    let stdout = child.stdout.take().expect("it is piped").take(RESPONSE_BYTES_MAX);
    let reader = std::thread::Builder::new().spawn(|| io::read_to_string(stdout))?;
    while Instant::now() < deadline {
        match child.try_wait()? {
            Some(status) if !status.success() => return Err(io::Error::other(status.to_string())),
            Some(_) if reader.is_finished() => return reader.join().expect("it does not panic"),
            _ => std::thread::sleep(PROCESS_POLL_PERIOD),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

fn with_timeout<B>(request: RequestBuilder<B>, timeout: Duration) -> RequestBuilder<B> {
    request.config().timeout_global(Some(timeout)).build()
}

fn read_token(path: &Path) -> Result<String, RoleError> {
    match std::fs::read_to_string(path) {
        Ok(token) => Ok(token.trim().into()),
        Err(error) => Err(RoleError::TokenFile(path.into(), error.kind())),
    }
}

fn read_response(response: Result<Response<Body>, ureq::Error>) -> Result<String, RoleError> {
    let unreachable = |error| RoleError::Unreachable(describe(error));
    let mut response = response.map_err(unreachable)?;
    let text = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_string();
    if !response.status().is_success() {
        let code = text.ok().and_then(|text| error_code(&text)).unwrap_or_default();
        return Err(RoleError::Status { status: response.status().as_u16(), code });
    }
    text.map_err(unreachable)
}

fn parse_json(text: &str) -> Result<Session, RoleError> {
    let object: Value =
        json::parse(text.as_bytes(), JsonKind::Message).map_err(|_| RoleError::Malformed)?;
    if object.get("Version").is_some_and(|version| version != 1) {
        return Err(RoleError::Malformed);
    }
    parse_session(|name| object[name].as_str())
}

/// Builds a session from the fields of a response. All providers use the same field names, except
/// for the token.
fn parse_session<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Result<Session, RoleError> {
    let field = |name| field(name).filter(|value| !value.is_empty());
    let key = field("AccessKeyId").ok_or(RoleError::Malformed)?;
    let secret = field("SecretAccessKey").ok_or(RoleError::Malformed)?;
    let credentials = match field("SessionToken").or_else(|| field("Token")) {
        Some(token) => Credentials::new_with_token(key, secret, token),
        None => Credentials::new(key, secret),
    };
    let expiration = field("Expiration").map(str::parse::<jiff::Timestamp>).transpose();
    let expires_at = expiration.map_err(|_| RoleError::Malformed)?.map(SystemTime::from);
    Ok(Session { credentials, expires_at })
}

/// Why a provider has issued no credentials. Each message can follow the name of the provider.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoleError {
    /// The file with the token that identifies this node cannot be read.
    #[error("needs the token in {0}, which cannot be read: {1}")]
    TokenFile(PathBuf, std::io::ErrorKind),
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
    pub(super) fn is_transient(&self) -> bool {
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
