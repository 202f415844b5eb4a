//! The binary encoding of messages and of stored values, which is bincode with a size limit.

use bincode::config::{Config, Configuration, Fixint, Limit, LittleEndian};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum size of a value for [`decode`], in bytes.
pub const VALUE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a value for [`decode_large`], in bytes.
const LARGE_BYTES_MAX: usize = 4 << 30;

/// The bytes do not encode a value of the expected type.
#[derive(Debug, thiserror::Error)]
#[error("malformed message: {reason}")]
pub struct DecodeError {
    /// What is wrong with the bytes.
    pub reason: String,
}

impl From<bincode::error::DecodeError> for DecodeError {
    fn from(error: bincode::error::DecodeError) -> DecodeError {
        DecodeError { reason: error.to_string() }
    }
}

fn codec() -> Configuration<LittleEndian, Fixint, Limit<VALUE_BYTES_MAX>> {
    bincode::config::standard().with_fixed_int_encoding().with_limit::<VALUE_BYTES_MAX>()
}

/// Encodes a message, or a value for the disk.
///
/// # Panics
/// If the value's `Serialize` implementation fails, which those of our types never do.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    encode_with(value, codec())
}

/// Returns the length of the result of [`encode`].
pub fn encoded_size(value: &impl Serialize) -> usize {
    size_with(value, codec())
}

/// Decodes the result of [`encode`].
///
/// # Errors
/// `bytes` is not exactly one value of at most [`VALUE_BYTES_MAX`] bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_with(bytes, codec())
}

/// Decodes a value that may be too large for [`decode`]. Only for trusted input: this node's own
/// disk, or a snapshot reassembled from the leader's messages.
///
/// # Errors
/// `bytes` is not exactly one value of at most 4 GiB.
pub fn decode_large<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    // A corrupt length prefix can allocate up to the limit, so use the smaller limit if possible.
    if bytes.len() <= VALUE_BYTES_MAX {
        decode(bytes)
    } else {
        decode_with(bytes, codec().with_limit::<LARGE_BYTES_MAX>())
    }
}

/// Decodes a value of at most `BYTES_MAX` from the start of `bytes`. Returns it with its size.
pub(crate) fn decode_start<T: DeserializeOwned, const BYTES_MAX: usize>(
    bytes: &[u8],
) -> Result<(T, usize), DecodeError> {
    Ok(bincode::serde::decode_from_slice(bytes, codec().with_limit::<BYTES_MAX>())?)
}

/// Encodes a value with variable-length integers, so that more fits into a datagram.
pub fn encode_compact(value: &impl Serialize) -> Vec<u8> {
    encode_with(value, bincode::config::standard())
}

/// Returns the length of the result of [`encode_compact`].
pub fn compact_size(value: &impl Serialize) -> usize {
    size_with(value, bincode::config::standard())
}

/// Decodes the result of [`encode_compact`].
///
/// # Errors
/// `bytes` is not exactly one value, or the value has more than `BYTES_MAX` with each integer at
/// its full width.
pub fn decode_compact<T: DeserializeOwned, const BYTES_MAX: usize>(
    bytes: &[u8],
) -> Result<T, DecodeError> {
    decode_with(bytes, bincode::config::standard().with_limit::<BYTES_MAX>())
}

fn encode_with(value: &impl Serialize, codec: impl Config) -> Vec<u8> {
    // Only a size limit could make our own types fail, and bincode applies it only when decoding.
    bincode::serde::encode_to_vec(value, codec).expect("our types are serializable")
}

fn size_with(value: &impl Serialize, codec: impl Config) -> usize {
    let mut size = bincode::enc::write::SizeWriter::default();
    bincode::serde::encode_into_writer(value, &mut size, codec).expect("counting cannot fail");
    size.bytes_written
}

/// Decodes a value, and rejects trailing bytes.
fn decode_with<T: DeserializeOwned>(bytes: &[u8], codec: impl Config) -> Result<T, DecodeError> {
    let (value, used) = bincode::serde::decode_from_slice(bytes, codec)?;
    match bytes.len() - used {
        0 => Ok(value),
        left => Err(DecodeError { reason: format!("{left} trailing bytes") }),
    }
}
