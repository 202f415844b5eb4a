//! The values that several groups of crates share, and their encodings.
//!
//! The root has ids, names, digests, time and members.
//!
//! | module | contents |
//! |---|---|
//! | [`job`] | the specification of a job |
//! | [`source`] | addresses, selections, listings and kept columns |
//! | [`model`] | the identity, the origin and the outputs of a model |
//! | [`input_result`] | what a worker reports for one input |
//! | [`row`], [`outcome`] | what is stored for one input |
//! | [`parts`], [`part_format`] | the parts of a table, and what its writer reports |
//! | [`failure`] | why a model does not load, and who is to blame for a failed batch |
//! | [`calls`], [`downloads`] | the states of requests to an endpoint, and of the downloads of URLs |
//! | [`metrics`] | accuracy, and the times of a job's stages |
//! | [`encoding`] | bincode, stored values, and the bounded reader of untrusted JSON |
//! | [`text`] | helpers for options and for error messages |
//! | [`failpoints`] | injected bugs that validate the simulator's invariant checkers |
//!
//! A change here rebuilds nearly everything. A type that only the cluster and its clients need
//! belongs in `dlc-messages`. Most of these types are also parts of messages, so a change to their
//! fields needs a new `PROTOCOL_VERSION` there.

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod calls;
pub mod downloads;
pub mod encoding;
pub mod failpoints;
pub mod failure;
mod file;
mod ids;
pub mod input_result;
mod input_set;
pub mod job;
mod member;
pub mod metrics;
pub mod migrations;
pub mod model;
mod model_names;
mod name_error;
pub mod outcome;
pub mod part_format;
pub mod parts;
mod replicas;
mod rng;
pub mod row;
pub mod source;
pub mod text;
mod time;

pub use self::encoding::binary::{DecodeError, decode, decode_large, encode};
pub use self::file::{
    Blob, BlobId, Digest, FileName, FileRole, REPLICAS, Version, deserialize_file_size,
};
pub use self::ids::{
    ClusterId, Incarnation, Index, JobId, NodeId, RequestId, ServerId, StorageId, Term,
};
pub use self::input_set::InputSet;
pub use self::member::{
    DiskState, Health, Identity, Member, MemberState, SLOW_LINK_WARNING, SUCCESSORS, View,
    ring_position,
};
pub use self::model_names::{ModelFile, ModelName};
pub use self::name_error::NameError;
pub use self::replicas::{LocatedBlob, UploadedFile};
pub use self::rng::Rng;
pub use self::time::{SlidingWindowRate, Time, WallTime, is_shorter};
