//! Token authentication, and defences against DNS rebinding and cross-site requests.
//!
//! Loopback is not trusted: any local account can connect to the server, and can take over its port
//! once the node has exited.
//!
//! | secret | held by | valid |
//! |---|---|---|
//! | API token | anyone who can read `token` in a data directory | as long as the cluster key |
//! | metrics token | anyone who can read `metrics-token` in a data directory | as long as the cluster key, for `/metrics` only |
//! | expiring token | anyone who was given the address of `dlc dashboard` | until the time in it, but not to submit work |
//!
//! Without a token, local clients have read-only access to metrics and statistics, and remote
//! clients only to the health checks. `/api/jobs` always needs a token. The dashboard sends its
//! token only after the server has proved that it knows the token, by an HMAC challenge-response;
//! see `web/api.js`.

use std::time::{SystemTime, UNIX_EPOCH};

use dlc_transport::secure::{Keyring, TokenScope};
use ring::hmac;
use serde_json::json;

use crate::HttpError;
use crate::message::{Method, Request, Response};

/// What the sender of a request may see, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Clearance {
    /// No token, on a port that other machines can reach.
    Unauthenticated,
    /// The metrics token, on a port that other machines can reach.
    Metrics,
    /// No valid token, on a loopback port.
    Local,
    /// An expiring token from `dlc dashboard`, which can view and control jobs, but not submit
    /// them.
    Viewer,
    /// The API token.
    Api,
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
    let name =
        host.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(host, |parts| parts.0);
    ["localhost", "127.0.0.1", "[::1]"].contains(&name)
}

/// Answers the challenge by which the dashboard checks that this server knows the dashboard's
/// token. The answer has an HMAC of the port and the nonce, keyed with each token in turn.
/// Including the port stops an impostor from relaying the challenge to a real node on another port.
/// The HMAC keys are the API tokens or, if the request has the parameter `expiry`, the temporary
/// tokens of `dlc dashboard` that expire at that time.
pub(crate) fn answer_challenge(keyring: &Keyring, port: u16, request: &Request) -> Response {
    let nonce = request.parameter("nonce").unwrap_or_default();
    let sign = |token: String| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
        hex(hmac::sign(&key, format!("{port} {nonce}").as_bytes()).as_ref())
    };
    let tokens = match request.parameter("expiry").and_then(|text| text.parse().ok()) {
        Some(expiry) => keyring.expiring_tokens(expiry),
        None => keyring.tokens(TokenScope::Api),
    };
    Response::json(200, &json!({ "proofs": Vec::from_iter(tokens.into_iter().map(sign)) }))
}

/// Authorizes a request.
///
/// # Errors
///
/// Returns the response to send without calling the handler: a 401 or a 403.
pub(crate) fn authorize(
    keyring: &Keyring,
    request: &Request,
    connection: ConnectionInfo,
) -> Result<Clearance, Response> {
    let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
    let is_read = matches!(request.method, Method::Get | Method::Head);
    // Health checks need neither a token nor TLS: a kubelet has no secret to send.
    let is_probe = is_read && matches!(path[..], ["healthz" | "livez"]);
    if !connection.is_confidential && !is_probe {
        let reason = "other machines must use https:// instead of http://\n";
        return Err(Response::text(403, reason));
    }
    check_origin(request, connection)?;
    let needed = match path[..] {
        _ if is_probe => Clearance::Unauthenticated,
        ["api", "jobs"] if !is_read => Clearance::Api,
        ["api", "jobs", ..] => Clearance::Viewer,
        _ if !is_read => Clearance::Api,
        // These requests cannot carry the token. It is in the fragment of the dashboard's URL,
        // which a browser does not send, and the page withholds it until the server has answered
        // its challenge.
        ["static", ..] | ["dashboard"] | ["api", "proof"] => Clearance::Unauthenticated,
        ["metrics"] => Clearance::Metrics,
        _ => Clearance::Local,
    };
    let clearance = clearance(keyring, request, connection);
    if clearance >= needed { Ok(clearance) } else { Err(refusal(clearance, needed)) }
}

fn clearance(keyring: &Keyring, request: &Request, connection: ConnectionInfo) -> Clearance {
    let token = request.token.as_deref().unwrap_or_default();
    let presented = blake3::hash(token.as_bytes());
    // `blake3::Hash` compares in constant time.
    let is_presented = |token: &String| blake3::hash(token.as_bytes()) == presented;
    if keyring.tokens(TokenScope::Api).iter().any(is_presented) {
        Clearance::Api
    } else if future_expiry(token)
        .is_some_and(|expiry| keyring.expiring_tokens(expiry).iter().any(is_presented))
    {
        Clearance::Viewer
    } else if connection.is_loopback_only {
        Clearance::Local
    } else if keyring.tokens(TokenScope::Metrics).iter().any(is_presented) {
        Clearance::Metrics
    } else {
        Clearance::Unauthenticated
    }
}

/// Returns the expiry with which an unverified token begins, in seconds since 1970, unless that
/// time has passed.
fn future_expiry(token: &str) -> Option<u64> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs();
    token.split_once('_')?.0.parse().ok().filter(|expiry| *expiry > now)
}

/// Refuses the requests that another site can make a browser send.
fn check_origin(request: &Request, connection: ConnectionInfo) -> Result<(), Response> {
    let host = request.host.as_deref().unwrap_or_default();
    // DNS rebinding: another site can point a browser at loopback, but only under its own name.
    if connection.is_loopback_only && !is_loopback_host(host) {
        let reason = "unexpected Host header: use http://127.0.0.1, as printed by the node\n";
        return Err(Response::text(403, reason));
    }
    let origin = request.origin.as_deref();
    let is_cross_origin =
        |origin: &str| origin.split_once("://").is_none_or(|parts| parts.1 != host);
    // Other sites may link to the dashboard, but may not call the API.
    let is_api = request.path.first().is_some_and(|segment| segment == "api");
    if origin.is_some_and(is_cross_origin) || request.is_cross_site && is_api {
        return Err(Response::text(403, "cross-site requests are not allowed\n"));
    }
    Ok(())
}

fn refusal(clearance: Clearance, needed: Clearance) -> Response {
    let api = "this needs the API token: send `Authorization: Bearer` with the content of the file \
               `token` in the node's data directory";
    let metrics = "send `Authorization: Bearer` with the content of the file `metrics-token` in the \
                   node's data directory\n";
    let page = "this needs a token: `dlc dashboard` prints an address that has one\n";
    match needed {
        _ if clearance == Clearance::Viewer => HttpError::new(403, "forbidden", api).into(),
        Clearance::Api | Clearance::Viewer => HttpError::new(401, "unauthorized", api).into(),
        Clearance::Metrics => Response::text(401, metrics),
        _ => Response::text(401, page),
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
