//! Writes the rows of a job as parts into a destination, and finds the rows of earlier runs.
//!
//! See [`dlc_protocol::parts`] for the part of the cluster. A destination holds everything that a
//! later run needs:
//!
//! | file | content | module |
//! |---|---|---|
//! | `part-EPOCH-NUMBER-TAG.parquet` | rows, after an index with their identities | [`part`] |
//! | `_lease-EPOCH.json` | who writes, or has written last | `lease` |
//! | `_manifest.json` | the model, the options and the counts; written last | `manifest` |
//!
//! # Exactly one row per input (guarantee P20)
//!
//! A run only appends parts, so a failure leaves too many rows and never too few. Which rows are
//! replaced follows from the parts alone (`table`), and the run removes them before it writes the
//! manifest (`closing`). No writer can add anything after its successor has started (`lease`).
//!
//! # Driving a writer
//!
//! This crate has no clock and no thread, and reaches the outside through an [`Environment`]. Each
//! [`Writer::step`] changes at most one file, so the simulator can stop a writer between any two.

// No files, sockets, clocks or threads: see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod admission;
mod closing;
mod contents;
mod earlier;
mod environment;
mod error;
mod lease;
mod manifest;
mod orders;
pub mod part;
mod session;
mod settings;
mod table;
mod writer;

pub use self::contents::list_parts;
pub use self::earlier::EarlierRows;
pub use self::environment::{
    Cause, Environment, Listing, Storage, StorageError, StoredFile, TableLayout,
};
pub use self::orders::{Goal, RunCounts, WriterOrders};
pub use self::writer::{Writer, WriterReport};
