//! Lists, reads and writes files where they are: in directories, in S3 buckets and on the web.
//!
//! | type | purpose |
//! |---|---|
//! | [`Shares`] | the directories, buckets and URLs that a node's owner lets it read |
//! | [`Store`] | lists files and reads ranges, in a directory ([`Root`]) or an S3 bucket |
//! | [`Glob`] | selects files of a store by their paths |
//! | [`Downloader`] | the images at the URLs of a list |
//! | [`Writable`] | the directories and buckets to which a node's owner lets it write tables |
//! | [`IoThreads`] | threads that can be abandoned, because any access to a mount can hang |
//!
//! This crate does not look into files. The crate `dlc-datasets` finds the inputs in them, and
//! `dlc-tables` decides what is written.
//!
//! A [`RootError`] interrupts a listing, and a [`FileError`] concerns one of its entries. When a
//! job cannot read a file, the kind of error does not matter: the scheduler finds out whether the
//! file, the node or the storage is at fault.

pub mod braces;
mod bucket;
mod directory;
mod error;
pub mod glob;
mod markers;
mod memory;
pub mod names;
mod parallel;
mod progress;
mod revisions;
mod s3;
mod shares;
mod store;
mod threads;
mod web;
mod writable;

pub use self::directory::{Root, is_on_nfs, refresh_path};
pub use self::error::{FileError, RootError, ShareError, SourceError};
pub use self::glob::{Glob, GlobError};
pub use self::markers::ClientView;
pub use self::memory::MemoryFile;
pub use self::parallel::in_parallel;
pub use self::progress::{record_progress, without_stalling};
pub use self::revisions::{AddressStamps, revise_entries, stamp_addresses};
pub use self::s3::FIRST_KEYS;
pub use self::shares::Shares;
pub use self::store::{Entries, Entry, EntryKind, FileReader, RootId, Skip, Stamps, Store};
pub use self::threads::{IoThreads, Operation};
pub use self::web::{Body, Downloader, WebError};
pub use self::writable::Writable;

#[cfg(test)]
mod tests;
