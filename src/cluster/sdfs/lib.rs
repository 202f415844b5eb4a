//! State machines of SDFS, the replicated and versioned file system.
//!
//! A file has numbered versions. Each version is an immutable blob, with replicas on several
//! servers. The catalog is the source of truth for replica locations; the consistent-hashing ring
//! only selects targets for new replicas.
//!
//! - [`Catalog`] runs on every member. It is the replicated state machine that records files,
//!   versions and replicas.
//! - [`Datasets`] runs on every member too. It records named lists of specific file versions.
//! - [`LocalReplicas`] runs on every member. It tracks the replicas on the local disk.
//! - [`PendingUploads`] runs on the leader. It assigns blob ids and targets to new uploads.
//! - [`Planner`] runs on the leader. It replicates new files and repairs under-replicated files, on
//!   targets selected by [`Ring`].
//! - [`Upload`] is the client side of a put.
//!
//! The leader's state is volatile and starts empty in each term. The planner rebuilds its state
//! from the catalog, the membership view and the nodes' reports, and clients restart unfinished
//! uploads.
//!
//! This crate does no I/O. `dlc_node` connects it to Raft and to the failure detector, and the
//! daemon and the clients move the bytes.
//!
//! # Why replication is coordinated centrally
//!
//! Every node has the catalog and the membership view, so each could create and delete its own
//! replicas. That would be unsafe for two reasons:
//!
//! - A node's report that it has stored a replica is known to be fresh only if it answers a pending
//!   command to pull that replica. A delayed report could otherwise list a replica that no longer
//!   exists, and a good replica would then be deleted as surplus.
//! - A node that was offline when its replica was removed from the catalog cannot know whether that
//!   replica has since become the last one.
//!
//! The coordinator therefore tells each node which blobs to pull from other nodes, and a node
//! requests its permission immediately before it deletes an orphan.

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod catalog;
pub mod datasets;
pub mod local_replicas;
pub mod pending_uploads;
pub(crate) mod placement;
pub mod planner;
pub mod repair_progress;
mod transfers;
pub mod upload;

pub use self::catalog::{Catalog, VersionRecord};
pub use self::datasets::Datasets;
pub use self::local_replicas::{FetchReport, LocalReplicas};
pub use self::pending_uploads::PendingUploads;
pub use self::placement::{Candidates, Preference, Ring};
pub use self::planner::Planner;
pub use self::upload::{Upload, UploadOutput};

#[cfg(test)]
pub(crate) mod tests;
