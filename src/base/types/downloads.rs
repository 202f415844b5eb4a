//! How the state machine of a node drives its downloader. These types never leave the node.
//!
//! A node downloads the URLs of its lease before they are assigned to tasks, so no task waits for a
//! server.

use std::sync::Arc;

use crate::JobId;

/// The inputs of one job that a node must download or keep. The node drops the job's other
/// downloads.
#[derive(Clone, PartialEq, Eq)]
pub struct DownloadOrder {
    /// The job whose inputs are downloaded.
    pub job: JobId,
    /// The indexes of all inputs to download or keep, in ascending order.
    pub inputs: Vec<u32>,
    /// The index and URL of each input that was not in the job's previous `DownloadOrder`.
    pub urls: Vec<(u32, Arc<str>)>,
}

impl std::fmt::Debug for DownloadOrder {
    /// Leaves out the URLs, which may be signed.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}: {:?}", self.job, self.inputs)
    }
}

/// The state of a node's download of one URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownloadState {
    /// The node's downloader has no record of this download.
    Missing,
    /// The download is queued or running.
    Pending,
    /// The node has the image, or an error that any node would get.
    Settled,
    /// The download has failed before a server got the request. Another node may have a route to
    /// the server, or permission to fetch the URL.
    Unreachable,
}

/// The reply to a [`DownloadOrder`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DownloadReport {
    /// The job of the order that this report answers.
    pub job: JobId,
    /// The state of each of [`DownloadOrder::inputs`].
    pub states: Vec<DownloadState>,
    /// A message for the user about what the job's first pending download is waiting for, such as a
    /// DNS lookup. `None` if there is nothing to report.
    pub delay: Option<String>,
}
