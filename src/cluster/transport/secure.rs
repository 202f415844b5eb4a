//! Encryption and authentication: only processes that have the cluster key can communicate.
//!
//! | module | purpose |
//! |---|---|
//! | [`keyring`] | the cluster key file, and key rotation |
//! | [`channel`] | TCP connections, using the Noise pattern `NNpsk0` |
//! | [`datagrams`] | UDP sessions, using the same pattern with explicit nonces |
//!
//! Both kinds of traffic start with an exchange of ephemeral keys. Recorded traffic therefore
//! cannot be replayed, to the same process or to another, before or after a restart. Nor can it be
//! decrypted with a cluster key that leaks later.
//!
//! The key proves that a peer belongs to the cluster, not which member it is, so members can
//! impersonate each other. Messages name their recipient, so that an attacker without the key
//! cannot redirect them.

pub(crate) mod channel;
pub(crate) mod datagrams;
pub(crate) mod keyring;
mod noise;

pub use self::channel::Channel;
pub use self::datagrams::{DatagramSessions, OpenOutcome};
pub use self::keyring::{Key, KeyError, Keyring, TokenScope};
pub use self::noise::HANDSHAKE_BYTES;
