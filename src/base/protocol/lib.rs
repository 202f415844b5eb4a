//! The types that all crates share, the messages of the cluster, and their wire format.
//!
//! | module | contents |
//! |---|---|
//! | [`types`] | ids, names, time, members and views |
//! | [`client`] | client requests and their replies |
//! | [`membership`] | SWIM datagrams over UDP; join and sync requests over TCP |
//! | [`peer`] | connection preamble, messages between members, blob transfers |
//! | [`log`] | the commands in the replicated log |
//! | [`raft`] | Raft messages and log entries |
//! | [`sdfs`] | catalog commands and replication messages |
//! | [`model`] | published models and their files |
//! | [`job`] | the specification of a job |
//! | [`outcome`] | the encoded result row or the error of one input |
//! | [`scheduler`] | job commands, splits, leases, tasks and worker reports |
//! | [`results`] | how the rows of a job are stored in SDFS |
//! | [`parts`] | jobs whose rows the cluster writes as parts into a destination |
//! | [`source`] | addresses, datasets, selections, listings and kept columns |
//! | [`metrics`] | counters, rates, times and accuracy |
//! | [`encoding`] | frames, stored values, and the bounded reader of untrusted JSON |
//! | [`text`] | helpers for options and for error messages |
//! | [`failpoints`] | injected bugs that validate the simulator's invariant checkers |
//!
//! Messages are encoded with bincode. Sockets and encryption are in the crate `dlc-transport`.
//!
//! **TCP.** The connecting side first sends a [`peer::Hello`] with the protocol version and the
//! purpose of the connection. Every frame is `length: u32 LE, kind: u8, payload`, where `length`
//! counts only the payload.
//!
//! **UDP.** A datagram holds one message and is at most [`DATAGRAM_MAX`] bytes after encryption.

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod client;
pub mod encoding;
pub mod failpoints;
pub mod job;
pub mod log;
pub mod membership;
pub mod metrics;
pub mod model;
pub mod outcome;
pub mod parts;
pub mod peer;
pub mod raft;
pub mod results;
pub mod scheduler;
pub mod sdfs;
pub mod source;
pub mod text;
pub mod types;

pub use self::encoding::frame::{
    CHUNK_MAX, FRAME_MAX, Frame, PROTOCOL_VERSION, WireError, datagram_size, decode,
    decode_datagram, decode_large, encode, encode_datagram, frame_size, read_frame,
    read_frame_into, read_message, send_message, write_chunk, write_message,
};
pub use self::membership::DATAGRAM_MAX;
pub use self::metrics::counter::Counter;
