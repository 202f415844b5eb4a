//! Splits, the units in which the log records the inputs of a job.
//!
//! A *split* is a range of consecutive input indexes, together with a way to find those inputs.
//!
//! | kind of split | where its inputs are found |
//! |---|---|
//! | a batch of SDFS files | in the replicated state |
//! | a *page* of files, objects or URLs | in a file in SDFS, because a directory can change |
//! | a section | in the shard, by reading it again from the split's cursor |
//!
//! A node that lists the inputs in a section reads their images too. So the node keeps the list and
//! the images in memory, and the coordinator learns only how many inputs there are:
//!
//! ```text
//! coordinator ── ReadShards: from these cursors ────────────────────► a node
//!             ◄── ShardsRead: the number of inputs, the next cursor ──
//!    logs the splits, which gives their inputs indexes
//!             ── Lease: what you have read has these indexes ───────►
//! ```

use dlc_types::encoding::stored::since;
use dlc_types::source::listing::{Cursor, CursorId, Findings, ListedFile, ListedPage, Source};
use dlc_types::{Digest, JobId, LocatedBlob, NodeId, UploadedFile, encode};
use serde::{Deserialize, Serialize};

use crate::scheduler::listing::ReadId;

/// The Raft log's record of a new split. Its inputs get the next free indexes of its job. The
/// record is ignored unless its `cursor` is the position up to which its root or shard has been
/// listed so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedSplit {
    /// The job that gains the inputs.
    pub job: JobId,
    /// The root or the shard that the inputs are from.
    pub id: CursorId,
    /// The position in the root or shard at which the split begins.
    pub cursor: Cursor,
    /// The number of inputs, which may be 0.
    pub count: u32,
    /// How to find the inputs.
    pub content: SplitContent,
    /// The next cursor, and what the listing has found apart from inputs.
    pub findings: Findings,
    /// The node that has listed the split, if it is a page of the root.
    #[serde(deserialize_with = "since::<5, _, _>")]
    pub lister: Option<NodeId>,
}

/// How to find the inputs of a [`LoggedSplit`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitContent {
    /// The inputs are listed in a page.
    Page {
        /// The number of the job's earlier pages. The page is ignored unless it is the next page,
        /// because matching its inputs with the rows of earlier runs depends on all earlier pages.
        number: u64,
        /// The encoded [`ListedPage::files`], unless there are none.
        file: Option<UploadedFile>,
    },
    /// The inputs are found by reading the shard again, and must have this
    /// [`RangeSummary::digest`].
    Shard(Digest),
}

/// Asks a node to read one section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRead {
    /// The id of the read, which the reply echoes.
    pub id: ReadId,
    /// The shard to read.
    pub shard: CursorId,
    /// The position in the shard at which the range begins.
    pub cursor: Cursor,
    /// Whether the coordinator needs each input, and not only a [`RangeSummary`].
    pub needs_page: bool,
}

/// Tells a node which ranges of one job's shards to read, and which finished reads to keep in
/// memory until their inputs are leased. The node discards its other queued or finished reads of
/// the job. Each message has the complete lists, so a lost or repeated message is harmless.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOrder {
    /// The job whose shards are read.
    pub job: JobId,
    /// The job's root, as the coordinator knows it.
    pub source: Source,
    /// The replicas of the list of inputs, if the client has uploaded that list.
    pub uploaded: Option<LocatedBlob>,
    /// The reads whose replies the coordinator awaits.
    pub wanted: Vec<ShardRead>,
    /// The finished reads whose inputs the coordinator will lease to the node.
    pub kept: Vec<ReadId>,
}

/// The reply to a [`ShardRead`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadReply {
    /// The id of the read that this reply answers.
    pub id: ReadId,
    /// The inputs that the node has found, and the next cursor. If `summary` is present, it stands
    /// for the list of inputs, and `page.files` has only the first input.
    pub page: ListedPage,
    /// The count and digest of the inputs. It is present if every node can find the same inputs by
    /// reading the shard again, so that no list of them needs to be stored in SDFS.
    pub summary: Option<RangeSummary>,
}

/// The count and the digest of the inputs in a section, logged in place of a list of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeSummary {
    /// The number of inputs.
    pub count: u32,
    /// The digest of the name and location of each input. The log knows inputs only by index, so a
    /// second read must find the same inputs in the same order.
    pub digest: Digest,
}

impl RangeSummary {
    /// Summarizes the inputs of one range.
    pub fn of(files: &[ListedFile]) -> RangeSummary {
        let places = files.iter().map(|file| (&file.key, file.locator.as_ref().ok()));
        let digest = Digest::of(&encode(&Vec::from_iter(places)));
        RangeSummary { count: files.len() as u32, digest }
    }
}
