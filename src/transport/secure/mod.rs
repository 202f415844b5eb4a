//! Encryption and authentication: only processes that have the cluster key can talk to each other (P12).
//!
//! | module | protects |
//! |---|---|
//! | [`keyring`] | the file of the cluster key, and the change to another key |
//! | [`channel`] | TCP connections: Noise, pattern `NNpsk0` |
//! | [`datagrams`] | UDP datagrams between two processes: a session with its own key |
//!
//! Both kinds of traffic begin with fresh random numbers of both sides. So nothing that was recorded
//! can be played again, to the same process or to another one, before or after a restart.
//!
//! The key proves that the other side belongs to the cluster, and not which member it is. A member can
//! therefore pretend to be another one. Messages name their receiver, so that a stranger cannot redirect
//! them.

pub mod channel;
pub mod datagrams;
pub mod keyring;

pub use self::channel::Channel;
pub use self::datagrams::{Opened, Sessions};
pub use self::keyring::{Key, KeyError, Keyring};

/// The cryptography for TLS, with which the program talks to browsers and web sites.
#[expect(deprecated, reason = "the other provider needs cmake, and minutes to compile")]
pub fn tls_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
