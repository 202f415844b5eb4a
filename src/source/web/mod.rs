//! Downloads the URLs of a list.
//!
//! A list may come from anywhere, so each URL and each redirect must be below a shared prefix. A
//! private node has no shares, and downloads from public addresses instead.

mod error;
mod prefix;
mod public;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io::Read as _;
use std::time::{Duration, Instant};

use dlc_image::FILE_BYTES_MAX;
use parking_lot::{Condvar, Mutex};
use ureq::http::{Response, Uri};
use ureq::unversioned::transport::DefaultConnector;
use ureq::{Agent, Body};
use url::Url;

pub use self::error::WebError;
pub(crate) use self::prefix::UrlPrefix;
use self::public::PublicResolver;
use crate::http::{self, HttpConfigError, Proxies};
use crate::progress::record_progress;

/// The limit for one URL, with its redirects and its wait for a connection.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(30);
const CONNECT_TIME_MAX: Duration = Duration::from_secs(7);
const REDIRECTS_MAX: usize = 5;
/// A node has at most this many requests to one host at a time.
const HOST_CONNECTIONS_MAX: usize = 16;
const USER_AGENT: &str = concat!("dlc/", env!("CARGO_PKG_VERSION"));

/// This node's access to web servers.
pub(crate) struct Web {
    prefixes: Vec<UrlPrefix>,
    agent: Agent,
    /// For the URLs outside `prefixes`, if those may be read. It connects only to public addresses.
    public_agent: Option<Agent>,
    proxies: Proxies,
    /// The number of running requests by host.
    connections: Mutex<HashMap<String, usize>>,
    has_free_connection: Condvar,
}

impl Web {
    pub(crate) fn new(
        prefixes: Vec<UrlPrefix>,
        allows_public: bool,
        proxies: Proxies,
    ) -> Result<Web, HttpConfigError> {
        let config = http::config(None)?;
        let public = || Agent::with_parts(config.clone(), DefaultConnector::new(), PublicResolver);
        Ok(Web {
            prefixes,
            public_agent: allows_public.then(public),
            agent: config.into(),
            proxies,
            connections: Mutex::default(),
            has_free_connection: Condvar::new(),
        })
    }

    /// Returns the body of `address`. May block for [`TIME_MAX`].
    pub(crate) fn download(&self, address: &str) -> Result<Vec<u8>, WebError> {
        let deadline = Instant::now() + TIME_MAX;
        let mut url = Url::parse(address).map_err(|_| WebError::Invalid)?;
        for redirects in 0..=REDIRECTS_MAX {
            let is_shared = self.prefixes.iter().any(|prefix| prefix.contains(&url));
            if !is_shared && self.public_agent.is_none() {
                return Err(if redirects == 0 {
                    WebError::NotShared
                } else {
                    WebError::Redirected
                });
            }
            let _connection = self.wait_for_connection(&url, deadline)?;
            let response = self.get(&url, is_shared, deadline)?;
            let location = response.headers().get("location").and_then(|value| value.to_str().ok());
            match location {
                _ if response.status() == 200 => return read_body(response),
                Some(location) if response.status().is_redirection() => {
                    url = url.join(location).map_err(|_| WebError::Invalid)?;
                }
                _ => return Err(WebError::Status(response.status().as_u16())),
            }
        }
        Err(WebError::TooManyRedirects)
    }

    fn get(
        &self,
        url: &Url,
        is_shared: bool,
        deadline: Instant,
    ) -> Result<Response<Body>, WebError> {
        if !matches!(url.scheme(), "http" | "https") || !url.username().is_empty() {
            return Err(WebError::Invalid);
        }
        let text = &url[..url::Position::AfterQuery];
        let uri = text.parse::<Uri>().map_err(|_| WebError::Invalid)?;
        let proxy = self.proxies.select(&uri).map_err(WebError::Proxy)?;
        let agent = match &self.public_agent {
            Some(agent) if !is_shared && proxy.is_none() => agent,
            // The proxy resolves the name again, but it should not be asked for what is private.
            Some(_) if !is_shared => public::check(url).map(|()| &self.agent)?,
            _ => &self.agent,
        };
        let config = agent.get(uri).header("user-agent", USER_AGENT).config().proxy(proxy);
        let config = config.timeout_connect(Some(CONNECT_TIME_MAX));
        let config =
            config.timeout_global(Some(deadline.saturating_duration_since(Instant::now())));
        record_progress();
        config.build().call().map_err(describe)
    }

    fn wait_for_connection(
        &self,
        url: &Url,
        deadline: Instant,
    ) -> Result<Connection<'_>, WebError> {
        let host = url.host_str().unwrap_or_default().to_string();
        let mut connections = self.connections.lock();
        while connections.get(&host).is_some_and(|count| *count >= HOST_CONNECTIONS_MAX) {
            if self.has_free_connection.wait_until(&mut connections, deadline).timed_out() {
                return Err(WebError::Unreachable("timed out".into()));
            }
        }
        *connections.entry(host.clone()).or_default() += 1;
        Ok(Connection { web: self, host })
    }
}

/// Counts as a running request while it exists.
struct Connection<'a> {
    web: &'a Web,
    host: String,
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        let mut connections = self.web.connections.lock();
        connections.entry(self.host.clone()).and_modify(|count| *count -= 1);
        connections.retain(|_, count| *count > 0);
        self.web.has_free_connection.notify_all();
    }
}

fn read_body(response: Response<Body>) -> Result<Vec<u8>, WebError> {
    if response.body().content_length().is_some_and(|length| length > FILE_BYTES_MAX) {
        return Err(WebError::TooLarge);
    }
    let mut body = response.into_body().into_reader().take(FILE_BYTES_MAX + 1);
    let mut bytes = Vec::new();
    let mut read = || (&mut body).take(64 << 10).read_to_end(&mut bytes);
    while read().map_err(|error| describe(error.into()))? > 0 {
        record_progress();
    }
    if bytes.len() as u64 > FILE_BYTES_MAX { Err(WebError::TooLarge) } else { Ok(bytes) }
}

fn describe(error: ureq::Error) -> WebError {
    match error {
        ureq::Error::Other(cause) if cause.is::<WebError>() => WebError::NotPublic,
        error => WebError::Unreachable(http::describe(error)),
    }
}
