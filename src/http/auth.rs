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
const KEPT_CONTEXT: &str = "dlc 2026-12 what a browser keeps";

/// Holds the valid tokens and authorizes requests.
pub struct Access {
    keyring: Keyring,
    page: RwLock<String>,
}

/// How a request reached the server.
#[derive(Clone, Copy)]
pub struct Way {
    /// Whether the server listens on loopback only.
    pub is_local: bool,
    /// Whether the connection is encrypted or comes from this machine.
    pub is_private: bool,
    /// The server's port.
    pub port: u16,
}

/// Formats bytes as lowercase hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn new_token() -> String {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the system's random source worked at startup");
    hex(&bytes)
}

impl Access {
    /// Accepts the API tokens derived from `keyring`, and a new random page token.
    pub fn new(keyring: Keyring) -> Access {
        Access { keyring, page: RwLock::new(new_token()) }
    }

    /// Returns the current page token.
    pub fn page_token(&self) -> String {
        self.page.read().clone()
    }

    /// Replaces the page token, which revokes all links to the page.
    pub fn replace_page_token(&self) {
        *self.page.write() = new_token();
    }

    fn tokens(&self) -> impl Iterator<Item = String> {
        self.keyring.tokens().into_iter().chain([self.page_token()])
    }

    /// Derives the key that encrypts one browser's storage, as `{"key": HEX}`. Each browser has its
    /// own `salt`, so one guest cannot obtain another's key.
    pub fn kept_key(&self, salt: &[u8]) -> Value {
        let material = [self.keyring.keys()[0].bytes(), salt].concat();
        json!({ "key": hex(&blake3::derive_key(KEPT_CONTEXT, &material)) })
    }

    /// Answers a page's challenge with an HMAC of the port and nonce under each token. Including
    /// the port stops an impostor from relaying the challenge to a real node on another port.
    fn prove(&self, port: u16, nonce: &str) -> Response {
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
    /// Returns the response to send without calling the handler: a 401, a 403, or the answer to a
    /// challenge at `/api/proof`.
    pub fn check(&self, request: &Request, way: Way) -> Result<bool, Response> {
        if !way.is_private {
            return Err(Response::text(
                403,
                "other machines must use https:// instead of http://\n",
            ));
        }
        let host = request.host.as_deref().unwrap_or_default();
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        // DNS rebinding: another site can point a browser at loopback, but only under its own name.
        if way.is_local && !["localhost", "127.0.0.1", "[::1]"].contains(&name) {
            let why = "unexpected Host header: use http://127.0.0.1, as printed by the node\n";
            return Err(Response::text(403, why));
        }
        let origin = request.origin.as_deref();
        let is_other = |origin: &str| origin.split_once("://").is_none_or(|it| it.1 != host);
        // Other sites may link to the dashboard, but may not call the API.
        let is_api = request.path.first().is_some_and(|it| it == "api");
        if origin.is_some_and(is_other) || request.is_cross_site && is_api {
            let why = "cross-site requests are not allowed\n";
            return Err(Response::text(403, why));
        }
        if let Some(nonce) = request.query.get("nonce").filter(|_| request.path == ["api", "proof"])
        {
            return Err(self.prove(way.port, nonce));
        }
        let given = request.token.as_deref().unwrap_or_default();
        // `blake3::Hash` compares in constant time.
        let is_given =
            |token: String| blake3::hash(token.as_bytes()) == blake3::hash(given.as_bytes());
        let has_token = self.tokens().any(is_given);
        if has_token || way.is_local && request.method != Method::Post {
            return Ok(has_token);
        }
        Err(Response::text(
            401,
            "This link is incomplete or has expired. Run `dlc page` to get a new one.\n",
        ))
    }
}
