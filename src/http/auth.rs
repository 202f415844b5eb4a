//! Who may use the server. Any account of a machine reaches it, and can take its port when the node has gone.
//!
//! | secret | who has it | for how long |
//! |---|---|---|
//! | the token of the page | everybody who has got an address from `dlc page` | until `page off`, or the end of the node |
//! | the token of scripts | everybody who can read the file `token` in a node's data directory | as long as the cluster key |
//! | the key for what a browser keeps | an open page, in its memory | as long as the cluster key |
//!
//! Without a token, this machine may read figures, and nothing else. A page sends nothing before the server has proved that it
//! knows the page's token: see `door.js`.

use dlc_transport::secure::Keyring;
use parking_lot::RwLock;
use ring::hmac;
use serde_json::{Value, json};

use crate::message::{Method, Request, Response};

const KEPT_CONTEXT: &str = "dlc 2026-12 what a browser keeps";

pub struct Access {
    keyring: Keyring,
    page: RwLock<String>,
}

/// How a request has reached the server.
#[derive(Clone, Copy)]
pub struct Way {
    /// Whether the server listens only to this machine.
    pub is_local: bool,
    /// Whether it is encrypted, or has not left this machine.
    pub is_private: bool,
    pub port: u16,
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn new_token() -> String {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the node has got random bytes before");
    hex(&bytes)
}

impl Access {
    pub fn new(keyring: Keyring) -> Access {
        Access { keyring, page: RwLock::new(new_token()) }
    }

    pub fn page_token(&self) -> String {
        self.page.read().clone()
    }

    /// Ends all addresses of the page.
    pub fn replace_page_token(&self) {
        *self.page.write() = new_token();
    }

    fn tokens(&self) -> impl Iterator<Item = String> {
        self.keyring.tokens().into_iter().chain([self.page_token()])
    }

    /// The key for what one browser keeps. `salt` is that browser's own, so that no guest gets the key of another one.
    pub fn kept_key(&self, salt: &[u8]) -> Value {
        let material = [self.keyring.keys()[0].bytes(), salt].concat();
        json!({ "key": hex(&blake3::derive_key(KEPT_CONTEXT, &material)) })
    }

    /// Signs the port and a page's random number with each token. With the port, nobody can pass on the answer of a node.
    fn prove(&self, port: u16, nonce: &str) -> Response {
        let sign = |token: String| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
            hex(hmac::sign(&key, format!("{port} {nonce}").as_bytes()).as_ref())
        };
        Response::json(200, &json!({ "proofs": self.tokens().map(sign).collect::<Vec<_>>() }))
    }

    /// Returns whether the request has a token. The error is the answer to one that goes no further.
    pub fn check(&self, request: &Request, way: Way) -> Result<bool, Response> {
        if !way.is_private {
            return Err(Response::text(
                403,
                "other machines must use https:// in place of http://\n",
            ));
        }
        let host = request.host.as_deref().unwrap_or_default();
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        // A page of another site can make a browser ask this machine, but only under that site's name.
        if way.is_local && !["localhost", "127.0.0.1", "[::1]"].contains(&name) {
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
        if let Some(nonce) = request.query.get("nonce").filter(|_| request.path == ["api", "proof"])
        {
            return Err(self.prove(way.port, nonce));
        }
        let given = request.token.as_deref().unwrap_or_default();
        // Hashes are compared in constant time.
        let is_given =
            |token: String| blake3::hash(token.as_bytes()) == blake3::hash(given.as_bytes());
        let has_token = self.tokens().any(is_given);
        if has_token || way.is_local && request.method != Method::Post {
            return Ok(has_token);
        }
        Err(Response::text(
            401,
            "This address is not complete, or has ended. `dlc page` prints a new one.\n",
        ))
    }
}
