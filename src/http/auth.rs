//! Token authentication, and defences against DNS rebinding and cross-site requests.
//!
//! Loopback is not trusted: any local account can connect to the server, and can take over its port
//! once the node has exited.
//!
//! | secret | held by | valid |
//! |---|---|---|
//! | page token | anyone with a link from `dlc page` | until `page off`, or the node exits |
//! | API token | anyone who can read `token` in a data directory | as long as the cluster key |
//! | browser storage key | an open page, in memory only | as long as the cluster key |
//!
//! Without a token, local clients have read-only access to metrics and statistics. The page sends
//! no data until the server has proved, by an HMAC challenge-response, that it knows the page
//! token; see `web/api.js`.

use dlc_transport::secure::Keyring;
use parking_lot::RwLock;
use ring::hmac;
use serde_json::{Value, json};

use crate::message::{Method, Request, Response};

/// The BLAKE3 key derivation context. Changing it makes existing browser storage unreadable.
const STORAGE_KEY_CONTEXT: &str = "dlc 2026-12 what a browser keeps";

/// Holds the valid tokens and authorizes requests.
pub(crate) struct Authenticator {
    keyring: Keyring,
    page_token: RwLock<String>,
}

/// How a request reached the server.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionInfo {
    /// Whether the server listens on loopback only.
    pub(crate) is_loopback_only: bool,
    /// Whether the connection is encrypted or comes from this machine.
    pub(crate) is_confidential: bool,
    /// The server's port.
    pub(crate) port: u16,
}

/// Formats bytes as lowercase hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns whether a `Host` header names the loopback interface, with or without a port.
fn is_loopback_host(host: &str) -> bool {
    let is_port = |text: &str| text.parse::<u16>().is_ok();
    let name = host.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(host, |it| it.0);
    ["localhost", "127.0.0.1", "[::1]"].contains(&name)
}

fn new_token() -> String {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the system's random source worked at startup");
    hex(&bytes)
}

impl Authenticator {
    /// Accepts the API tokens derived from `keyring`, and a new random page token.
    pub(crate) fn new(keyring: Keyring) -> Authenticator {
        Authenticator { keyring, page_token: RwLock::new(new_token()) }
    }

    /// Returns the current page token.
    pub(crate) fn page_token(&self) -> String {
        self.page_token.read().clone()
    }

    /// Replaces the page token, which revokes all links to the page.
    pub(crate) fn rotate_page_token(&self) {
        *self.page_token.write() = new_token();
    }

    fn tokens(&self) -> impl Iterator<Item = String> {
        self.keyring.tokens().into_iter().chain([self.page_token()])
    }

    /// Derives the key that encrypts one browser's storage, as `{"key": HEX}`. Each browser has its
    /// own `salt`, so one guest cannot obtain another's key.
    pub(crate) fn storage_key(&self, salt: &[u8]) -> Value {
        let material = [self.keyring.keys()[0].bytes(), salt].concat();
        json!({ "key": hex(&blake3::derive_key(STORAGE_KEY_CONTEXT, &material)) })
    }

    /// Answers a page's challenge with an HMAC of the port and nonce under each token. Including
    /// the port stops an impostor from relaying the challenge to a real node on another port.
    pub(crate) fn answer_challenge(&self, port: u16, nonce: &str) -> Response {
        let sign = |token: String| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
            hex(hmac::sign(&key, format!("{port} {nonce}").as_bytes()).as_ref())
        };
        Response::json(200, &json!({ "proofs": self.tokens().map(sign).collect::<Vec<_>>() }))
    }

    /// Authorizes a request, and returns whether it carries a valid token.
    ///
    /// # Errors
    ///
    /// Returns the response to send without calling the handler: a 401 or a 403.
    pub(crate) fn authorize(
        &self,
        request: &Request,
        connection: ConnectionInfo,
    ) -> Result<bool, Response> {
        if !connection.is_confidential {
            return Err(Response::text(
                403,
                "other machines must use https:// instead of http://\n",
            ));
        }
        let host = request.host.as_deref().unwrap_or_default();
        // DNS rebinding: another site can point a browser at loopback, but only under its own name.
        if connection.is_loopback_only && !is_loopback_host(host) {
            let reason = "unexpected Host header: use http://127.0.0.1, as printed by the node\n";
            return Err(Response::text(403, reason));
        }
        let origin = request.origin.as_deref();
        let is_cross_origin = |origin: &str| origin.split_once("://").is_none_or(|it| it.1 != host);
        // Other sites may link to the dashboard, but may not call the API.
        let is_api = request.path.first().is_some_and(|it| it == "api");
        if origin.is_some_and(is_cross_origin) || request.is_cross_site && is_api {
            let reason = "cross-site requests are not allowed\n";
            return Err(Response::text(403, reason));
        }
        let presented = request.token.as_deref().unwrap_or_default();
        // `blake3::Hash` compares in constant time.
        let is_presented =
            |token: String| blake3::hash(token.as_bytes()) == blake3::hash(presented.as_bytes());
        let has_token = self.tokens().any(is_presented);
        // A browser sends no token for assets, and a page withholds it until it has the proof.
        let is_asset = request.path.first().is_some_and(|it| it == "static");
        let is_proof = request.path == ["api", "proof"];
        let is_public =
            request.method != Method::Post && (connection.is_loopback_only || is_asset || is_proof);
        if has_token || is_public {
            return Ok(has_token);
        }
        Err(Response::text(
            401,
            "This link is incomplete or has expired. Run `dlc page` to get a new one.\n",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_hosts_are_recognized_with_and_without_a_port() {
        for host in ["localhost", "127.0.0.1:6080", "[::1]", "[::1]:6080"] {
            assert!(is_loopback_host(host), "{host}");
        }
        for host in ["", "localhost.example", "example:6080", "[::2]"] {
            assert!(!is_loopback_host(host), "{host}");
        }
    }
}
