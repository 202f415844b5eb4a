//! The web server of a node: the dashboard, `/metrics`, `/healthz` and `/api`.
//!
//! It is a client of its own node, which it asks through a [`Handle`](crate::wire::client::Handle). Answers are kept for a
//! second: many open dashboards cost the cluster as much as one.

mod access;
mod folders;
mod images;
mod message;
mod metrics;
mod pages;
mod server;
mod sessions;
mod slots;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use access::Access;
use folders::Folders;
use images::Images;
use message::Method;
use pages::{Commands, Pages};
use parking_lot::Mutex;
use rcgen::CertifiedKey;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use server::{Listener, Site};

use crate::client::Client;
use crate::config::host_name;
use crate::threads::listen_everywhere;
use crate::wire::secure::{Keyring, tls_provider};

/// The address of this machine for its own browsers.
const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const PORT: u16 = 6080;
/// For HTTPS, where other machines may use the page.
const OPEN_PORT: u16 = 6443;
/// The path of the page for photographs.
const TEACH: &str = "teach";
/// How many ports are tried after the first one, because a machine can run several nodes.
const MORE_PORTS: u16 = 100;

/// A running web server.
pub struct Web {
    keyring: Keyring,
    site: Site,
    /// Where it always listens.
    addr: SocketAddr,
    _listener: Listener,
    /// While other machines may use it: where, with HTTPS.
    open: Mutex<Option<(SocketAddr, Listener)>>,
}

/// Starts the server of the node of `client`. Without the address `at`, it is for this machine only. People may use the
/// photographs in the folders `photos`.
///
/// *Errors*: name the address that cannot be used.
pub fn start(
    at: Option<SocketAddr>,
    client: Client,
    commands: Commands,
    photos: Vec<PathBuf>,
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
    let addr = listener.local_addr().map_err(|error| error.to_string())?;
    let keyring = client.keyring().clone();
    let (pages, images) =
        (Pages::new(client.clone(), commands), Images::new(client, Folders(photos)));
    let site: Site = Arc::new(move |request, body| match request.method {
        Method::Get | Method::Head => pages.answer(&request.path),
        Method::Post => images.answer(request, body),
    });
    let access = Access::new(addr.ip(), false, keyring.clone());
    let listener = server::start(listener, None, access, site.clone())
        .map_err(|error| format!("the dashboard cannot start: {error}"))?;
    Ok(Web { keyring, site, addr, _listener: listener, open: Mutex::default() })
}

/// Takes the first free port, with `bind`.
fn listen(first: u16, bind: impl Fn(u16) -> io::Result<TcpListener>) -> io::Result<TcpListener> {
    let mut listeners = (first..=first + MORE_PORTS).map(&bind);
    listeners.find(Result::is_ok).unwrap_or_else(|| bind(first))
}

impl Web {
    /// The address of the dashboard. Only other machines need its token. They reach this one at `outside`.
    pub fn dashboard(&self, outside: Option<IpAddr>) -> String {
        if self.addr.ip().is_loopback() {
            return format!("http://{}/", self.addr);
        }
        let addr = self.shown(outside.unwrap_or(HERE));
        let mut text = self.link("http", addr, "");
        if addr.ip().is_loopback() {
            text += "\nThis machine has no network with a way to others, so they cannot open the dashboard";
        }
        text
    }

    /// Opens the server with HTTPS to other machines, which reach this one at `outside`, or closes it to them. Returns its address
    /// here, and the one elsewhere.
    pub fn set_open(&self, outside: Option<IpAddr>) -> Result<(String, Option<String>), String> {
        let mut open = self.open.lock();
        // The certificate names the address, which may have changed.
        if open.as_ref().map(|(addr, _)| addr.ip()) != outside {
            // Dropping the listener closes it.
            *open = None;
            if let Some(ip) = outside {
                let listener = listen(OPEN_PORT, listen_everywhere).map_err(|error| {
                    format!("cannot open port {OPEN_PORT} for the page: {error}")
                })?;
                let addr = listener.local_addr().map_err(|error| error.to_string())?;
                let access = Access::new(ip, true, self.keyring.clone());
                let tls = Some(Arc::new(certify(ip)?));
                let listener = server::start(listener, tls, access, self.site.clone())
                    .map_err(|error| error.to_string())?;
                *open = Some((SocketAddr::new(ip, addr.port()), listener));
            }
        }
        let elsewhere = open.as_ref().map(|(addr, _)| self.link("https", *addr, TEACH));
        Ok((self.link("http", self.shown(HERE), TEACH), elsewhere))
    }

    /// Where a browser opens it that reaches this machine at `ip`.
    fn shown(&self, ip: IpAddr) -> SocketAddr {
        if self.addr.ip().is_unspecified() {
            SocketAddr::new(ip, self.addr.port())
        } else {
            self.addr
        }
    }

    fn link(&self, scheme: &str, addr: SocketAddr, page: &str) -> String {
        let access = Access::new(addr.ip(), false, self.keyring.clone());
        format!("{scheme}://{addr}/{page}?token={}", access.tokens()[0])
    }
}

/// TLS with a new certificate for this machine, which only this node has signed.
fn certify(ip: IpAddr) -> Result<ServerConfig, String> {
    let names = vec![host_name().to_string(), ip.to_string()];
    let CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed(names).map_err(|error| error.to_string())?;
    let key = PrivateKeyDer::Pkcs8(signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(Arc::new(tls_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| {
            builder.with_no_client_auth().with_single_cert(vec![cert.der().clone()], key)
        });
    config.map_err(|error| error.to_string())
}
