//! The web server of a node: the dashboard, `/metrics`, `/healthz` and `/api`.
//!
//! It is a client of its own node, which it asks through a [`Handle`](dlc_protocol::client::Handle). Answers are kept for a
//! second: many open dashboards cost the cluster as much as one.
//!
//! | file | what it does |
//! |---|---|
//! | [`server`], [`slots`], [`message`] | HTTP and HTTPS, within limits |
//! | [`access`], `door.js` | who may ask what, and how a page knows that it talks to its node |
//! | [`pages`], [`metrics`], `dashboard.html` | what only reads |
//! | [`images`], [`lesson`], [`folders`], [`waiting`] | what computes |
//! | `teach.html`, `teach.js`, `kept.js`, `zip.js` | the page that sorts photographs |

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

/// The address of this machine for its own browsers.
const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const PORT: u16 = 6080;
/// For HTTPS, where other machines may use the page.
const OPEN_PORT: u16 = 6443;
/// How many ports are tried after the first one, because a machine can run several nodes.
const MORE_PORTS: u16 = 100;

/// A running web server.
pub struct Web {
    access: Arc<Access>,
    site: Arc<Site>,
    /// Where it always listens.
    own: Door,
    /// While other machines may use the page.
    open: Mutex<Option<Door>>,
}

struct Door {
    /// Where browsers reach it.
    addr: SocketAddr,
    /// Of its certificate, if other machines reach it.
    fingerprint: Option<String>,
    _listener: Listener,
}

/// Starts the server of the node of `client`. Without the address `at`, it is for this machine only. Other machines reach this one
/// at `outside`. People may use the photographs in the folders `photos`.
///
/// *Errors*: name the address that cannot be used.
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
        format!("the dashboard cannot listen at {addr}: {error}: give another address with --http, or --http off")
    })?;
    let access = Arc::new(Access::new(client.keyring().clone()));
    let site = Arc::new(Site { pages: Pages::new(client, commands), application });
    let own = Door::open(listener, outside.unwrap_or(HERE), &access, &site);
    let own = own.map_err(|error| format!("the dashboard cannot start: {error}"))?;
    Ok(Web { access, site, own, open: Mutex::default() })
}

impl Door {
    /// If the listener has all addresses of this machine, others use `outside`.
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

/// Takes the first free port, with `bind`.
fn listen(first: u16, bind: impl Fn(u16) -> io::Result<TcpListener>) -> io::Result<TcpListener> {
    let mut listeners = (first..=first + MORE_PORTS).map(&bind);
    listeners.find(Result::is_ok).unwrap_or_else(|| bind(first))
}

impl Web {
    /// The address of the dashboard, and what other machines need for it. `token` is the file with the token of scripts.
    pub fn dashboard(&self, token: &Path) -> String {
        let (link, token) = (self.own.link(), token.display());
        match &self.own.fingerprint {
            None => link,
            Some(_) if self.own.addr.ip().is_loopback() => {
                format!(
                    "{link}\nThis machine has no network with a way to others, so they cannot open the dashboard"
                )
            }
            Some(print) => format!(
                "{link}\nAdd ?token= and the content of {token}. The certificate has the fingerprint {print}"
            ),
        }
    }

    /// Opens the page to other machines, which reach this one at `outside`, or closes it. Returns its addresses.
    pub fn page(&self, wish: PageWish, outside: Option<IpAddr>) -> Result<PageAddresses, String> {
        let mut open = self.open.lock();
        if wish == PageWish::Off {
            // Dropping the listener closes it.
            *open = None;
            self.access.replace_page_token();
        }
        // The certificate names the address, which may have changed.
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

/// TLS with a new certificate for this machine, which only this node has signed. Also returns its SHA-256, as browsers show it.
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
