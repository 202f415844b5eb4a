//! The threads that store the result rows of jobs.
//!
//! Nodes stage [parts](dlc_types::parts) in the destination, and the writer renames them into
//! the table.
//!
//! | module | runs on | does |
//! |---|---|---|
//! | [`part_threads`] | every worker | encodes its own rows, and stages or uploads the part |
//! | [`writer_threads`] | the writer | renames the parts, and closes the table |
//! | [`inspection_threads`] | nodes that may write | says what the node sees at a destination |
//! | [`job_files`] | the coordinator | stores input listings, summaries and some result rows |
//!
//! The coordinator stores only the result rows that were replicated through the Raft log.

mod cancellation;
mod decoder;
mod encoder;
mod environment;
mod inspection_threads;
pub(crate) mod job_files;
mod labels;
mod part_threads;
pub(crate) mod reading;
mod uploader;
mod writer_threads;

pub use self::decoder::{DecodeFailure, decode as decode_part, run_if_sandboxed};
pub(crate) use self::inspection_threads::InspectionThreads;
pub(crate) use self::part_threads::PartThreads;
pub(crate) use self::writer_threads::WriterThreads;
