//! Makes single requests, to the URLs that the node's *shares* allow: the URL prefixes of
//! `--share`, or all public addresses.

use std::time::{Duration, Instant};

use ureq::http::Response;
use ureq::typestate::WithoutBody;
use ureq::unversioned::transport::DefaultConnector;
use ureq::{Agent, RequestBuilder};

use super::body::{Body, MemoryUse};
use super::error::WebError;
use super::forwarding::ForwardingAgent;
use super::resolver::{CheckedResolver, Scope};
use super::share::UrlShare;
use super::target::Target;
use dlc_http_client::{HttpConfigError, Proxies};

/// The time limit for all requests for one URL together, from the name lookup to the last byte.
pub(super) const TIME_MAX: Duration = Duration::from_secs(30);
/// The time limit for a name lookup, and for a connection. It allows for the loss of a DNS query,
/// or of three SYN packets.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// The time limit for a DNS lookup that runs ahead of the requests. The system usually gives up
/// after 10 s, and may then still return the addresses of one family, so this limit must be longer.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(30);
/// The size of a connection's input and output buffers. All headers of a message must fit.
const BUFFER_BYTES: usize = 64 << 10;
/// The size of the connection pool, which is small on purpose. A list of URLs may have thousands of
/// hosts, most of which get a single request. For each request, ureq compares the hosts of all idle
/// connections with each other.
const IDLE_CONNECTIONS_MAX: usize = 64;
const USER_AGENT: &str = concat!("dlc/", env!("CARGO_PKG_VERSION"));

/// A successful response.
pub(super) enum Reply {
    Body(Body),
    Redirect(Target),
}

/// This node's access to web servers.
pub(crate) struct WebClient {
    shares: Vec<UrlShare>,
    /// The agent for the hosts and the proxies that the node's owner has named.
    agent: Agent,
    /// The agent for all other hosts, which refuses private addresses. It shares no connection with
    /// `agent`.
    public_agent: Agent,
    public_resolver: CheckedResolver,
    proxies: Proxies,
    forwarding_agent: ForwardingAgent,
}

impl WebClient {
    pub(crate) fn new(shares: Vec<UrlShare>, proxies: Proxies) -> Result<Self, HttpConfigError> {
        let config = dlc_http_client::config(None)?
            .user_agent(USER_AGENT)
            .max_idle_connections(IDLE_CONNECTIONS_MAX)
            .input_buffer_size(BUFFER_BYTES)
            .output_buffer_size(BUFFER_BYTES)
            .timeout_resolve(Some(CONNECT_TIME_MAX))
            .timeout_connect(Some(CONNECT_TIME_MAX))
            .build();
        let agent = |resolver| Agent::with_parts(config.clone(), DefaultConnector::new(), resolver);
        let public_resolver = CheckedResolver::new(Scope::Public);
        Ok(WebClient {
            shares,
            agent: agent(public_resolver.with_scope(Scope::Any)),
            public_agent: agent(public_resolver.clone()),
            public_resolver,
            proxies,
            forwarding_agent: ForwardingAgent::new(config),
        })
    }

    /// Returns the body of `address`, without any retry. May block for [`TIME_MAX`].
    pub(crate) fn download(&self, address: &str) -> Result<Vec<u8>, WebError> {
        let deadline = Instant::now() + TIME_MAX;
        let mut target = Target::parse(address)?;
        loop {
            match self.request(&target, deadline, &MemoryUse::default())? {
                Reply::Body(body) => return Ok(body.bytes().into()),
                Reply::Redirect(next) => target = next,
            }
        }
    }

    /// Looks up the host of `target`, so that its requests find the addresses in the cache. Any
    /// other fault of the URL is left to its request.
    pub(super) fn resolve_host(&self, target: &Target) -> Result<(), WebError> {
        let (Ok(scope), Ok(uri)) = (self.scope(target), target.uri()) else { return Ok(()) };
        let host = uri.host().unwrap_or_default();
        match (scope, self.proxies.select(&uri)) {
            (_, Ok(None)) => _ = self.public_resolver.refresh(host, LOOKUP_TIME_MAX)?,
            (Scope::Public, Ok(Some(_))) => self.public_resolver.refresh_for_proxy(host),
            (Scope::Any, Ok(Some(_))) | (_, Err(_)) => {}
        }
        Ok(())
    }

    pub(super) fn request(
        &self,
        target: &Target,
        deadline: Instant,
        memory: &MemoryUse,
    ) -> Result<Reply, WebError> {
        let response = self.send(target, deadline)?;
        let status = response.status().as_u16();
        let pause = dlc_http_client::retry_after(response.headers());
        match (status, response.headers().get("location")) {
            (200..=203, _) => Body::read(response, memory).map(Reply::Body),
            (300..400, Some(location)) => target.redirect(location.as_bytes()).map(Reply::Redirect),
            (429, _) => Err(WebError::Throttled { status, pause }),
            (500.., _) if pause.is_some() => Err(WebError::Throttled { status, pause }),
            _ => Err(WebError::Status(status)),
        }
    }

    fn send(&self, target: &Target, deadline: Instant) -> Result<Response<ureq::Body>, WebError> {
        let scope = self.scope(target)?;
        let uri = target.uri()?;
        let proxy = self.proxies.select(&uri).map_err(WebError::Proxy)?;
        let agent = match (scope, &proxy) {
            (Scope::Any, _) => &self.agent,
            (Scope::Public, None) => &self.public_agent,
            (Scope::Public, Some(_)) => {
                self.public_resolver.check_for_proxy(uri.host().unwrap_or_default())?;
                &self.agent
            }
        };
        let request = agent.get(&uri).config().proxy(proxy.clone()).build();
        // With a proxy, try a `CONNECT` tunnel first, because only a tunnel distinguishes the
        // proxy's failures from the server's answers. Many proxies allow tunnels only to port 443,
        // so an `http://` URL falls back to plain forwarding.
        match (call(request, target, deadline), proxy) {
            (Err(ureq::Error::ConnectProxyFailed(_)), Some(proxy))
                if target.url.scheme() == "http" =>
            {
                let request = self.forwarding_agent.get(&proxy, &uri);
                let response = call(request, target, deadline).map_err(WebError::of_request)?;
                // These statuses may come from this node's proxy, so another node may succeed. A
                // response with `Retry-After` is treated as the server's own response.
                match response.status().as_u16() {
                    _ if response.headers().contains_key("retry-after") => Ok(response),
                    status @ (403 | 405 | 407 | 500..) => Err(WebError::ProxyStatus(status)),
                    _ => Ok(response),
                }
            }
            (response, _) => response.map_err(WebError::of_request),
        }
    }

    /// Returns which addresses the host of `target` may resolve to. Fails if no `--share` covers
    /// the URL.
    fn scope(&self, target: &Target) -> Result<Scope, WebError> {
        let shares = Vec::from_iter(self.shares.iter().filter(|share| share.contains(&target.url)));
        if shares.is_empty() {
            return Err(if target.redirects == 0 {
                WebError::NotShared
            } else {
                WebError::Redirected
            });
        }
        // Only a host that the node's owner has named may have a private address.
        let is_named = shares.iter().any(|share| matches!(share, UrlShare::Prefix { .. }));
        Ok(if is_named { Scope::Any } else { Scope::Public })
    }
}

fn call(
    mut request: RequestBuilder<WithoutBody>,
    target: &Target,
    deadline: Instant,
) -> Result<Response<ureq::Body>, ureq::Error> {
    if let Some(authorization) = target.authorization() {
        request = request.header("authorization", authorization);
    }
    let timeout = deadline.saturating_duration_since(Instant::now());
    request.config().timeout_global(Some(timeout)).build().call()
}
