//! What the coordinator and the log know of a job's writer: see [`parts`](dlc_types::parts).

use dlc_types::encoding::stored::converted;
use dlc_types::migrations::OpenedV5;
use dlc_types::parts::{
    AccessFault, NamedIdentity, Observation, Opened, PartsSummary, RunSummary, Verdict,
};
use dlc_types::{BlobId, Digest, JobId, NodeId, Time, encode};
use serde::{Deserialize, Serialize};

/// How far a job with `--out DIR/` has come in writing its table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartsProgress {
    /// The job's last writer, or `None` until the coordinator has found a node that may write.
    pub writer: Option<NodeId>,
    /// Whether a writer has accepted the destination. No work starts before that.
    pub is_open: bool,
    /// The number of inputs skipped so far, because the table has their rows from an earlier run.
    pub unchanged: u64,
    /// The totals of the final table. `None` until the writer has finished, or if it could not
    /// finish.
    pub table: Option<PartsSummary>,
}

impl PartsProgress {
    /// Returns what the run has done, once it has completed.
    pub fn run(&self) -> Option<&RunSummary> {
        self.table.as_ref()?.run.as_deref()
    }

    /// Returns how many inputs have kept their rows. Updated rows count once the run has completed.
    pub fn kept_rows(&self) -> u64 {
        self.run().map_or(self.unchanged, |run| run.unchanged)
    }
}

/// A log entry about a job's writer. Only the coordinator proposes it to the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriterEvent {
    /// This node becomes the writer, with the next generation.
    Assigned(NodeId),
    /// The destination is accepted, and the job starts.
    Opened(#[serde(deserialize_with = "converted::<6, OpenedV5, _, _>")] Opened),
    /// These parts are in the table, so their rows are final.
    Written(Vec<BlobId>),
    /// Nothing more is written. `None` if a job that was cancelled or has failed leaves no table.
    Closed(Option<PartsSummary>),
    /// These staged parts have vanished before they were renamed into the table, so their rows must
    /// be computed again.
    Lost(Vec<BlobId>),
}

/// Asks a job's writer which inputs of the next page have a row from an earlier run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LookupRequest {
    /// The job whose writer is asked.
    pub job: JobId,
    /// The run's [first epoch](Opened::first_epoch), which defines the earlier rows. Only the
    /// leader needs it: it is part of the digest, so a late reply of a replaced writer is ignored.
    pub first_epoch: u32,
    /// The number of pages that the job has listed before. The reply depends on the rows that are
    /// already matched with the inputs of those pages.
    pub page_number: u64,
    /// The inputs of the page, and then its shards.
    pub inputs: Vec<NamedIdentity>,
}

impl LookupRequest {
    /// Identifies the request in its reply.
    pub fn digest(&self) -> Digest {
        Digest::of(&encode(self))
    }
}

/// The reply to a [`LookupRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LookupReply {
    /// The job of the request.
    pub job: JobId,
    /// The [digest](LookupRequest::digest) of the request that this reply answers.
    pub request: Digest,
    /// One result for each input of the request, in order.
    pub verdicts: Vec<Verdict>,
}

/// The reply to an [`InspectionRequest`](dlc_types::parts::InspectionRequest).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectionReply {
    /// The job of the request.
    pub job: JobId,
    /// The [`asked_at`](dlc_types::parts::InspectionRequest::asked_at) of the request.
    pub asked_at: Time,
    /// What the node sees, or why it cannot look.
    pub result: Result<Observation, AccessFault>,
}
