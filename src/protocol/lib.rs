//! Everything that crosses the network: the messages, and how they become bytes.
//!
//! | module | messages |
//! |---|---|
//! | [`datagram`] | membership: datagrams over UDP, requests over TCP |
//! | [`client`] | the commands of clients and their replies |
//! | [`peer`] | between members; the commands in the log; the first frame of each connection; file bytes |
//! | [`consensus`] | the part of `peer` for the replicated log |
//! | [`store`] | the part of `peer` for files |
//! | [`schedule`] | the part of `peer` for jobs |
//!
//! [`pull`], [`push`] and [`dial()`] are no messages: they read files from nodes, write them there, and open connections. [`secure`]
//! encrypts everything with the cluster key.
//!
//! **TCP.** The side that connects sends a [`peer::Hello`] first, with the protocol version and the
//! purpose of the connection. Every frame is `length: u32 LE, kind: u8, payload`. `length` counts
//! only the payload.
//!
//! **UDP.** A datagram has one message, and at most [`DATAGRAM_MAX`] bytes with its encryption.

mod bytes;
pub mod client;
pub mod failpoints;
mod frame;
pub mod membership;
pub mod patterns;
pub mod peer;
pub mod raft;
pub mod scheduler;
pub mod sdfs;
pub mod types;

pub use self::frame::{
    CHUNK_MAX, FRAME_MAX, Frame, PROTOCOL_VERSION, WireError, datagram_size, decode,
    decode_datagram, decode_large, encode, encode_datagram, read_frame, read_frame_into,
    read_message, send_message, write_chunk, write_message,
};
pub use self::membership::DATAGRAM_MAX;
