//! Asks a proxy for an `http://` URL without a tunnel (RFC 9112, section 3.2.2).
//!
//! Many proxies allow `CONNECT` only to port 443, but ureq always tunnels with `CONNECT`. So this
//! module has ureq send `GET /http://host/path` to the proxy as if it were the server, and a
//! wrapper around the transport removes the leading slash.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::typestate::WithoutBody;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, DefaultConnector, NextTimeout, Transport,
};
use ureq::{Agent, Error, Proxy, ProxyProtocol, RequestBuilder};

use super::resolver::{CheckedResolver, Scope};
use dlc_http_client::proxy_name;

const REQUEST_START: &[u8] = b"GET /";

pub(super) struct ForwardingAgent(Agent);

impl ForwardingAgent {
    pub(super) fn new(config: Config) -> ForwardingAgent {
        let connector = DefaultConnector::new().chain(AbsoluteFormConnector);
        ForwardingAgent(Agent::with_parts(config, connector, CheckedResolver::new(Scope::Any)))
    }

    pub(super) fn get(&self, proxy: &Proxy, uri: &Uri) -> RequestBuilder<WithoutBody> {
        let scheme = if proxy.protocol() == ProxyProtocol::Https { "https" } else { "http" };
        let request = self.0.get(format!("{scheme}://{}/{uri}", proxy_name(proxy)));
        let request = request.header("host", uri.authority().map_or("", |host| host.as_str()));
        let Some(user) = proxy.username() else { return request };
        let pair = format!("{user}:{}", proxy.password().unwrap_or_default());
        request.header("proxy-authorization", format!("Basic {}", BASE64_STANDARD.encode(pair)))
    }
}

#[derive(Debug)]
struct AbsoluteFormConnector;

impl<T: Transport> Connector<T> for AbsoluteFormConnector {
    type Out = AbsoluteForm<T>;

    fn connect(&self, _: &ConnectionDetails, inner: Option<T>) -> Result<Option<Self::Out>, Error> {
        Ok(inner.map(AbsoluteForm))
    }
}

#[derive(Debug)]
struct AbsoluteForm<T>(T);

impl<T: Transport> Transport for AbsoluteForm<T> {
    fn transmit_output(&mut self, mut amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        let output = &mut self.0.buffers().output()[..amount];
        if output.starts_with(REQUEST_START) {
            output.copy_within(REQUEST_START.len().., REQUEST_START.len() - 1);
            amount -= 1;
        }
        self.0.transmit_output(amount, timeout)
    }

    fn buffers(&mut self) -> &mut dyn Buffers {
        self.0.buffers()
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.0.await_input(timeout)
    }

    fn is_open(&mut self) -> bool {
        self.0.is_open()
    }

    fn is_tls(&self) -> bool {
        self.0.is_tls()
    }
}
