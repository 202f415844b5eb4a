//! Lists and reads images where they are, without copying them into the cluster.
//!
//! | type | purpose |
//! |---|---|
//! | [`Shares`] | the directories, buckets and URLs that a node's owner lets it read |
//! | [`Store`] | storage: lists files and reads ranges, in a directory ([`Root`]) or an S3 bucket |
//! | [`Source`] | the files that a job selects in a store, by a [`Glob`]; reads their inputs |
//! | [`Listing`] | those files in batches for the coordinator |
//! | [`list_shard`] | the inputs in a tar archive, a Parquet file or a list |
//! | [`Downloader`] | the images at the URLs of a list |
//! | [`Labels`] | their ground-truth labels |
//! | [`Writable`] | the directories and buckets to which a node's owner lets it write tables |
//! | [`GroundTruth`] | all inputs with their labels, to match with the rows of a table |
//! | [`SavedTable`] | the files of a table of results, for `evaluate` |
//! | [`RecordedModel`] | the model that the parts of a table record |
//! | [`http`], [`Backoff`] | the settings and retries of HTTP, also for the model hub |
//! | [`IoThreads`] | threads that can be abandoned, because any access to a mount can hang |
//!
//! Jobs get their source from [`Source::open`]. Commands that read the user's own directories call
//! [`local_images`], which uses the same walk and selects the same files.
//!
//! A [`RootError`] interrupts a listing, and a [`FileError`] concerns one of its entries. When a
//! job cannot read a file, the kind of error does not matter: the scheduler finds out whether the
//! file, the node or the storage is at fault.
//!
//! Nodes check that they see the same root by comparing its [`witnesses`].

mod address;
mod alternatives;
mod backoff;
mod braces;
mod bucket;
mod census;
mod content;
mod detection;
mod directory;
mod error;
mod glob;
mod ground_truth;
pub mod http;
mod image_files;
mod labels;
mod listing;
mod lookup;
mod managed_tables;
mod markers;
mod memory;
mod missing_paths;
pub mod names;
mod parallel;
mod progress;
mod read_ahead;
mod revisions;
mod s3;
mod saved_table;
mod shard_files;
mod shards;
mod shares;
mod source;
mod store;
mod table_kind;
mod table_model;
mod threads;
mod web;
pub mod witnesses;
mod writable;

pub use self::backoff::Backoff;
pub use self::content::ContentError;
pub use self::directory::{Root, is_on_nfs, refresh_path};
pub use self::error::{FileError, RootError, ShareError, SourceError};
pub use self::glob::{Glob, GlobError};
pub use self::ground_truth::{GroundTruth, GroundTruthError, Match, Matcher};
pub use self::image_files::local_images;
pub use self::labels::{LABELS_FILE, Labels, LabelsError, Split, is_labels_file};
pub use self::listing::Listing;
pub use self::lookup::Lookup;
pub use self::markers::ClientView;
pub use self::read_ahead::ReadAhead;
pub use self::revisions::revise_entries;
pub use self::saved_table::{RecordedJob, SavedFile, SavedTable, SavedTableError};
pub use self::shards::parquet::{check_parquet, run_if_sandboxed};
pub use self::shards::{Decompressors, ResultTable, ShardPage, has_predictions, list_shard};
pub use self::shares::Shares;
pub use self::source::Source;
pub use self::store::{Entries, Entry, EntryKind, RootId, Skip, Store};
pub use self::table_kind::TableKind;
pub use self::table_model::{RecordedModel, TableModelError, is_table, model_of_table};
pub use self::threads::{IoThreads, Operation};
pub use self::web::{Body, Downloader, WebError};
pub use self::writable::Writable;

#[cfg(test)]
mod tests;
