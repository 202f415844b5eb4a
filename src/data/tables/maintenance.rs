//! The scans with which a writer decides which rows leave its table, removes them, and keeps the
//! table compact.

pub(crate) mod merging;
pub(crate) mod removal;
pub(crate) mod replacement;
pub(crate) mod revisions;
pub(crate) mod survey;
pub(crate) mod unread_paths;
pub(crate) mod updating;
