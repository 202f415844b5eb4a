//! Length-prefixed frames, and datagrams. The crate root describes the format.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::PathBuf;

use dlc_types::encoding::binary::{
    DecodeError, VALUE_BYTES_MAX, compact_size, decode_compact, encode_compact, encoded_size,
};
use dlc_types::outcome::RESULT_BYTES_MAX;
use dlc_types::source::listing::PAGE_BYTES_MAX;
use dlc_types::{decode, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::membership::{DATAGRAM_PAYLOAD_MAX, Datagram};

/// The version of the wire protocol. Increment it whenever a message format changes.
pub const PROTOCOL_VERSION: u8 = 75;
/// Maximum payload of a frame, in bytes. A larger frame closes the connection.
pub const FRAME_MAX: usize = VALUE_BYTES_MAX;
/// Maximum payload of a chunk frame, in bytes.
pub const CHUNK_MAX: usize = 256 << 10;
// A page of inputs and a batch of rows each travel in one frame, beside their descriptions.
const _: () = assert!(2 * PAGE_BYTES_MAX <= FRAME_MAX && 2 * RESULT_BYTES_MAX <= FRAME_MAX);

const KIND_MESSAGE: u8 = 1;
const KIND_CHUNK: u8 = 2;
const HEADER_BYTES: usize = 5;

/// Why a frame or datagram could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The underlying connection failed.
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    /// The bytes do not encode a value of the expected type.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// A payload exceeds its limit. Carries the size and the limit, in bytes.
    #[error("the message is {0} bytes long, but the limit is {1}")]
    TooLarge(usize, usize),
    /// The peer closed the connection during the handshake. Carries the path of the local key file.
    #[error(
        "the peer closed the connection: it has just stopped, has too many connections, or its \
         cluster key differs from {}. If so, copy the key file from a working machine of the \
         cluster",
        .0.display()
    )]
    KeyRefused(PathBuf),
    /// The peer failed to authenticate.
    #[error("the peer does not have the cluster key")]
    Unauthenticated,
    /// The connection was redirected. Carries the dialed address and the address where it arrived.
    #[error(
        "the connection was meant for {0} but arrived at {1}: address and port translation (NAT) \
         is not supported"
    )]
    Redirected(SocketAddr, SocketAddr),
    /// The frame's kind is unknown, or not allowed here.
    #[error("unexpected frame kind {0}")]
    UnexpectedKind(u8),
    /// The peer uses this other protocol version.
    #[error(
        "the peer speaks protocol version {0}, but this process speaks {PROTOCOL_VERSION}: run \
         the same release everywhere"
    )]
    VersionMismatch(u8),
}

impl From<DecodeError> for WireError {
    fn from(error: DecodeError) -> WireError {
        WireError::Malformed(error.reason)
    }
}

/// The payload of a TCP frame.
#[derive(Debug)]
pub enum Frame {
    /// An encoded message, for [`decode`].
    Message(Vec<u8>),
    /// Raw blob data.
    Chunk(Vec<u8>),
}

/// Returns the number of bytes that [`write_message`] writes for `message`.
pub fn frame_size(message: &impl Serialize) -> usize {
    HEADER_BYTES + encoded_size(message)
}

/// Returns the number of bytes that `part` occupies in a datagram.
pub fn datagram_size(part: &impl Serialize) -> usize {
    compact_size(part)
}

/// Encodes a datagram, with variable-length integers.
///
/// # Errors
/// [`WireError::TooLarge`] if it exceeds [`DATAGRAM_PAYLOAD_MAX`] bytes.
pub fn encode_datagram(datagram: &Datagram) -> Result<Vec<u8>, WireError> {
    let bytes = encode_compact(datagram);
    if bytes.len() > DATAGRAM_PAYLOAD_MAX {
        Err(WireError::TooLarge(bytes.len(), DATAGRAM_PAYLOAD_MAX))
    } else {
        Ok(bytes)
    }
}

/// Decodes a decrypted datagram.
///
/// # Errors
/// [`WireError::Malformed`] unless `bytes` is exactly one datagram.
pub fn decode_datagram(bytes: &[u8]) -> Result<Datagram, WireError> {
    // The limit counts each integer at its full width, even if it was encoded in one byte.
    const DECODED_BYTES_MAX: usize = size_of::<u128>() * DATAGRAM_PAYLOAD_MAX;
    Ok(decode_compact::<Datagram, DECODED_BYTES_MAX>(bytes)?)
}

fn write_frame(writer: &mut impl Write, kind: u8, payload: &[u8]) -> Result<(), WireError> {
    if payload.len() > FRAME_MAX {
        return Err(WireError::TooLarge(payload.len(), FRAME_MAX));
    }
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    header[4] = kind;
    writer.write_all(&header)?;
    Ok(writer.write_all(payload)?)
}

/// Writes `message` as one frame, without flushing.
///
/// # Errors
/// The write fails, or the encoded message exceeds [`FRAME_MAX`] bytes.
pub fn write_message<T: Serialize>(writer: &mut impl Write, message: &T) -> Result<(), WireError> {
    write_frame(writer, KIND_MESSAGE, &encode(message))
}

/// Writes `message` as one frame, and flushes.
///
/// # Errors
/// As for [`write_message`].
pub fn send_message<T: Serialize>(writer: &mut impl Write, message: &T) -> Result<(), WireError> {
    write_message(writer, message)?;
    Ok(writer.flush()?)
}

/// Writes blob data as one frame, without flushing.
///
/// # Errors
/// The write fails, or `chunk` exceeds [`CHUNK_MAX`] bytes.
pub fn write_chunk(writer: &mut impl Write, chunk: &[u8]) -> Result<(), WireError> {
    if chunk.len() > CHUNK_MAX {
        return Err(WireError::TooLarge(chunk.len(), CHUNK_MAX));
    }
    write_frame(writer, KIND_CHUNK, chunk)
}

/// Reads the next frame.
///
/// # Errors
/// The read fails, or the header has an unknown kind or a length above the limit.
pub fn read_frame(reader: &mut impl Read) -> Result<Frame, WireError> {
    read_frame_into(reader, Vec::new())
}

/// Reads the next frame, reusing `payload` as its buffer.
///
/// # Errors
/// As for [`read_frame`].
pub fn read_frame_into(reader: &mut impl Read, mut payload: Vec<u8>) -> Result<Frame, WireError> {
    let mut header = [0; HEADER_BYTES];
    reader.read_exact(&mut header)?;
    let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
    let (limit, frame): (_, fn(Vec<u8>) -> Frame) = match header[4] {
        KIND_MESSAGE => (FRAME_MAX, Frame::Message),
        KIND_CHUNK => (CHUNK_MAX, Frame::Chunk),
        kind => return Err(WireError::UnexpectedKind(kind)),
    };
    if length > limit {
        return Err(WireError::TooLarge(length, limit));
    }
    let mut received = 0;
    // Grow the buffer as bytes arrive, because the length may be corrupt or malicious.
    while received < length {
        let end = length.min(received + CHUNK_MAX);
        payload.resize(end, 0);
        reader.read_exact(&mut payload[received..])?;
        received = end;
    }
    payload.truncate(length);
    Ok(frame(payload))
}

/// Reads the next frame, which must be a message of type `T`.
///
/// # Errors
/// As for [`read_frame`] and [`decode`]; also if the frame is a chunk.
pub fn read_message<T: DeserializeOwned>(reader: &mut impl Read) -> Result<T, WireError> {
    match read_frame(reader)? {
        Frame::Message(bytes) => Ok(decode(&bytes)?),
        Frame::Chunk(_) => Err(WireError::UnexpectedKind(KIND_CHUNK)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlc_types::NodeId;

    #[test]
    fn frame_size_is_what_is_written() {
        let message = (7u64, "text", vec![1u32, 2]);
        let mut written = Vec::new();
        write_message(&mut written, &message).expect("in memory");
        assert_eq!(frame_size(&message), written.len());
    }

    #[test]
    fn names_are_validated_when_decoded() {
        let name = |text: &str| encode(&text.to_string());
        assert!(decode::<NodeId>(&name("n1")).is_ok());
        for invalid in ["", "..", "a/b", "\u{1b}[2J"] {
            assert!(decode::<NodeId>(&name(invalid)).is_err(), "{invalid:?}");
        }
    }
}
