//! The state for one remote address: its sessions, and when to start a handshake with it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use dlc_types::{Time, is_shorter};

use super::handshake::Initiation;
use super::random::SecretRng;
use super::session::{Received, Session};
use super::wire::{Data, Handshake, Tag};
use crate::secure::keyring::{Key, Keyring};

/// Maximum number of messages that wait for a session. A new message evicts the oldest.
pub(super) const QUEUED_MAX: usize = 8;
/// Minimum time between handshake attempts while there is no working session.
const RETRY_INTERVAL: Duration = Duration::from_millis(150);
/// Minimum time between handshake attempts while there is a session that the peer has not reported
/// as lost.
const REKEY_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a reply after which a new handshake starts. The peer may have restarted, and its
/// reports that it cannot decrypt may have been lost.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between the keepalives of a process that only receives, so that the sender does not
/// reach [`SILENCE_TIMEOUT`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const _: () = assert!(is_shorter(KEEPALIVE_INTERVAL, SILENCE_TIMEOUT));

/// The local state that all peers share.
pub(super) struct Endpoint {
    pub(super) keyring: Keyring,
    pub(super) rng: SecretRng,
    /// Datagrams to transmit, with their destinations.
    pub(super) outputs: VecDeque<(SocketAddr, Vec<u8>)>,
}

/// A remote process, identified by its address.
pub(super) struct Peer {
    addr: SocketAddr,
    current: Option<Session>,
    /// The session that `current` replaced, kept only for receiving. Its datagrams may still be in
    /// flight, and after simultaneous handshakes the peer keeps sending in it.
    previous: Option<Session>,
    initiation: Option<Initiation>,
    last_attempt: Option<Attempt>,
    queued: VecDeque<Vec<u8>>,
    last_sent: Time,
    last_received: Time,
    /// When the first message after `last_received` was sent.
    unanswered_since: Option<Time>,
}

/// When an initiation was sent, and with which cluster key.
struct Attempt {
    at: Time,
    key: Key,
}

impl Peer {
    pub(super) fn new(now: Time, addr: SocketAddr) -> Peer {
        Peer {
            addr,
            current: None,
            previous: None,
            initiation: None,
            last_attempt: None,
            queued: VecDeque::new(),
            last_sent: now,
            last_received: now,
            unanswered_since: None,
        }
    }

    pub(super) fn has_session(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn last_used(&self) -> Time {
        self.last_sent.max(self.last_received)
    }

    /// Returns whether `datagram` is the initiation that awaits this peer's response.
    pub(super) fn has_initiated(&self, datagram: &[u8]) -> bool {
        self.initiation.as_ref().is_some_and(|initiation| initiation.datagram == datagram)
    }

    /// Sends or queues `message`, and starts a handshake if one is due.
    pub(super) fn send(&mut self, now: Time, message: Vec<u8>, endpoint: &mut Endpoint) {
        self.drop_revoked(&endpoint.keyring);
        self.unanswered_since.get_or_insert(now);
        self.transmit(now, message, endpoint);
        self.initiate_if_due(now, endpoint);
    }

    /// Decrypts `data`. Returns `None` unless it belongs to the current or the previous session.
    pub(super) fn receive(
        &mut self,
        now: Time,
        data: &Data,
        endpoint: &mut Endpoint,
    ) -> Option<Received> {
        self.drop_revoked(&endpoint.keyring);
        let mut sessions = self.current.iter_mut().chain(&mut self.previous);
        let received = sessions.find_map(|session| session.open(data))?;
        // A duplicate may be a replay, which does not show that the peer is alive.
        if !matches!(received, Received::Duplicate) {
            self.last_received = now;
            self.unanswered_since = None;
        }
        let is_keepalive_due = now.since(self.last_sent) >= KEEPALIVE_INTERVAL;
        if matches!(received, Received::Message(_)) && is_keepalive_due && self.has_session() {
            self.transmit(now, Vec::new(), endpoint);
        }
        Some(received)
    }

    /// Completes the handshake that `response` answers. Returns `false` if there is none.
    pub(super) fn handle_response(
        &mut self,
        now: Time,
        response: &Handshake,
        endpoint: &mut Endpoint,
    ) -> bool {
        self.drop_revoked(&endpoint.keyring);
        let initiation = self.initiation.take_if(|initiation| initiation.is_answered_by(response));
        let Some(session) = initiation.and_then(|initiation| initiation.complete(response)) else {
            return false;
        };
        // The responder adopts the session only when data arrives, so send at least a keepalive.
        if self.queued.is_empty() {
            self.queued.push_back(Vec::new());
        }
        self.establish(now, session, endpoint);
        true
    }

    /// Handles a reset: the peer's report that it could not decrypt the datagram with the AEAD tag
    /// `tag`. Returns whether that datagram was sent recently, and if so starts a handshake.
    ///
    /// An eavesdropper can forge a reset, so the session stays in use until it is replaced.
    pub(super) fn handle_reset(&mut self, now: Time, tag: &Tag, endpoint: &mut Endpoint) -> bool {
        let Some(session) = self.current.as_mut().filter(|session| session.has_sent(tag)) else {
            return false;
        };
        session.is_reset = true;
        self.initiate_if_due(now, endpoint);
        true
    }

    /// Makes `session` the current session, and sends the queued messages in it.
    pub(super) fn establish(&mut self, now: Time, session: Session, endpoint: &mut Endpoint) {
        self.previous = self.current.replace(session);
        self.last_received = now;
        self.unanswered_since = None;
        for message in std::mem::take(&mut self.queued) {
            self.transmit(now, message, endpoint);
        }
    }

    fn transmit(&mut self, now: Time, message: Vec<u8>, endpoint: &mut Endpoint) {
        self.last_sent = now;
        if let Some(session) = &mut self.current {
            return endpoint.outputs.push_back((self.addr, session.seal(&message)));
        }
        if self.queued.len() >= QUEUED_MAX {
            self.queued.pop_front();
        }
        self.queued.push_back(message);
    }

    /// Drops everything that was authenticated by a key that has left the keyring.
    fn drop_revoked(&mut self, keyring: &Keyring) {
        self.current.take_if(|session| !keyring.contains(&session.key));
        self.previous.take_if(|session| !keyring.contains(&session.key));
        self.initiation.take_if(|initiation| !keyring.contains(&initiation.key));
    }

    /// Returns the time between handshake attempts, or `None` if no new session is needed.
    /// `first_key` is the preferred cluster key, and a session with any other key needs replacing.
    fn initiation_interval(&self, now: Time, first_key: &Key) -> Option<Duration> {
        let Some(session) = self.current.as_ref().filter(|session| !session.is_reset) else {
            return Some(RETRY_INTERVAL);
        };
        let is_silent = self.unanswered_since.is_some_and(|at| now.since(at) >= SILENCE_TIMEOUT);
        (is_silent || session.key != *first_key).then_some(REKEY_INTERVAL)
    }

    fn initiate_if_due(&mut self, now: Time, endpoint: &mut Endpoint) {
        let key = &endpoint.keyring.keys()[0];
        let Some(interval) = self.initiation_interval(now, key) else {
            return;
        };
        // The interval also applies after a completed handshake. During a key rotation the two
        // sides prefer different keys, and would otherwise rekey constantly.
        if let Some(attempt) = &self.last_attempt
            && attempt.key == *key
            && now.since(attempt.at) < interval
        {
            return;
        }
        self.last_attempt = Some(Attempt { at: now, key: key.clone() });
        self.initiation.take_if(|initiation| initiation.key != *key);
        let initiation =
            self.initiation.get_or_insert_with(|| Initiation::new(key, &mut endpoint.rng));
        endpoint.outputs.push_back((self.addr, initiation.datagram.clone()));
    }
}
