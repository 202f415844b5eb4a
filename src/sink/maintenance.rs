//! The scans with which a writer repairs its table, makes it match the dataset, and keeps it
//! compact.

pub(crate) mod damage;
pub(crate) mod merging;
pub(crate) mod pruning;
pub(crate) mod reconciling;
pub(crate) mod revisions;
pub(crate) mod shrinking;
pub(crate) mod unclaimed;
