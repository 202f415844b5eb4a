//! The nodes that can work on one job at one moment.

use std::collections::BTreeSet;

use dlc_protocol::types::NodeId;

/// The nodes that can run a job and read its source.
#[derive(Default)]
pub(crate) struct Readers {
    /// The readers, in order of their names.
    nodes: Vec<NodeId>,
    /// The number of other nodes that are still loading the model or checking the source.
    starting: usize,
    /// The nodes that get no new inputs until they have written their rows.
    blocked: BTreeSet<NodeId>,
}

impl Readers {
    pub(crate) fn new(nodes: Vec<NodeId>, starting: usize, blocked: BTreeSet<NodeId>) -> Readers {
        debug_assert!(nodes.is_sorted());
        Readers { nodes, starting, blocked }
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

    /// Returns whether further nodes may soon become readers.
    pub(crate) fn may_grow(&self) -> bool {
        self.starting > 0
    }

    /// Returns the number of readers, including the nodes that are still starting.
    pub(crate) fn expected_count(&self) -> usize {
        self.nodes.len() + self.starting
    }
}
