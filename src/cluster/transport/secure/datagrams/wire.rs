//! The datagram formats. Sizes are in bytes.
//!
//! | kind (1) | rest | total |
//! |---|---|---|
//! | data | low bits of the counter (2), ciphertext, AEAD tag (16) | message + 19 |
//! | initiation, response | protocol version (1), Noise message (48), MAC (16) | 66 |
//! | reset | the AEAD tag of the data that could not be decrypted (16) | 17 |
//!
//! The MAC is keyed with the cluster key, like WireGuard's `mac1`. It rejects a forgery at the cost
//! of one hash, whereas Noise verifies a response only after the key exchange. All protocol
//! versions must agree on an initiation's first two bytes and its MAC, to detect a mismatch.
//!
//! A *reset* is a peer's reply to data that it cannot decrypt, as after a restart.

use dlc_messages::PROTOCOL_VERSION;
use dlc_messages::membership::OVERHEAD_BYTES;

use crate::secure::keyring::Key;
use crate::secure::noise::TAG_BYTES;

pub(super) const DATA: u8 = 0;
pub(super) const INITIATION: u8 = 1;
pub(super) const RESPONSE: u8 = 2;
pub(super) const RESET: u8 = 3;

pub(super) const DATA_HEADER_BYTES: usize = 3;
const _: () = assert!(OVERHEAD_BYTES == DATA_HEADER_BYTES + TAG_BYTES);

/// An AEAD tag or a MAC.
pub(super) type Tag = [u8; TAG_BYTES];

/// A data datagram that is not yet authenticated.
pub(super) struct Data<'a> {
    /// The low 16 bits of the sender's datagram counter.
    pub(super) truncated_counter: u16,
    /// The encrypted message, including the AEAD tag at its end.
    pub(super) ciphertext: &'a [u8],
    pub(super) tag: Tag,
}

impl Data<'_> {
    pub(super) fn parse(datagram: &[u8]) -> Option<Data<'_>> {
        let (&[_, low, high], ciphertext) = datagram.split_first_chunk()?;
        let truncated_counter = u16::from_le_bytes([low, high]);
        Some(Data { truncated_counter, ciphertext, tag: *ciphertext.last_chunk()? })
    }

    pub(super) fn header(counter: u64) -> [u8; DATA_HEADER_BYTES] {
        let [low, high, ..] = counter.to_le_bytes();
        [DATA, low, high]
    }
}

/// One of the two datagrams of a handshake that is not yet authenticated.
pub(super) struct Handshake<'a> {
    pub(super) version: u8,
    pub(super) noise_message: &'a [u8],
    /// Everything before the MAC.
    body: &'a [u8],
    mac: &'a Tag,
}

impl Handshake<'_> {
    pub(super) fn parse(datagram: &[u8]) -> Option<Handshake<'_>> {
        let (body, mac) = datagram.split_last_chunk()?;
        let (&[_, version], noise_message) = body.split_first_chunk()?;
        Some(Handshake { version, noise_message, body, mac })
    }

    /// Encodes a datagram of `kind`. `in_reply_to` is the initiation that a response answers, and
    /// is empty for an initiation.
    pub(super) fn encode(kind: u8, noise_message: &[u8], key: &Key, in_reply_to: &[u8]) -> Vec<u8> {
        let mut datagram = [&[kind, PROTOCOL_VERSION], noise_message].concat();
        let hash = keyed_hash(key, &datagram, in_reply_to);
        datagram.extend_from_slice(&hash.as_bytes()[..TAG_BYTES]);
        datagram
    }

    /// Verifies the MAC, given the same arguments as [`Handshake::encode`].
    pub(super) fn is_authentic(&self, key: &Key, in_reply_to: &[u8]) -> bool {
        let expected = keyed_hash(key, self.body, in_reply_to);
        // `blake3` compares in constant time, but only whole hashes. So the received MAC is padded
        // with the rest of the expected hash.
        let mut received = *expected.as_bytes();
        received[..TAG_BYTES].copy_from_slice(self.mac);
        expected == received
    }
}

pub(super) fn keyed_hash(key: &Key, body: &[u8], in_reply_to: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_derive_key("dlc 2026-12 datagram handshake MAC");
    hasher.update(key.bytes()).update(body).update(in_reply_to).finalize()
}

pub(super) fn encode_reset(tag: &Tag) -> Vec<u8> {
    [&[RESET][..], tag].concat()
}

pub(super) fn parse_reset(datagram: &[u8]) -> Option<Tag> {
    datagram.get(1..)?.try_into().ok()
}
