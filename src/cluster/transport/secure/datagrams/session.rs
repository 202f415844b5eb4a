//! An established session, which encrypts and decrypts datagrams. Each sender numbers its datagrams
//! with a counter, which is the AEAD nonce.

use std::collections::VecDeque;

use dlc_messages::membership::OVERHEAD_BYTES;
use snow::{HandshakeState, StatelessTransportState};

use super::replay::ReplayWindow;
use super::wire::{DATA_HEADER_BYTES, Data, Tag};
use crate::secure::keyring::Key;

/// Number of recently sent datagrams whose AEAD tags are remembered. A peer that has lost the
/// session must quote one of these tags to trigger a new handshake.
const RECENT_TAGS_MAX: usize = 32;

/// The content of an authentic data datagram.
pub(super) enum Received {
    Message(Vec<u8>),
    Keepalive,
    /// The datagram has arrived before, or is older than the anti-replay window.
    Duplicate,
}

/// The keys and counters that result from one handshake.
pub(super) struct Session {
    /// The cluster key that authenticated the handshake.
    pub(super) key: Key,
    /// Whether the peer has reported that it lost this session.
    pub(super) is_reset: bool,
    noise: StatelessTransportState,
    next_counter: u64,
    window: ReplayWindow,
    recent_tags: VecDeque<Tag>,
}

impl Session {
    /// Creates a session from a finished handshake.
    pub(super) fn new(noise: HandshakeState, key: Key) -> Session {
        Session {
            key,
            is_reset: false,
            noise: noise.into_stateless_transport_mode().expect("the handshake is complete"),
            next_counter: 0,
            window: ReplayWindow::default(),
            recent_tags: VecDeque::new(),
        }
    }

    /// Encrypts `message` as a data datagram.
    pub(super) fn seal(&mut self, message: &[u8]) -> Vec<u8> {
        let counter = self.next_counter;
        self.next_counter += 1;
        let mut datagram = vec![0; message.len() + OVERHEAD_BYTES];
        let (header, ciphertext) = datagram.split_at_mut(DATA_HEADER_BYTES);
        header.copy_from_slice(&Data::header(counter));
        self.noise
            .write_message(counter, message, ciphertext)
            .expect("the message is not too long");
        if self.recent_tags.len() == RECENT_TAGS_MAX {
            self.recent_tags.pop_front();
        }
        self.recent_tags.extend(datagram.last_chunk().copied());
        datagram
    }

    /// Decrypts `data` and records its arrival. Returns `None` if it is not from this session.
    pub(super) fn open(&mut self, data: &Data) -> Option<Received> {
        let counter = self.window.expand(data.truncated_counter)?;
        let message = self.decrypt(counter, data)?;
        Some(if !self.window.accept(counter) {
            Received::Duplicate
        } else if message.is_empty() {
            Received::Keepalive
        } else {
            Received::Message(message)
        })
    }

    /// Returns whether `data` is from this session, without recording its arrival.
    pub(super) fn can_open(&self, data: &Data) -> bool {
        let counter = self.window.expand(data.truncated_counter);
        counter.is_some_and(|counter| self.decrypt(counter, data).is_some())
    }

    /// Returns whether one of the last datagrams that this session encrypted had the AEAD tag
    /// `tag`.
    pub(super) fn has_sent(&self, tag: &Tag) -> bool {
        self.recent_tags.contains(tag)
    }

    fn decrypt(&self, counter: u64, data: &Data) -> Option<Vec<u8>> {
        let mut message = vec![0; data.ciphertext.len()];
        let length = self.noise.read_message(counter, data.ciphertext, &mut message).ok()?;
        message.truncate(length);
        Some(message)
    }
}
