//! Local storage: the threads that write the log, and that receive, fetch and scrub replicas. The
//! file formats are in [`crate::disk`].

pub(crate) mod fetch;
pub(crate) mod incoming;
pub(crate) mod reader;
pub(crate) mod scrub;
pub(crate) mod throttle;
pub(crate) mod writers;
