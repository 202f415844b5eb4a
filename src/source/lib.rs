//! Lists and reads images where they are, without copying them into the cluster.
//!
//! | type | purpose |
//! |---|---|
//! | [`Shares`] | the directories and buckets that a node's owner lets it read |
//! | [`Store`] | storage: lists files and reads ranges, in a directory ([`Root`]) or an S3 bucket |
//! | [`Source`] | a format, such as [`ImageFiles`]: finds the inputs in a store, and reads them |
//! | [`Listing`] | the inputs of a source in pages, with the [`witnesses`] that identify the root |
//! | [`Labels`] | their ground-truth labels |
//! | [`IoThreads`] | threads that can be abandoned, because any access to a mount can hang |
//!
//! Jobs get their source from [`open`]. Commands that read the user's own directories call
//! [`local_images`], which uses the same walk and selects the same files.
//!
//! A [`RootError`] interrupts a listing, and a [`FileError`] concerns one of its entries. When a job
//! cannot read an input, the kind of error does not matter: the scheduler finds out who is to blame.

mod directory;
mod error;
mod image_files;
mod labels;
mod listing;
pub mod names;
mod s3;
mod shares;
mod source;
mod store;
mod threads;
pub mod witnesses;

pub use self::directory::{Root, file_stamp};
pub use self::error::{
    ConfigError, FileError, PaginationError, RoleError, RootError, S3Error, ShareError, SourceError,
};
pub use self::image_files::{ImageFiles, local_images};
pub use self::labels::{LABELS_FILE, Labels, LabelsError, is_labels_file};
pub use self::listing::Listing;
pub use self::shares::Shares;
pub use self::source::{Item, Items, Source};
pub use self::store::{Entries, Entry, EntryKind, RootId, Skip, Store};
pub use self::threads::{IoThreads, Operation};

/// Opens the source of a job. This is the one place that chooses a format, and it does so from
/// `root` alone, so that all nodes agree. May block.
///
/// # Errors
/// The root is not below one of the `shares`, or cannot be opened.
pub fn open(shares: &Shares, root: &str) -> Result<Box<dyn Source>, RootError> {
    Ok(Box::new(ImageFiles(shares.store(root)?)))
}

#[cfg(test)]
mod tests;
