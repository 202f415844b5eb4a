//! The Noise parameters that TCP connections and UDP sessions share.

pub(super) const PATTERN: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";
/// Length of each of the two handshake messages: an ephemeral key and a tag.
pub const HANDSHAKE_BYTES: usize = 32 + TAG_BYTES;
/// Length of an AEAD tag.
pub(super) const TAG_BYTES: usize = 16;
