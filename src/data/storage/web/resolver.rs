//! Resolves host names with a deadline and a cache, and refuses private addresses.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

use super::error::WebError;
use super::public::is_public;

/// How long resolved addresses are cached. ureq resolves for each request, even on an open
/// connection.
pub(super) const CACHE_TIME: Duration = Duration::from_secs(40);
/// The time limit for resolving a host that is reached through a proxy. Behind a proxy, the local
/// name server may never answer.
const PROXY_CHECK_TIME_MAX: Duration = Duration::from_secs(2);
/// The capacity of [`ResolvedSocketAddrs`].
const ADDRESSES_MAX: usize = 16;

/// A cached DNS answer. It has no addresses if the lookup of a proxied host has failed.
#[derive(Debug)]
struct Answer {
    addresses: Vec<IpAddr>,
    received: Instant,
}

/// The IP addresses to which a host name is allowed to resolve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Any,
    Public,
}

/// A caching DNS resolver that enforces a [`Scope`]. A connection uses exactly the addresses that
/// were checked, which defeats DNS rebinding. Clones share the cache.
#[derive(Clone, Debug)]
pub(super) struct CheckedResolver {
    scope: Scope,
    cache: Arc<Mutex<HashMap<String, Answer>>>,
}

impl CheckedResolver {
    pub(super) fn new(scope: Scope) -> CheckedResolver {
        CheckedResolver { scope, cache: Arc::default() }
    }

    /// Returns a resolver for another `scope` that shares the cache.
    pub(super) fn with_scope(&self, scope: Scope) -> CheckedResolver {
        CheckedResolver { scope, cache: self.cache.clone() }
    }

    /// Asks the name server for `host` even if the cache has it, and stores the answer.
    pub(super) fn refresh(&self, host: &str, timeout: Duration) -> Result<Vec<IpAddr>, WebError> {
        ask_system(host, timeout).inspect(|found| self.remember(host, found.clone()))
    }

    /// Refreshes the cache for a host that a proxy will resolve. A failure is cached as an empty
    /// answer.
    pub(super) fn refresh_for_proxy(&self, host: &str) {
        if self.refresh(host, PROXY_CHECK_TIME_MAX).is_err() {
            self.remember(host, Vec::new());
        }
    }

    /// Fails if `host`, which is reached through a proxy, resolves locally to an address outside
    /// the allowed scope. A name that cannot be resolved locally passes, and is left to the proxy.
    pub(super) fn check_for_proxy(&self, host: &str) -> Result<(), WebError> {
        match self.lookup(host, PROXY_CHECK_TIME_MAX) {
            Err(WebError::NotPublic) => return Err(WebError::NotPublic),
            Err(_) => self.remember(host, Vec::new()),
            Ok(_) => {}
        }
        Ok(())
    }

    fn lookup(&self, host: &str, timeout: Duration) -> Result<Vec<IpAddr>, WebError> {
        // These names are loopback by definition (RFC 6761), also for a proxy.
        let is_local = host.trim_end_matches('.').rsplit('.').next() == Some("localhost");
        if self.scope == Scope::Public && is_local {
            return Err(WebError::NotPublic);
        }
        let literal = host.trim_matches(['[', ']']).parse().ok().map(|address| vec![address]);
        let addresses = match literal.or_else(|| self.cached(host)) {
            Some(addresses) => addresses,
            None => self.refresh(host, timeout)?,
        };
        if self.scope == Scope::Public && !addresses.iter().copied().all(is_public) {
            return Err(WebError::NotPublic);
        }
        Ok(addresses)
    }

    fn cached(&self, host: &str) -> Option<Vec<IpAddr>> {
        let cache = self.cache.lock();
        let answer = cache.get(host).filter(|answer| answer.received.elapsed() < CACHE_TIME)?;
        Some(answer.addresses.clone())
    }

    fn remember(&self, host: &str, addresses: Vec<IpAddr>) {
        let received = Instant::now();
        let mut cache = self.cache.lock();
        // Evict the expired answers only when the map would otherwise have to grow.
        if cache.len() == cache.capacity() {
            cache.retain(|_, answer| received < answer.received + CACHE_TIME);
        }
        cache.insert(host.into(), Answer { addresses, received });
    }
}

impl Resolver for CheckedResolver {
    fn resolve(
        &self,
        uri: &Uri,
        _: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let addresses = self.lookup(uri.host().unwrap_or_default(), *timeout.after);
        let addresses = addresses.map_err(|error| ureq::Error::Other(error.into()))?;
        let default_port = if uri.scheme_str() == Some("https") { 443 } else { 80 };
        let mut resolved = self.empty();
        for address in addresses.into_iter().take(ADDRESSES_MAX) {
            resolved.push(SocketAddr::new(address, uri.port_u16().unwrap_or(default_port)));
        }
        Ok(resolved)
    }
}

/// Resolves `host` with the system's resolver. `getaddrinfo` cannot be interrupted, so it gets a
/// thread, which ends with the system's timeout.
fn ask_system(host: &str, timeout: Duration) -> Result<Vec<IpAddr>, WebError> {
    let (sender, answer) = mpsc::sync_channel(1);
    let name = (host.to_string(), 0);
    let ask = move || drop(sender.send(name.to_socket_addrs()));
    let thread = std::thread::Builder::new().name("resolve".into()).spawn(ask);
    thread.map_err(|error| WebError::Unreachable(error.to_string()))?;
    match answer.recv_timeout(timeout) {
        Ok(Ok(addresses)) => Ok(addresses.map(|address| address.ip()).collect()),
        Ok(Err(error)) if is_unknown_name(&error) => Err(WebError::UnknownHost),
        Ok(Err(_)) | Err(_) => Err(WebError::Unreachable("the name server does not answer".into())),
    }
}

/// Recognizes `EAI_NONAME` and `EAI_NODATA`, of which the standard library keeps only the message.
/// Any other failure counts as transient, which costs only retries if it is not.
fn is_unknown_name(error: &std::io::Error) -> bool {
    let message = error.to_string();
    message.contains("not known") || message.contains("No address")
}
