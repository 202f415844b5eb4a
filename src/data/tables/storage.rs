//! Accesses to the files of a destination: listings, batches of requests, and their pace.

pub(crate) mod batches;
pub(crate) mod contents;
pub(crate) mod pacing;
