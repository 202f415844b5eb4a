//! The messages of the cluster, the commands of its log, and their wire format.
//!
//! | module | contents |
//! |---|---|
//! | [`client`] | client requests and their replies |
//! | [`membership`] | SWIM datagrams over UDP; join and sync requests over TCP |
//! | [`peer`] | connection preamble, messages between members, blob transfers |
//! | [`log`] | the commands in the replicated log |
//! | [`raft`] | Raft messages and log entries |
//! | [`sdfs`] | catalog commands and replication messages |
//! | [`datasets`] | uploaded datasets |
//! | [`model`] | published models and their files |
//! | [`scheduler`] | job commands, splits, leases, tasks and worker reports |
//! | [`results`] | how the rows of a job are stored in SDFS |
//! | [`metrics`] | counters, rates and the times of tasks |
//! | [`timeouts`] | the times on which several crates depend |
//!
//! Messages are encoded with [`dlc_types::encode`]. Sockets and encryption are in the crate
//! `dlc-transport`.
//!
//! **TCP.** The connecting side first sends a [`peer::Hello`] with the protocol version and the
//! purpose of the connection. Every frame is `length: u32 LE, kind: u8, payload`, where `length`
//! counts only the payload.
//!
//! **UDP.** A datagram holds one message and is at most [`DATAGRAM_MAX`] bytes after encryption.

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod client;
pub mod datasets;
mod frame;
pub mod log;
pub mod membership;
pub mod metrics;
pub mod migrations;
pub mod model;
pub mod peer;
pub mod raft;
pub mod results;
pub mod scheduler;
pub mod sdfs;
pub mod timeouts;

pub use self::frame::{
    CHUNK_MAX, FRAME_MAX, Frame, PROTOCOL_VERSION, WireError, datagram_size, decode_datagram,
    encode_datagram, frame_size, read_frame, read_frame_into, read_message, send_message,
    write_chunk, write_message,
};
pub use self::membership::DATAGRAM_MAX;
pub use self::metrics::counter::Counter;
