//! A node's HTTP server: the dashboard, `/metrics`, the health checks and `/api`.
//!
//! The server is an ordinary client of its own node, which it reaches through an in-process
//! [`RequestHandler`](dlc_messages::client::RequestHandler). Responses are cached for about a
//! second, so many open dashboards cost the cluster no more than one.
//!
//! | module | responsibility |
//! |---|---|
//! | `server`, `admission`, `message` | HTTP/1.1 and TLS; connection, size and rate limits |
//! | `auth`, `web/api.js` | client authentication, and server authentication for the dashboard |
//! | `routes`, `metrics` | the read-only `GET` endpoints |
//! | `jobs`, `openapi` | `/api/jobs`, and the description of the API |
//! | `gallery` | the pages of a job's rows, their figures and their images |
//! | `assets`, `templates/`, `web/` | the dashboard and its static assets |

mod admission;
mod assets;
mod auth;
mod error;
mod gallery;
mod jobs;
mod message;
mod metrics;
mod openapi;
mod routes;
mod server;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use dlc_client::Client;
use dlc_http_client::tls_provider;
use dlc_messages::client::DashboardAddress;
use dlc_transport::{host_name, listen_on_wildcard};
use rcgen::CertifiedKey;
use ring::digest::{SHA256, digest};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;

use self::auth::hex;
use self::error::HttpError;
use self::routes::CommandRunner;

/// The address that local browsers use.
const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The default port for local HTTP.
const HTTP_PORT: u16 = 6080;
/// How many further ports to try if the default is taken. A machine may run several nodes.
const FALLBACK_PORTS: u16 = 100;

/// Why the server cannot open an endpoint.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The listen address cannot be bound.
    #[error(
        "the dashboard cannot listen on {addr}: {source}: choose another address with --http, or \
         use --http off"
    )]
    Listen {
        /// The requested address, or the first default address.
        addr: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The self-signed certificate cannot be generated.
    #[error("cannot create a TLS certificate for the web server: {0}")]
    Certificate(#[from] rcgen::Error),
    /// `rustls` rejects the configuration.
    #[error("cannot configure TLS for the web server: {0}")]
    Tls(#[from] rustls::Error),
    /// The accept thread cannot be started.
    #[error("cannot start the web server: {0}")]
    Start(#[source] io::Error),
}

/// Starts the web server for the node that `client` is connected to. It runs until the process
/// exits. `commands` executes the commands that paths below `/api` name.
///
/// The server listens on `listen_addr`, or by default on the first free loopback port from 6080. It
/// uses TLS unless the address is a loopback address. On the wildcard address, URLs and the
/// certificate use `external_ip`, this machine's address as other machines see it.
///
/// # Errors
///
/// Fails if the address cannot be bound, or if the certificate or the thread cannot be created.
pub fn start(
    listen_addr: Option<SocketAddr>,
    external_ip: Option<IpAddr>,
    client: Client,
    commands: CommandRunner,
) -> Result<DashboardAddress, ServerError> {
    let bound = match listen_addr {
        Some(addr) if addr.ip().is_unspecified() => listen_on_wildcard(addr.port()),
        Some(addr) => TcpListener::bind(addr),
        None => bind_first_free(),
    };
    let addr = listen_addr.unwrap_or((LOCALHOST, HTTP_PORT).into());
    let listener = bound.map_err(|source| ServerError::Listen { addr, source })?;
    let mut addr = listener.local_addr().map_err(ServerError::Start)?;
    let is_loopback = addr.ip().is_loopback();
    if addr.ip().is_unspecified() {
        addr.set_ip(external_ip.unwrap_or(LOCALHOST));
    }
    let (tls, fingerprint) = if is_loopback {
        (None, None)
    } else {
        let (tls, fingerprint) = self_signed_tls(addr.ip())?;
        (Some(tls), Some(fingerprint))
    };
    server::start(listener, tls, client, commands).map_err(ServerError::Start)?;
    Ok(DashboardAddress { addr, fingerprint })
}

/// Binds the first free default port. If none is free, returns the error for [`HTTP_PORT`].
fn bind_first_free() -> io::Result<TcpListener> {
    let bind = |port| TcpListener::bind((LOCALHOST, port));
    let mut listeners = (HTTP_PORT..=HTTP_PORT + FALLBACK_PORTS).map(bind);
    listeners.find(Result::is_ok).unwrap_or_else(|| bind(HTTP_PORT))
}

/// Returns the dashboard's URL, followed by instructions for remote access if it is not on
/// loopback.
pub fn banner(address: &DashboardAddress) -> String {
    let url = address.url();
    match &address.fingerprint {
        None => url,
        Some(_) if address.addr.ip().is_loopback() => format!(
            "{url}\nThis machine has no route to other machines, so they cannot open the dashboard"
        ),
        Some(fingerprint) => format!(
            "{url}\n`dlc dashboard` prints its address with a token. Certificate fingerprint: \
             {fingerprint}"
        ),
    }
}

/// Creates a TLS configuration with a new self-signed certificate for this host and `ip`. Also
/// returns the certificate's SHA-256 fingerprint, in the format that browsers display.
fn self_signed_tls(ip: IpAddr) -> Result<(Arc<ServerConfig>, String), ServerError> {
    let names = vec![host_name().to_string(), ip.to_string()];
    let CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(names)?;
    let key = PrivateKeyDer::Pkcs8(signing_key.serialize_der().into());
    let builder = ServerConfig::builder_with_provider(Arc::new(tls_provider()));
    let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
    let config = builder.with_single_cert(vec![cert.der().clone()], key)?;
    let bytes: Vec<String> = digest(&SHA256, cert.der()).as_ref().chunks(1).map(hex).collect();
    Ok((Arc::new(config), bytes.join(":").to_uppercase()))
}
