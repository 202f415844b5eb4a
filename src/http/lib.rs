//! A node's HTTP server: the dashboard, `/metrics`, `/healthz`, `/api` and the photo sorter page.
//!
//! The server is an ordinary client of its own node, which it reaches through an in-process
//! [`Handle`](dlc_protocol::client::Handle). Responses are cached for about a second, so many open
//! dashboards cost the cluster no more than one.
//!
//! | module | responsibility |
//! |---|---|
//! | `server`, `slots`, `message` | HTTP/1.1 and TLS; connection, size and rate limits |
//! | `auth`, `web/api.js` | client authentication, and server authentication for the page |
//! | `routes`, `metrics`, `web/dashboard.html` | the read-only `GET` endpoints |
//!
//! The `POST` endpoints that run inference, and the sorter's HTML and JavaScript, are in the crate
//! `dlc-photos`.

mod application;
mod auth;
pub mod message;
mod metrics;
mod routes;
mod server;
mod slots;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;

use dlc_client::Client;
use dlc_protocol::client::{PageAddresses, PageWish};
use dlc_transport::secure::tls_provider;
use dlc_transport::{host_name, listen_everywhere};
use parking_lot::Mutex;
use rcgen::CertifiedKey;
use ring::digest::{SHA256, digest};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;

pub use self::application::{Application, PAGE_HEAD};
use self::auth::{Access, hex};
use self::routes::{Commands, Pages};
use self::server::{Listener, Site};

/// The address that local browsers use.
const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The default port for local HTTP.
const PORT: u16 = 6080;
/// The default port for HTTPS, which serves the sorter page to other machines.
const OPEN_PORT: u16 = 6443;
/// How many further ports to try if the default is taken. A machine may run several nodes.
const MORE_PORTS: u16 = 100;

/// A running web server.
pub struct Web {
    access: Arc<Access>,
    site: Arc<Site>,
    /// The endpoint that is open for the lifetime of the server.
    own: Door,
    /// The HTTPS endpoint for other machines, open between `page` and `page off`.
    open: Mutex<Option<Door>>,
}

/// A listening socket. Dropping it closes the socket.
struct Door {
    /// The address to put in URLs.
    addr: SocketAddr,
    /// The SHA-256 fingerprint of the TLS certificate. `None` for a loopback endpoint.
    fingerprint: Option<String>,
    _listener: Listener,
}

/// Starts the web server for the node that `client` is connected to.
///
/// It listens on `listen_addr`, or by default on the first free loopback port from 6080.
/// `external_ip` is this machine's address as other machines see it. The sorter page may read
/// photos below `photo_dirs`.
///
/// # Errors
///
/// Fails if the address cannot be bound, or if the certificate or the thread cannot be created.
pub fn start(
    at: Option<SocketAddr>,
    outside: Option<IpAddr>,
    client: Client,
    commands: Commands,
    application: Arc<dyn Application>,
) -> Result<Web, String> {
    let bound = match at {
        Some(addr) if addr.ip().is_unspecified() => listen_everywhere(addr.port()),
        Some(addr) => TcpListener::bind(addr),
        None => listen(PORT, |port| TcpListener::bind((HERE, port))),
    };
    let listener = bound.map_err(|error| {
        let addr = at.unwrap_or((HERE, PORT).into());
        format!(
            "the dashboard cannot listen on {addr}: {error}: choose another address with --http, \
             or use --http off"
        )
    })?;
    let access = Arc::new(Access::new(client.keyring().clone()));
    let site = Arc::new(Site { pages: Pages::new(client, commands), application });
    let own = Door::open(listener, outside.unwrap_or(HERE), &access, &site);
    let own = own.map_err(|error| format!("cannot start the dashboard: {error}"))?;
    Ok(Web { access, site, own, open: Mutex::default() })
}

impl Door {
    /// Serves `listener`, with TLS unless it is bound to loopback. If it is bound to the wildcard
    /// address, URLs and the certificate use `external_ip`.
    fn open(
        listener: TcpListener,
        outside: IpAddr,
        access: &Arc<Access>,
        site: &Arc<Site>,
    ) -> anyhow::Result<Door> {
        let own = listener.local_addr()?;
        let addr =
            if own.ip().is_unspecified() { SocketAddr::new(outside, own.port()) } else { own };
        let (tls, fingerprint) =
            (!own.ip().is_loopback()).then(|| certify(addr.ip())).transpose()?.unzip();
        let _listener = server::start(listener, tls, access.clone(), site.clone())?;
        Ok(Door { addr, fingerprint, _listener })
    }

    fn link(&self) -> String {
        format!("{}://{}/", if self.fingerprint.is_some() { "https" } else { "http" }, self.addr)
    }
}

/// Binds the first free port from `first`. If none is free, returns the error for `first`.
fn listen(first: u16, bind: impl Fn(u16) -> io::Result<TcpListener>) -> io::Result<TcpListener> {
    let mut listeners = (first..=first + MORE_PORTS).map(&bind);
    listeners.find(Result::is_ok).unwrap_or_else(|| bind(first))
}

impl Web {
    /// Returns the dashboard's URL, followed by instructions for remote access if it is not on
    /// loopback. `token_file` is the file that holds the API token.
    pub fn dashboard(&self, token: &Path) -> String {
        let (link, token) = (self.own.link(), token.display());
        match &self.own.fingerprint {
            None => link,
            Some(_) if self.own.addr.ip().is_loopback() => {
                format!(
                    "{link}\nThis machine has no route to other machines, so they cannot open the \
                     dashboard"
                )
            }
            Some(print) => format!(
                "{link}\nAppend ?token= and the contents of {token}. Certificate fingerprint: {print}"
            ),
        }
    }

    /// Opens or closes remote access to the sorter page, and returns the page's URLs. Closing also
    /// revokes all links issued so far. Other machines reach this one at `external_ip`.
    ///
    /// # Errors
    ///
    /// Fails if the HTTPS endpoint cannot be opened.
    pub fn page(&self, wish: PageWish, outside: Option<IpAddr>) -> Result<PageAddresses, String> {
        let mut open = self.open.lock();
        if wish == PageWish::Off {
            // Dropping the listener closes it.
            *open = None;
            self.access.replace_page_token();
        }
        // The certificate is issued for the IP address, which may have changed.
        if wish == PageWish::Everywhere && open.as_ref().map(|door| door.addr.ip()) != outside {
            *open = None;
            let start = |ip| {
                Door::open(listen(OPEN_PORT, listen_everywhere)?, ip, &self.access, &self.site)
            };
            let door = outside.map(start).transpose();
            *open = door
                .map_err(|error| format!("cannot open port {OPEN_PORT} for the page: {error}"))?;
        }
        let path = self.site.application.page_path();
        let link =
            |door: &Door| format!("{}{path}?token={}", door.link(), self.access.page_token());
        let fingerprint = open.as_ref().and_then(|door| door.fingerprint.clone());
        Ok(PageAddresses { here: link(&self.own), elsewhere: open.as_ref().map(link), fingerprint })
    }
}

/// Creates a TLS configuration with a new self-signed certificate for this host and `ip`. Also
/// returns the certificate's SHA-256 fingerprint, in the format that browsers display.
fn certify(ip: IpAddr) -> anyhow::Result<(Arc<ServerConfig>, String)> {
    let names = vec![host_name().to_string(), ip.to_string()];
    let CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(names)?;
    let key = PrivateKeyDer::Pkcs8(signing_key.serialize_der().into());
    let builder = ServerConfig::builder_with_provider(Arc::new(tls_provider()));
    let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
    let config = builder.with_single_cert(vec![cert.der().clone()], key)?;
    let bytes: Vec<String> = digest(&SHA256, cert.der()).as_ref().chunks(1).map(hex).collect();
    Ok((Arc::new(config), bytes.join(":").to_uppercase()))
}
