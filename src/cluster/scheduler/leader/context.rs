//! What the parts of a job see while they plan.

use dlc_types::{BlobId, NodeId, Time};

use super::nodes::Nodes;
use super::outbox::Outbox;
use crate::state::{Job, Jobs};

/// A function that returns the live nodes that have a replica of a blob.
pub(crate) type Holders<'a> = &'a dyn Fn(BlobId) -> Vec<NodeId>;

/// The surroundings of one job at one moment.
pub(crate) struct Context<'a> {
    pub(crate) now: Time,
    /// The replicated state of all jobs.
    pub(crate) state: &'a Jobs,
    /// The replicated state of this job.
    pub(crate) job: &'a Job,
    pub(crate) nodes: &'a Nodes,
    pub(crate) holders: Holders<'a>,
    pub(crate) outbox: &'a mut Outbox,
}
