//! Writes the rows of a job as parts into a destination, and finds the rows that earlier runs have
//! left there.
//!
//! [`dlc_types::parts`] describes the roles of the workers, the coordinator and the writer. A
//! destination holds everything that a later run needs:
//!
//! | file | content | module |
//! |---|---|---|
//! | `part-EPOCH-NUMBER-TAG.parquet` | rows, after an index of each row's input | [`part`] |
//! | `part-EPOCH-NUMBER-TAG_EPOCH_COUNT.parquet` | a part that was rewritten, because a file never changes | `destination` |
//! | `_staged-EPOCH-….tmp` | a worker's part, or the next content of another file | `staging`, `table_lease` |
//! | `_lease-EPOCH.json` | who writes, or has written last | `table_lease` |
//! | `_manifest.json` | the model, the options and the counts; written last | `manifest` |
//! | `.dlc-marker-RUN-ID` | nothing; it exists only while a writer is being chosen | `inspection` |
//!
//! `EPOCH` is the epoch of a table lease, and `TAG` is a hash of the settings of the table's first
//! run.
//!
//! # Terms
//!
//! - *Version*: A part that is rewritten gets a new version under a new name, which *supersedes*
//!   the old file.
//! - *Table manifest*: `_manifest.json`, which says that a table is complete, and what it is. This
//!   crate knows no other manifest.
//! - *Unread row*: The error row of an input or a path that a run could not read. It never replaces
//!   a result.
//! - *Update*: An unread row that only brings an earlier result its current stamp, name, true label
//!   and kept values.
//! - *Stale*: A result is stale if it stays because the run could not read its input, or may not
//!   replace it.
//! - *Verdict*: The answer of a lookup for one input: whether it must be computed again.
//!
//! # No result is lost (guarantee P20 in `bin/docs/reference/guarantees.md`)
//!
//! A run adds and updates rows, never replaces a result because of a failure to read, and removes
//! results only with `--prune`.
//!
//! 1. `admission` compares the `settings`, and acquires the `table_lease`. No earlier writer can
//!    add anything after that.
//! 2. `opening` checks the parts, and reads their indexes. Each listed input then claims the serial
//!    of its `earlier` row, and the job's log keeps these claims.
//! 3. The workers encode the new parts (`staging`), and the writer renames them (`adoption`). The
//!    writer only adds parts, so a failure leaves too many rows, never too few.
//! 4. `closing` gives earlier results their new stamps and labels (`updating`), and finds the rows
//!    that newer rows replace (`replacement`). If the job has completed, it decides about the
//!    unclaimed rows (`survey`). It then removes the surplus (`removal`), and joins small parts
//!    (`merging`).
//!
//! # What we omit on purpose
//!
//! - **Repair.** A damaged part stops the run, until the user restores or deletes it.
//! - **Checksums of pages.** A run reads a whole part only if its ctime is later than the
//!   manifest's. Other damage to a data page, as during a run, is noticed when dlc decodes the
//!   part. Other readers do not notice it.
//! - **Backups, and a limit on shrinking.** What `--prune` removes is gone. It cannot tell a
//!   missing mount from a deletion if the mount point is not empty.
//! - **Following a rename.** A file under a new path costs an inference, even if its digest is
//!   known.
//! - **Writing a part under its final name.** The fence needs a rename, which is a copy in a
//!   bucket. A bucket with versioning thus stores each part twice, until a lifecycle rule deletes
//!   the old versions.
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
mod migrations;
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
pub use self::migrations::DECODER_ASPECT;
pub use self::orders::{Completion, Goal, PendingPart, WriterOrders};
pub use self::staging::{Staging, StagingError};
pub use self::storage::contents::list_parts;
pub use self::table::earlier::EarlierRows;
pub use self::table::manifest::{FORMAT as MANIFEST_FORMAT, VERSION as MANIFEST_VERSION};
pub use self::writer::admission::recorded_commits;
pub use self::writer::{Writer, WriterReport};
