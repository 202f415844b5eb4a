//! The coordinator's requests for the [listing](dlc_types::source::listing) of a job's inputs.

use std::ops::Range;

use dlc_types::source::listing::{Cursor, CursorId, Locator, Source};
use dlc_types::{JobId, LocatedBlob, Term};
use serde::{Deserialize, Serialize};

/// Identifies one read of a section within its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReadId {
    /// The term of the leader that has ordered the read.
    pub term: Term,
    /// Counts the reads that this leader has ordered.
    pub counter: u64,
}

/// Asks a node for the next page of a job's inputs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRequest {
    /// The job whose inputs are listed.
    pub job: JobId,
    /// The job's root and what it reads there, as the coordinator knows them.
    pub source: Source,
    /// The root or the shard to list.
    pub id: CursorId,
    /// The position at which the page begins.
    pub cursor: Cursor,
    /// The SDFS replicas of the list of inputs, if the client has uploaded one
    /// ([`uploaded`](dlc_types::source::selection::Selection::uploaded)).
    pub uploaded: Option<LocatedBlob>,
    /// If the request recreates a page that SDFS has lost, the indexes of that page's inputs. The
    /// reply must have exactly as many inputs.
    pub lost_inputs: Option<Range<u32>>,
    /// The id of the [`ShardRead`](crate::scheduler::splits::ShardRead) that the request carries
    /// out, if any.
    pub read: Option<ReadId>,
    /// If the page is listed already, those of its files whose digests are wanted. An entry of a
    /// list comes with its [version](dlc_types::parts::Identity::version_of_entry).
    pub to_hash: Vec<(Locator, Option<u64>)>,
}

/// An input that the worker reads in place.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SharedFile {
    /// The job whose [`Source`] contains the input.
    pub job: JobId,
    /// The index of the input in its job.
    pub index: u32,
    /// Where the image is, or the message of its error row if it could not be examined.
    pub locator: Result<Locator, String>,
    /// Whether the input is read again only to test that the store works. It must then come from
    /// the store, even if the node has it cached.
    pub is_canary: bool,
}
