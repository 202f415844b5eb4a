//! The URLs of a list, which nodes download before any task has them.
//!
//! ```text
//! coordinator ── DownloadOrder: have these URLs, and no others ──► a node
//!             ◄── DownloadReport: the state of each, at once ─────
//!             ── Assign: some that are settled ──────────────────►
//! ```
//!
//! Both messages describe the whole state, so either may be lost or repeated.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::types::{JobId, Term};

/// Matches a [`DownloadReport`] to its [`DownloadOrder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderId {
    /// The job whose inputs are downloaded.
    pub job: JobId,
    /// The term of the leader.
    pub term: Term,
    /// Counts the leader's orders for this job.
    pub counter: u64,
}

/// The inputs of one job that a node must download, or keep. It drops all others.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownloadOrder {
    /// Echoed in the report.
    pub id: OrderId,
    /// The indexes of all those inputs, in ascending order.
    pub inputs: Vec<u32>,
    /// The URLs of the inputs that the previous order did not have.
    pub urls: Vec<(u32, Arc<str>)>,
}

impl std::fmt::Debug for DownloadOrder {
    /// Leaves out the URLs, which may be signed.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}: {:?}", self.id, self.inputs)
    }
}

/// What a node has made of a URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DownloadState {
    /// The node does not know the input, for example because it has restarted.
    Missing,
    /// It is waiting or running.
    Pending,
    /// The node has its image, or a failure that any node would get.
    Settled,
    /// It has failed before a server got the request. Another node may have the route or the share.
    Unreachable,
}

/// The reply to a [`DownloadOrder`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownloadReport {
    /// Echoed from the order.
    pub id: OrderId,
    /// The state of each of [`DownloadOrder::inputs`].
    pub states: Vec<DownloadState>,
    /// What the first pending URL waits for.
    pub delay: Option<String>,
}
