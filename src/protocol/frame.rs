//! Encodes messages, and reads and writes frames. The parent module describes the format.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::PathBuf;

use bincode::config::{Config, Configuration, Fixint, Limit, LittleEndian};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::membership::{DATAGRAM_PAYLOAD, Datagram};

/// The version of all messages. Raise it when the format changes.
pub const PROTOCOL_VERSION: u8 = 33;
/// Largest payload of a frame, in bytes. A longer one ends the connection.
pub const FRAME_MAX: usize = 16 << 20;
/// Largest value for [`decode_large`], in bytes.
const LARGE_MAX: usize = 4 << 30;
/// Largest number of file bytes in one frame.
pub const CHUNK_MAX: usize = 256 << 10;

const KIND_MESSAGE: u8 = 1;
const KIND_CHUNK: u8 = 2;
const HEADER_BYTES: usize = 5;

/// Why a frame or datagram could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    /// The bytes are no value of the expected type.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// The size and the limit.
    #[error("the message has {0} bytes, and at most {1} are allowed")]
    TooLarge(usize, usize),
    /// This process has tried the key file at this path.
    #[error(
        "the other side closed the connection: it has just stopped, has too many connections, or its cluster key differs from {}. If so, copy the key file from a machine where the cluster works", .0.display()
    )]
    KeyRefused(PathBuf),
    #[error("the other side does not have the cluster key")]
    Stranger,
    /// The addresses that the connection was meant for and where it arrived.
    #[error(
        "the connection was meant for {0} and arrived at {1}: neither addresses nor ports may be translated"
    )]
    Redirected(SocketAddr, SocketAddr),
    #[error("unexpected frame kind {0}")]
    Kind(u8),
    #[error(
        "the other side speaks protocol version {0}, and this side {PROTOCOL_VERSION}: run the same \
         release everywhere"
    )]
    Version(u8),
}

#[derive(Debug)]
pub enum Frame {
    /// An encoded message, for [`decode`].
    Message(Vec<u8>),
    /// Bytes of a file.
    Chunk(Vec<u8>),
}

fn codec() -> Configuration<LittleEndian, Fixint, Limit<FRAME_MAX>> {
    bincode::config::standard().with_fixed_int_encoding().with_limit::<FRAME_MAX>()
}

/// Encodes the payload of a message frame, or a value for the disk.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    // Our own types fail to serialise only because of a size limit, and the encoder has none.
    bincode::serde::encode_to_vec(value, codec()).expect("wire types are serialisable")
}

/// Fails if bytes are left over after the value.
fn decode_with<T: DeserializeOwned>(bytes: &[u8], codec: impl Config) -> Result<T, WireError> {
    let decoded = bincode::serde::decode_from_slice(bytes, codec);
    let (value, used) = decoded.map_err(|error| WireError::Malformed(error.to_string()))?;
    match bytes.len() - used {
        0 => Ok(value),
        left => Err(WireError::Malformed(format!("{left} bytes left over"))),
    }
}

/// Decodes the payload of a message frame.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    decode_with(bytes, codec())
}

/// Decodes a value that may be larger than a frame: from this node's own disk, or put together from
/// many messages of the leader.
pub fn decode_large<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    // A wrong length in the bytes can allocate as much as the limit.
    if bytes.len() <= FRAME_MAX {
        decode(bytes)
    } else {
        decode_with(bytes, codec().with_limit::<LARGE_MAX>())
    }
}

/// How many bytes a part of a datagram takes in it.
pub fn datagram_size(part: &impl Serialize) -> usize {
    let mut size = bincode::enc::write::SizeWriter::default();
    let compact = bincode::config::standard();
    bincode::serde::encode_into_writer(part, &mut size, compact).expect("it only counts");
    size.bytes_written
}

pub fn encode_datagram(datagram: &Datagram) -> Result<Vec<u8>, WireError> {
    let compact = bincode::config::standard();
    let bytes = bincode::serde::encode_to_vec(datagram, compact)
        .map_err(|error| WireError::Malformed(error.to_string()))?;
    if bytes.len() > DATAGRAM_PAYLOAD {
        Err(WireError::TooLarge(bytes.len(), DATAGRAM_PAYLOAD))
    } else {
        Ok(bytes)
    }
}

pub fn decode_datagram(bytes: &[u8]) -> Result<Datagram, WireError> {
    let compact = bincode::config::standard();
    decode_with(bytes, compact.with_limit::<DATAGRAM_PAYLOAD>())
}

fn write_frame(to: &mut impl Write, kind: u8, payload: &[u8]) -> Result<(), WireError> {
    if payload.len() > FRAME_MAX {
        return Err(WireError::TooLarge(payload.len(), FRAME_MAX));
    }
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    header[4] = kind;
    to.write_all(&header)?;
    Ok(to.write_all(payload)?)
}

/// Writes `message` as one frame. The caller flushes.
pub fn write_message<T: Serialize>(to: &mut impl Write, message: &T) -> Result<(), WireError> {
    write_frame(to, KIND_MESSAGE, &encode(message))
}

/// Writes `message` as one frame, and flushes.
pub fn send_message<T: Serialize>(to: &mut impl Write, message: &T) -> Result<(), WireError> {
    write_message(to, message)?;
    Ok(to.flush()?)
}

/// Writes bytes of a file, at most [`CHUNK_MAX`], as one frame. The caller flushes.
pub fn write_chunk(to: &mut impl Write, chunk: &[u8]) -> Result<(), WireError> {
    if chunk.len() > CHUNK_MAX {
        return Err(WireError::TooLarge(chunk.len(), CHUNK_MAX));
    }
    write_frame(to, KIND_CHUNK, chunk)
}

pub fn read_frame(from: &mut impl Read) -> Result<Frame, WireError> {
    read_frame_into(from, Vec::new())
}

/// Reads the next frame. `payload` is a buffer to use again.
pub fn read_frame_into(from: &mut impl Read, mut payload: Vec<u8>) -> Result<Frame, WireError> {
    let mut header = [0; HEADER_BYTES];
    from.read_exact(&mut header)?;
    let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
    let (limit, frame): (_, fn(Vec<u8>) -> Frame) = match header[4] {
        KIND_MESSAGE => (FRAME_MAX, Frame::Message),
        KIND_CHUNK => (CHUNK_MAX, Frame::Chunk),
        kind => return Err(WireError::Kind(kind)),
    };
    if length > limit {
        return Err(WireError::TooLarge(length, limit));
    }
    let mut got = 0;
    // The buffer grows with the bytes that arrive, because the length may be wrong or hostile.
    while got < length {
        let end = length.min(got + CHUNK_MAX);
        payload.resize(end, 0);
        from.read_exact(&mut payload[got..])?;
        got = end;
    }
    payload.truncate(length);
    Ok(frame(payload))
}

/// Reads the next frame, which must be a message of type `T`.
pub fn read_message<T: DeserializeOwned>(from: &mut impl Read) -> Result<T, WireError> {
    match read_frame(from)? {
        Frame::Message(bytes) => decode(&bytes),
        Frame::Chunk(_) => Err(WireError::Kind(KIND_CHUNK)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{FileName, NodeId};

    #[test]
    fn names_are_checked_when_they_arrive() {
        let name = |text: &str| encode(&text.to_string());
        assert!(decode::<NodeId>(&name("n1")).is_ok() && decode::<FileName>(&name("a b")).is_ok());
        for wrong in ["", "..", "a/b", "\u{1b}[2J"] {
            assert!(decode::<NodeId>(&name(wrong)).is_err(), "{wrong:?}");
        }
        assert!(decode::<FileName>(&name("\u{1b}[2J")).is_err());
    }
}
