//! The layout of a node's data directory, and the format of each file in it.
//!
//! ```text
//! DIR/lock            held (flock) by the process that uses the directory
//! DIR/format          version of this layout
//! DIR/identity.json   node name, storage id, incarnation, cluster id, known members, role
//! DIR/address         the address that the node last listened on
//! DIR/token           HTTP API token; readable only by the node's user and group
//! DIR/history         the event log that `dlc why` prints, one event per line
//! DIR/log             the Raft log (see the module `journal`)
//! DIR/blobs/XX/T-C    one blob: term T, counter C; the shard XX is the counter's low byte
//! DIR/model-cache/    the model files of which the node has no replica, named by digest
//! DIR/incoming/       blobs being written; emptied at startup
//! DIR/corrupt/        quarantined blobs, kept for inspection
//! DIR/unreadable/     blobs that failed with an I/O error; retried at the next start
//! ```
//!
//! Files are replaced atomically: write a temporary file, fsync, rename, fsync the directory. This
//! module detects and isolates corrupt files. Replacing a lost replica is up to SDFS.
//!
//! A failed fsync is never retried, because the kernel may have dropped the dirty pages. The data
//! is treated as lost (Rebello et al., "Can Applications Recover from fsync Failures?", USENIX ATC
//! 2020).
//!
//! The id of a blob consists of a Raft term and a counter.

mod blobs;
mod data_directory;
mod durable;
mod error;
mod journal;
mod migrations;

#[cfg(test)]
pub(crate) use self::blobs::FREE_BYTES_MIN;
pub use self::blobs::{BlobBatch, BlobStore, BlobWriter};
pub use self::data_directory::{DataDirectory, last_address};
pub(crate) use self::data_directory::{Users, replace_identity};
pub use self::error::{DiskError, IdentityError, LogDamage};
pub use self::journal::Journal;

#[cfg(test)]
mod layout_test;
#[cfg(test)]
pub(crate) mod tests;
