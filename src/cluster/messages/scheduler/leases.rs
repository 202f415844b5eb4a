//! Leases, which say which node owns which inputs of a job.
//!
//! ```text
//! coordinator ── Lease: you own these inputs, and no others ──► a node, which reads and
//!             ◄── WorkerReport: these inputs are ready ─────────  downloads ahead
//!             ── Assign: compute the next n of them ──────────►
//! ```
//!
//! An update has the indexes of all leased inputs, but the names and locations of only the new
//! ones. If an update is lost, a later report lacks its inputs, and the coordinator leases them
//! again. Leases are not in the log. A new coordinator learns them from the reports.

use std::ops::Range;
use std::sync::Arc;

use crate::scheduler::held::RowHead;
use crate::scheduler::listing::{ReadId, SharedFile};

use dlc_types::parts::Identity;
use dlc_types::source::listing::{ListedFile, Locator};
use dlc_types::{Blob, InputSet, JobId, NodeId, Term};
use serde::{Deserialize, Serialize};

/// A reference to the image of an input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InputRef {
    /// A version of an SDFS file.
    Stored(Blob),
    /// A file that the node reads in place, from a directory, a bucket or a URL.
    Shared(SharedFile),
}

impl InputRef {
    /// Returns where the input is, or `None` if it is in SDFS or the listing has recorded an error
    /// for it.
    pub fn locator(&self) -> Option<&Locator> {
        match self {
            InputRef::Stored(_) => None,
            InputRef::Shared(file) => file.locator.as_ref().ok(),
        }
    }

    /// Returns the address of the input, if that is a URL.
    pub fn url(&self) -> Option<&Arc<str>> {
        self.locator()?.url()
    }
}

/// Everything that a node needs to make the row of one input.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Input {
    /// The index and the name of the input, and the other values that its row gets from the
    /// listing.
    pub head: RowHead,
    /// Where the image is.
    pub content: InputRef,
    /// The nodes with a replica, if the input is in SDFS.
    pub holders: Vec<NodeId>,
}

impl Input {
    /// Describes the input with this `index` in `job`. `run` is set if the job writes a table.
    pub fn listed(job: JobId, index: u32, file: ListedFile, run: Option<TableRun>) -> Input {
        let ListedFile { key, truth, locator, kept, identity, .. } = file;
        let identity = identity.zip(run).map(|(identity, run)| run.identify(identity, index));
        Input {
            head: RowHead { index, file: key, truth, kept, identity, upload_error: None },
            content: InputRef::Shared(SharedFile { job, index, locator, is_canary: false }),
            holders: Vec::new(),
        }
    }

    /// Returns the size of the input in a message, in bytes.
    pub fn bytes(&self) -> usize {
        crate::frame_size(self)
    }
}

/// The values from which a run derives the identities of its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableRun {
    /// The epoch of the run's first table lease, from which the serials of new rows are derived.
    pub first_epoch: u32,
    /// The index of the run's root among the table's roots. It is `None` if the lookup has added
    /// this index to the inputs' identities already.
    pub root_index: Option<u64>,
}

impl TableRun {
    /// Completes the identity that the listing has given the input with this `index`, by adding its
    /// root and its serial.
    pub fn identify(self, listed: Identity, index: u32) -> Identity {
        let identity = self.root_index.map_or(listed, |root| listed.below_root(root));
        if !identity.lacks_serial() {
            return identity;
        }
        // An input always gets the same serial, so a row that is written twice replaces its copy.
        identity.with_serial(Identity::new_serial(self.first_epoch, index))
    }
}

/// Orders the updates of the set of inputs that one node owns in one job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LeaseVersion {
    /// The term of the leader that has sent the update.
    pub term: Term,
    /// Increases with each update within that term.
    pub counter: u64,
}

/// Tells a node which inputs of a job it owns.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaseUpdate {
    /// The job that the inputs belong to.
    pub job: JobId,
    /// The version of the update. A node that knows this or a later version ignores the update.
    pub version: LeaseVersion,
    /// All inputs that the node owns from now on.
    pub inputs: InputSet,
    /// The names and locations of the inputs that this update adds, except for inputs that the node
    /// already knows from reading their shard.
    pub described: Vec<Arc<Input>>,
    /// The ranges of shards that the node has read, and whose inputs it now owns.
    pub reads: Vec<LeasedRead>,
}

/// Tells a node how to use a section that it has read into memory, and now owns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeasedRead {
    /// The Raft log has assigned indexes to the inputs of the range. The node takes both their
    /// descriptions and their images from its own read.
    Range {
        /// The node's read of the range.
        read: ReadId,
        /// The indexes of the inputs, in the order of the shard.
        inputs: Range<u32>,
        /// The values from which the node derives each row's identity, if the job has `--out DIR/`.
        run: Option<TableRun>,
    },
    /// The inputs of the range are listed in a file in SDFS, and the coordinator sends their
    /// descriptions. The node takes only the images from this read.
    Page(ReadId),
}

/// The state of the inputs that one node owns in one job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseReport {
    /// The job that the inputs belong to.
    pub job: JobId,
    /// The last update that the node has applied.
    pub version: LeaseVersion,
    /// All inputs that the node owns. Downloads that finish out of order can fragment this set into
    /// thousands of ranges, so it is `None` except in periodic reports and after an update.
    pub inputs: Option<InputSet>,
    /// The inputs that are ready to be assigned in a task, including the inputs of the running
    /// task. A URL is ready once its download has ended.
    pub ready: InputSet,
    /// The inputs of which the node has computed some tiles or boxes.
    pub unfinished: InputSet,
    /// URLs that the node will not request soon, so that another node can take them at no cost.
    pub spare: InputSet,
    /// What the first unfinished download waits for.
    pub delay: Option<String>,
}
