//! The nodes that can work on one job at one moment.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_types::{NodeId, Time};

/// How long a job waits for a node that has not checked its access to the dataset, or that retries
/// a failed load. Such a node may never be ready, for example if its disk hangs (guarantee P13).
pub(crate) const CHECK_PATIENCE: Duration = Duration::from_secs(60);

/// The nodes that can run a job and read its source.
#[derive(Default)]
pub(crate) struct Readers {
    /// The readers, in order of their names.
    nodes: Vec<NodeId>,
    /// The other nodes that are still loading the model or checking the source.
    starting: Vec<NodeId>,
    /// One of those nodes that has access to the source, and whose first load is under way.
    loading: Option<NodeId>,
    /// The nodes that get no new inputs until they have written their rows.
    blocked: BTreeSet<NodeId>,
}

impl Readers {
    pub(crate) fn new(
        nodes: Vec<NodeId>,
        starting: Vec<NodeId>,
        loading: Option<NodeId>,
        blocked: BTreeSet<NodeId>,
    ) -> Readers {
        debug_assert!(nodes.is_sorted());
        Readers { nodes, starting, loading, blocked }
    }

    pub(crate) fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Iterates over the readers that have room for more rows.
    pub(crate) fn unblocked(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.iter().filter(|node| !self.blocked.contains(node))
    }

    pub(crate) fn has(&self, node: &NodeId) -> bool {
        self.nodes.binary_search(node).is_ok()
    }

    pub(crate) fn is_starting(&self, node: &NodeId) -> bool {
        self.starting.contains(node)
    }

    /// Returns a node that will be a reader once it has loaded the model.
    pub(crate) fn loading(&self) -> Option<&NodeId> {
        self.loading.as_ref()
    }

    /// Returns whether an input that has been unreadable since `first_failure` must wait for a node
    /// that is still starting, and may be the only node that can read it.
    pub(crate) fn is_one_awaited(&self, now: Time, first_failure: Time) -> bool {
        self.loading.is_some() || !self.starting.is_empty() && now < first_failure + CHECK_PATIENCE
    }

    /// Returns the number of readers, including the nodes that are still starting.
    pub(crate) fn expected_count(&self) -> usize {
        self.nodes.len() + self.starting.len()
    }
}
