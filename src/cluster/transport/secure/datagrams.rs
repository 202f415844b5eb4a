//! Encrypted UDP: one Noise session (`NNpsk0`, with the cluster key as the pre-shared key) between
//! each two processes that exchange datagrams. The design follows Donenfeld, *WireGuard: Next
//! Generation Kernel Network Tunnel*.
//!
//! ```text
//! initiator                          responder
//!      initiation: ephemeral key ──▶ offers a session
//!      ◀── response: ephemeral key
//!      data, with a counter ──▶      sends in the new session from now on
//! ```
//!
//! Session keys depend on a Diffie-Hellman exchange, so recorded traffic stays secret even if the
//! cluster key leaks later (forward secrecy). An initiation can be replayed, so it never replaces
//! a session: only the first data datagram does.
//!
//! A process that has restarted cannot decrypt data, and cannot tell it from garbage. It replies
//! with a stateless reset, which makes the sender start a new handshake. A reset only quotes a part
//! of the datagram that caused it. A sender that has neither the cluster key nor a recorded
//! initiation gets no other reply. A reset is never longer than that datagram, so it cannot amplify
//! an attack.
//!
//! A handshake proves that the responder has the cluster key, not which process it is: behind a
//! forwarded port or on several interfaces, a process does not know the address that was dialled.
//! An eavesdropper can therefore forge a reset, relay the initiation to a third process, and return
//! its response ahead of the real one. Messages are then lost until the real peer's reset starts
//! another handshake. The third process drops them, because each names its recipient.
//!
//! [`DatagramSessions`] is a sans-IO state machine. It has no timers: lost handshake datagrams are
//! retransmitted along with the caller's next message.

mod handshake;
mod offers;
mod peer;
mod random;
mod rate_limit;
mod replay;
mod session;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use dlc_messages::PROTOCOL_VERSION;
use dlc_types::Time;

use self::offers::Offers;
use self::peer::{Endpoint, Peer};
use self::random::SecretRng;
use self::rate_limit::RateLimiter;
use self::session::Received;
use super::keyring::Keyring;

/// Maximum number of peers. A new peer evicts the least recently used, preferring peers that have
/// no session.
const PEERS_MAX: usize = 4096;

/// What [`DatagramSessions::open`] found in a datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum OpenOutcome {
    /// A decrypted message, which has not arrived before.
    Message(Vec<u8>),
    /// A handshake datagram, a reset, a keepalive or a duplicate. The caller has nothing to do.
    Consumed,
    /// The datagram was dropped: the sender lacks the cluster key, one side has restarted, or there
    /// are too many handshakes.
    Unreadable,
    /// The sender has the cluster key, but speaks this other protocol version.
    VersionMismatch(u8),
}

/// The UDP sessions of one process.
///
/// Drain [`poll_output`](Self::poll_output) after each call of [`send`](Self::send) or
/// [`open`](Self::open).
pub struct DatagramSessions {
    endpoint: Endpoint,
    /// The state for each remote address. Only outgoing messages and completed handshakes add an
    /// entry, so an attacker cannot fill the table.
    peers: BTreeMap<SocketAddr, Peer>,
    /// The half-open sessions: this process has answered their handshakes, and awaits their data.
    offers: Offers,
    /// Limits the answers to handshake requests, which may be replayed. Each answer may cost a key
    /// exchange and evict another half-open session.
    new_offers: RateLimiter,
    /// Limits the reset messages that answer datagrams which no session can decrypt. The source
    /// address of such a datagram may be forged.
    resets: RateLimiter,
}

impl DatagramSessions {
    /// Creates a state machine without sessions.
    ///
    /// All ephemeral keys derive from `seed`. Outside of tests it must come from the operating
    /// system's random number generator, and must never be stored or reused.
    pub fn new(keyring: Keyring, seed: [u8; 32]) -> DatagramSessions {
        DatagramSessions {
            endpoint: Endpoint { keyring, rng: SecretRng::new(seed), outputs: VecDeque::new() },
            peers: BTreeMap::new(),
            offers: Offers::default(),
            new_offers: RateLimiter::default(),
            resets: RateLimiter::default(),
        }
    }

    /// Returns the next datagram to transmit, and its destination.
    pub fn poll_output(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.endpoint.outputs.pop_front()
    }

    /// Encrypts `message` for `to`, or queues it until a handshake completes. An empty message is a
    /// keepalive, which the receiver does not deliver.
    ///
    /// # Panics
    ///
    /// Panics if `message` exceeds the 64 KiB of a Noise message, and therefore of any datagram.
    pub fn send(&mut self, now: Time, to: SocketAddr, message: Vec<u8>) {
        find_or_add(&mut self.peers, now, to).send(now, message, &mut self.endpoint);
    }

    /// Authenticates and decrypts a datagram from `from`.
    pub fn open(&mut self, now: Time, from: SocketAddr, datagram: &[u8]) -> OpenOutcome {
        let outcome = match datagram.first() {
            Some(&wire::DATA) => self.handle_data(now, from, datagram),
            Some(&wire::INITIATION) => self.handle_initiation(now, from, datagram),
            Some(&wire::RESPONSE) => self.handle_response(now, from, datagram),
            Some(&wire::RESET) => self.handle_reset(now, from, datagram),
            _ => None,
        };
        outcome.unwrap_or(OpenOutcome::Unreadable)
    }

    fn handle_data(&mut self, now: Time, from: SocketAddr, datagram: &[u8]) -> Option<OpenOutcome> {
        let data = wire::Data::parse(datagram)?;
        let endpoint = &mut self.endpoint;
        let peer = self.peers.get_mut(&from);
        let mut received = peer.and_then(|peer| peer.receive(now, &data, endpoint));
        // Data from no established session may be the first datagram of a half-open session.
        if received.is_none()
            && let Some(session) = self.offers.confirm(from, &data, &endpoint.keyring)
        {
            let peer = find_or_add(&mut self.peers, now, from);
            peer.establish(now, session, endpoint);
            received = peer.receive(now, &data, endpoint);
        }
        if received.is_none() && self.resets.allow(now, from) {
            endpoint.outputs.push_back((from, wire::encode_reset(&data.tag)));
        }
        Some(match received? {
            Received::Message(message) => OpenOutcome::Message(message),
            Received::Keepalive | Received::Duplicate => OpenOutcome::Consumed,
        })
    }

    fn handle_initiation(
        &mut self,
        now: Time,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Option<OpenOutcome> {
        let initiation = wire::Handshake::parse(datagram)?;
        let keys = self.endpoint.keyring.keys();
        let key = keys.iter().find(|key| initiation.is_authentic(key, &[]))?;
        if initiation.version != PROTOCOL_VERSION {
            return Some(OpenOutcome::VersionMismatch(initiation.version));
        }
        // A retransmitted initiation gets the same response again, without another key exchange.
        let cached = self.offers.find(datagram);
        if let Some(offer) = cached.as_ref().filter(|offer| self.offers.contains(from, offer)) {
            self.endpoint.outputs.push_back((from, offer.response.clone()));
            return Some(OpenOutcome::Consumed);
        }
        // Answering a reflected initiation would give this process a session with itself.
        let is_reflected = self.peers.values().any(|peer| peer.has_initiated(datagram));
        if is_reflected || !self.new_offers.allow(now, from) {
            return None;
        }
        let rng = &mut self.endpoint.rng;
        let offer = cached.or_else(|| handshake::respond(datagram, key, rng).map(Into::into))?;
        self.endpoint.outputs.push_back((from, offer.response.clone()));
        self.offers.insert(from, offer);
        Some(OpenOutcome::Consumed)
    }

    fn handle_response(
        &mut self,
        now: Time,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Option<OpenOutcome> {
        let response = wire::Handshake::parse(datagram)?;
        let peer = self.peers.get_mut(&from)?;
        peer.handle_response(now, &response, &mut self.endpoint).then_some(OpenOutcome::Consumed)
    }

    fn handle_reset(
        &mut self,
        now: Time,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Option<OpenOutcome> {
        let tag = wire::parse_reset(datagram)?;
        let peer = self.peers.get_mut(&from)?;
        peer.handle_reset(now, &tag, &mut self.endpoint).then_some(OpenOutcome::Consumed)
    }
}

/// Returns the peer at `addr`, adding it if necessary. If the table is full, another peer is
/// evicted.
fn find_or_add(peers: &mut BTreeMap<SocketAddr, Peer>, now: Time, addr: SocketAddr) -> &mut Peer {
    if peers.len() >= PEERS_MAX && !peers.contains_key(&addr) {
        let victim = peers.iter().min_by_key(|(_, peer)| (peer.has_session(), peer.last_used()));
        if let Some((&victim, _)) = victim {
            peers.remove(&victim);
        }
    }
    peers.entry(addr).or_insert_with(|| Peer::new(now, addr))
}
