//! Keeps a key that travels over plain HTTP on this machine, or in a private network.

use std::net::IpAddr;

use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

/// Resolves a host for each connection, and fails unless all its addresses are private.
#[derive(Debug, Default)]
pub(crate) struct PrivateResolver(DefaultResolver);

/// The error of a [`PrivateResolver`].
#[derive(Debug, thiserror::Error)]
#[error(
    "has the public address {0}, so plain HTTP would expose the key: use https://, or an SSH tunnel"
)]
pub(crate) struct PublicAddress(IpAddr);

impl Resolver for PrivateResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let addresses = self.0.resolve(uri, config, timeout)?;
        match addresses.iter().find(|address| !is_private(address.ip())) {
            Some(public) => Err(ureq::Error::Other(PublicAddress(public.ip()).into())),
            None => Ok(addresses),
        }
    }
}

fn is_private(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_local_network = match address {
        // Tailscale and some Kubernetes clusters use the shared range 100.64.0.0/10.
        IpAddr::V4(v4) => {
            v4.is_private() || v4.is_link_local() || matches!(v4.octets(), [100, 64..=127, ..])
        }
        IpAddr::V6(v6) => v6.is_unique_local() || v6.is_unicast_link_local(),
    };
    is_local_network || address.is_loopback() || address.is_unspecified()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each host is an address, so nothing is sent.
    #[test]
    fn only_private_addresses_are_resolved() {
        let resolves = |host: &str| {
            let uri = format!("http://{host}:8000/v1").parse().unwrap();
            let timeout = NextTimeout::default();
            PrivateResolver::default().resolve(&uri, &Config::default(), timeout).is_ok()
        };
        for host in ["127.0.0.1", "0.0.0.0", "10.1.2.3", "100.64.0.1", "[::1]", "[fd00::1]"] {
            assert!(resolves(host), "{host}");
        }
        for host in ["192.0.2.1", "[2001:db8::1]", "[::ffff:192.0.2.1]"] {
            assert!(!resolves(host), "{host}");
        }
    }
}
