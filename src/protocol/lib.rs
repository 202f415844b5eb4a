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
//! | [`datasets`] | uploaded datasets |
//! | [`model`] | published models and their files |
//! | [`job`] | the specification of a job |
//! | [`outcome`] | the encoded result row or the error of one input |
//! | [`failure`] | whose fault a failed batch is, and the backoff of a runner's restarts |
//! | [`precision`] | the precision of a job, and the arithmetic of each node |
//! | [`scheduler`] | job commands, task assignments and worker reports |
//! | [`splits`] | the units in which the log records the inputs of a job, and how shards are read |
//! | [`leases`] | which node owns which inputs |
//! | [`input_set`] | sets of inputs, as ranges of their indexes |
//! | [`task`] | a task as a node runs it |
//! | [`publication`] | the commands that keep a model's files while it is being published |
//! | [`address`] | the paths, S3 addresses and URLs of roots, shares and destinations |
//! | [`listing`] | inputs that nodes read in place, from a shared directory |
//! | [`kept`] | kept columns, and how their types are unified |
//! | [`downloads`] | the URLs of a list, which nodes download ahead of their tasks |
//! | [`results`] | how the rows of a job are stored in SDFS |
//! | [`parts`] | jobs whose rows the cluster writes as parts into a destination |
//! | [`rate_chart`] | the recent rates and failures that the dashboard draws |
//! | [`stored`] | the versioned encodings of values in the log and in SDFS |
//! | [`json`] | the bounded reader of untrusted JSON |
//! | [`patterns`] | dataset patterns and natural sort order |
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

pub mod accuracy;
pub mod address;
mod bytes;
pub mod client;
mod counter;
pub mod datasets;
pub mod downloads;
pub mod failpoints;
pub mod failure;
mod format;
mod frame;
pub mod held;
pub mod input_set;
pub mod job;
pub mod json;
pub mod kept;
pub mod leases;
pub mod listing;
pub mod log;
pub mod membership;
pub mod model;
pub mod omissions;
pub mod outcome;
pub mod parts;
pub mod patterns;
pub mod peer;
pub mod precision;
pub mod publication;
pub mod raft;
pub mod rate_chart;
mod redaction;
pub mod results;
pub mod scheduler;
pub mod scheme;
pub mod sdfs;
pub mod selection;
pub mod splits;
pub mod stages;
pub mod stored;
pub mod task;
pub mod task_times;
pub mod text;
pub mod types;

pub use self::counter::Counter;
pub use self::frame::{
    CHUNK_MAX, FRAME_MAX, Frame, PROTOCOL_VERSION, WireError, datagram_size, decode,
    decode_datagram, decode_large, encode, encode_datagram, frame_size, read_frame,
    read_frame_into, read_message, send_message, write_chunk, write_message,
};
pub use self::membership::DATAGRAM_MAX;
