//! Local storage: the on-disk format, and the threads that write, fetch and scrub replicas.

pub(crate) mod disk;
pub(crate) mod fetch;
pub(crate) mod incoming;
pub(crate) mod reader;
pub(crate) mod result_files;
pub(crate) mod scrub;
pub(crate) mod throttle;
pub(crate) mod writers;
