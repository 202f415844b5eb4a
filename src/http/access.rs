//! Who may use the server. Everybody on this machine may read. Everything else needs the token, because any account of the machine
//! reaches this server.

use std::net::IpAddr;

use super::message::{Method, Request, Response};
use crate::wire::secure::Keyring;

const CONTEXT: &str = "dlc 2026-12 token of the dashboard";

pub struct Access {
    is_local: bool,
    is_encrypted: bool,
    keyring: Keyring,
}

impl Access {
    /// For a server that listens at `ip`.
    pub fn new(ip: IpAddr, is_encrypted: bool, keyring: Keyring) -> Access {
        Access { is_local: ip.is_loopback(), is_encrypted, keyring }
    }

    /// One token for each cluster key. The key cannot be computed from its token.
    pub fn tokens(&self) -> Vec<String> {
        let keys = self.keyring.keys();
        let token =
            |key: &[u8]| blake3::Hash::from(blake3::derive_key(CONTEXT, key)).to_hex()[..32].into();
        keys.iter().map(|key| token(key.bytes())).collect()
    }

    /// The answer to a request that is not allowed.
    pub fn check(&self, request: &Request) -> Result<(), Response> {
        let host = request.host.as_deref().unwrap_or_default();
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        // A page of another site can make a browser ask this machine, but only under that site's name.
        if self.is_local && !["localhost", "127.0.0.1", "[::1]"].contains(&name) {
            let why = "use the address http://127.0.0.1, as the node has printed it\n";
            return Err(Response::text(403, why));
        }
        let origin = request.origin.as_deref();
        let is_other = |origin: &str| origin.split_once("://").is_none_or(|it| it.1 != host);
        // A link on another site may lead to the dashboard.
        let is_api = request.path.first().is_some_and(|it| it == "api");
        if origin.is_some_and(is_other) || request.is_cross_site && is_api {
            let why = "pages of other sites may not use this server\n";
            return Err(Response::text(403, why));
        }
        if request.method == Method::Post && !self.is_local && !self.is_encrypted {
            let why = "photographs travel only over HTTPS: `dlc page` prints the address\n";
            return Err(Response::text(403, why));
        }
        if self.is_local && request.method != Method::Post {
            return Ok(());
        }
        let given = request.token.as_deref().unwrap_or_default();
        // Hashes are compared in constant time.
        let is_given =
            |token: &String| blake3::hash(token.as_bytes()) == blake3::hash(given.as_bytes());
        if self.tokens().iter().any(is_given) {
            Ok(())
        } else {
            let why = "the token is missing or wrong: `dlc page` prints an address that has it\n";
            Err(Response::text(401, why))
        }
    }
}
