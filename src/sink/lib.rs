//! Writes the rows of a job as parts into a destination, and finds the rows that earlier runs have
//! left there.
//!
//! [`dlc_protocol::parts`] describes the roles of the workers, the coordinator and the writer. A
//! destination holds everything that a later run needs:
//!
//! | file | content | module |
//! |---|---|---|
//! | `part-EPOCH-NUMBER-TAG.parquet` | rows, after an index of each row's input | [`part`] |
//! | `part-EPOCH-NUMBER-TAG_EPOCH_COUNT.parquet` | a part that was rewritten, because a file never changes | `destination` |
//! | `_staged-EPOCH-….tmp` | a worker's part, or the next content of another file | `staging`, `table_lease` |
//! | `_lease-EPOCH.json` | who writes, or has written last | `table_lease` |
//! | `_notes-EPOCH-NUMBER.tmp` | the inputs of a running job that keep an earlier result | `deferred` |
//! | `_removed/part-….parquet` | the results of vanished inputs, or with `--append` the replaced results | `pruning` |
//! | `_damaged/part-….parquet` | a damaged part whose rows were computed again | `damage` |
//! | `_manifest.json` | the model, the options and the counts; written last | `manifest` |
//! | `.dlc-marker-RUN-ID` | nothing; it exists only while a writer is being chosen | `inspection` |
//!
//! `EPOCH` is the epoch of a table lease, and `TAG` is a hash of the settings of the table's first
//! run.
//!
//! # One table (guarantee P20 in `bin/docs/reference/guarantees.md`)
//!
//! A completed run leaves the table that a first run would write, with two exceptions. A failure to
//! read never replaces a result, and a table loses more than a tenth of its results only if the
//! user allows it (`shrinking`). A newer row replaces an older row with the same serial. Deferred
//! rows wait outside the table until the run completes.
//!
//! 1. `admission` compares the `settings`, and acquires the `table_lease`. No earlier writer can add
//!    anything after that.
//! 2. `opening` reads the indexes, and looks for `damage`. Each listed input then claims the serial
//!    of its `earlier` row, and the job's log keeps these claims.
//! 3. The workers encode the new parts (`staging`), and the writer renames them (`adoption`). The
//!    writer only adds parts and `deferred` rows, so a failure leaves too many rows, never too few.
//! 4. `closing` removes the replaced rows (`pruning`). If the job has completed, it also applies
//!    the deferred rows, decides which `unclaimed` rows stay (`reconciling`), and joins small parts
//!    (`merging`).
//!
//! # Driving a writer
//!
//! This crate has no clock and no thread, and reaches the outside through an [`Environment`]. Each
//! [`Writer::step`] changes at most one batch of independent files (`batches`), so the simulator
//! can stop a writer between any two. A step that fails transiently is repeated with a smaller
//! batch (`pacing`). The files in `scripts/` show every step of some typical runs.

// No files, sockets, clocks or threads: see .clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod environment;
mod error;
mod inspection;
mod maintenance;
mod orders;
pub mod part;
mod settings;
mod staging;
mod storage;
mod table;
mod writer;

pub use self::environment::{
    Cause, Encoder, Environment, Listing, Storage, StorageError, StoredFile, TableLayout, Task,
};
pub use self::inspection::{Site, describe_fault, newest_table_lease};
pub use self::orders::{Completion, Goal, PendingPart, WriterOrders};
pub use self::staging::{Staging, StagingError};
pub use self::storage::contents::list_parts;
pub use self::table::earlier::EarlierRows;
pub use self::writer::admission::recorded_commits;
pub use self::writer::{Writer, WriterReport};
