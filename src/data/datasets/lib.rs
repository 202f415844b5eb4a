//! Finds the inputs of a job in the files of a [`Store`](dlc_storage::Store), and reads them.
//!
//! | type | purpose |
//! |---|---|
//! | [`Source`] | the files that a job selects in a store; reads their inputs |
//! | [`Listing`] | those files in pages for the coordinator |
//! | [`list_shard`] | the inputs in a tar archive, a Parquet file or a list |
//! | [`Labels`] | their ground-truth labels |
//! | [`GroundTruth`] | all inputs with their labels, to match with the rows of a table |
//! | [`SavedTable`] | a table of results as the input of a command, such as `evaluate` or `search` |
//! | [`RecordedModel`] | the model that the parts of a table record |
//!
//! Jobs get their source from [`Source::open`]. Commands that read the user's own directories call
//! [`local_images`], which uses the same walk and selects the same files.
//!
//! Nodes check that they see the same root by comparing its [`witnesses`].

mod address;
mod alternatives;
mod census;
mod content;
mod detection;
mod digests;
mod error;
mod ground_truth;
mod image_files;
mod imageless_directories;
mod labels;
mod listing;
mod lookup;
mod managed_tables;
mod migrations;
mod missing_paths;
mod read_ahead;
mod saved_table;
mod shard_files;
mod shards;
mod source;
mod table_kind;
mod table_model;
pub mod witnesses;

pub use self::content::ContentError;
pub use self::digests::hash_files;
pub use self::ground_truth::{GroundTruth, GroundTruthError, Match, Matcher};
pub use self::image_files::local_images;
pub use self::labels::{LABELS_FILE, Labels, LabelsError, Split, is_labels_file};
pub use self::listing::Listing;
pub use self::lookup::{Lookup, address_of_file, address_of_shard};
pub use self::read_ahead::ReadAhead;
pub use self::saved_table::{RecordedJob, SavedFile, SavedTable, SavedTableError, Shards};
pub use self::shards::parquet::{check_parquet, run_if_sandboxed};
pub use self::shards::{
    Decompressors, LOST_LABELS, ResultTable, ShardPage, is_of_classifier, list_shard,
};
pub use self::source::Source;
pub use self::table_kind::TableKind;
pub use self::table_model::{RecordedModel, TableModelError, is_table, model_of_table};

#[cfg(test)]
mod tests;
