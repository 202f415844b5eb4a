//! Which nodes can work on a job, and whether the job has work for them.
//!
//! Each condition includes the one before it:
//!
//! 1. The job is *ready* on a node that has its model and its directory, and is not draining.
//! 2. It *can run* there unless the node is cut off from the source.
//! 3. It *admits* the node unless the node's task is late, or the node holds too many rows.

use dlc_types::NodeId;
use dlc_types::source::listing::Access;

use super::{ActiveJob, Phase};
use crate::leader::fairness::Standing;
use crate::leader::input_kind::InputKind;
use crate::leader::nodes::{Nodes, WorkerRecord};
use crate::leader::readers::Readers;

impl ActiveJob {
    /// Returns whether the node can access the job's dataset, or has not checked that yet.
    pub(crate) fn may_have_access(&self, node: &WorkerRecord) -> bool {
        let access = node.access(self.id());
        self.has_access(node) || matches!(access, None | Some(Access::Listable(_)))
    }

    fn has_access(&self, node: &WorkerRecord) -> bool {
        // `Unconfirmed` means that the node finds none of the witnesses. It still gets tasks,
        // because those may have been deleted. If its mount is wrong, it will be cut off.
        self.discovery.kind() == InputKind::Stored
            || matches!(node.access(self.id()), Some(Access::Ready | Access::Unconfirmed(_)))
    }

    pub(super) fn is_ready_on(&self, node: &WorkerRecord) -> bool {
        node.has_loaded(self.model()) && self.has_access(node) && !node.is_draining()
    }

    pub(crate) fn can_run_on(&self, name: &NodeId, node: &WorkerRecord) -> bool {
        self.is_ready_on(node) && !self.source.is_cut_off(name)
    }

    pub(crate) fn admits(&self, name: &NodeId, node: &WorkerRecord) -> bool {
        self.can_run_on(name, node)
            && !node.is_late()
            && !self.output.blocked_nodes().contains(name)
    }

    /// Returns whether the node is still loading the job's model or checking its source.
    pub(super) fn is_starting_on(&self, name: &NodeId, node: &WorkerRecord) -> bool {
        if self.is_ready_on(node) || node.is_draining() {
            return false;
        }
        let has_refused = node.load_failure(self.model()).is_some()
            || node.access(self.id()) == Some(&Access::NotShared)
            || self.source.explain_node(self.id(), name, node).is_some();
        !has_refused
    }

    /// Returns whether the node can read for the job. Until the job needs its model, it reads only
    /// lists, which any node with its directory can do.
    fn can_read_on(&self, name: &NodeId, node: &WorkerRecord) -> bool {
        if self.needs_model() {
            return self.can_run_on(name, node);
        }
        self.has_access(node) && !node.is_draining()
    }

    pub(super) fn readers(&self, nodes: &Nodes) -> Readers {
        let mut readers = Vec::new();
        let mut starting = Vec::new();
        let mut loading = None;
        for (name, node) in nodes.iter() {
            // A node whose task is late may hang forever, and no input must wait for it.
            if self.can_read_on(name, node) && !node.is_late() {
                readers.push(name.clone());
            } else if self.is_starting_on(name, node) {
                starting.push(name.clone());
                let has_dataset =
                    matches!(node.access(self.id()), Some(Access::Ready | Access::Unconfirmed(_)));
                if has_dataset && !self.failed_loaders.contains(name) {
                    loading = Some(name.clone());
                }
            }
        }
        Readers::new(readers, starting, loading, self.output.blocked_nodes().clone())
    }

    /// Returns whether the job gets no new tasks: it is paused, or the storing of its rows is
    /// behind.
    pub(crate) fn is_throttled(&self) -> bool {
        self.phase != Phase::Open || self.output.is_backlogged(&self.leases)
    }

    /// Returns whether some node could start a task, not counting retries.
    pub(crate) fn has_work(&self) -> bool {
        if self.is_throttled() {
            return false;
        }
        self.leases.iter().any(|(_, lease)| self.leases.has_untried(lease))
            || self.grants().has_work_for_any_node()
    }

    /// Returns whether the job competes with other jobs for the next task of `node`.
    pub(crate) fn has_work_for(&self, node: &NodeId) -> bool {
        // The node has memory for the unfinished images of only one task.
        !self.calls_endpoint() && !self.leases.has_unfinished(node) && self.has_inputs_for(node)
    }

    /// Returns whether `node` could get new inputs, or retries.
    pub(super) fn has_inputs_for(&self, node: &NodeId) -> bool {
        self.leases.of(node).is_some_and(|lease| !lease.ready().is_empty())
            || self.grants().has_work_for_any_node()
    }

    /// Returns on how many of the `working` nodes the job could start a task with new inputs.
    pub(crate) fn standing_on(&self, working: &[(&NodeId, &WorkerRecord)]) -> Standing {
        if !self.has_work() || self.calls_endpoint() {
            return Standing::Idle;
        }
        let is_open_to_all = self.grants().has_work_for_any_node();
        let able = working.iter().filter(|(name, node)| {
            let has_work = is_open_to_all
                || self.leases.of(name).is_some_and(|lease| self.leases.has_untried(lease));
            has_work && self.admits(name, node) && !self.leases.has_unfinished(name)
        });
        match able.count() {
            0 => Standing::Idle,
            count if count < working.len() => Standing::Runnable,
            _ => Standing::Competing,
        }
    }

    /// Returns whether a task on `node` leaves the job as it is: the job has inputs for every node,
    /// and no lease needs an update.
    pub(crate) fn is_steady_on(&self, node: &NodeId) -> bool {
        let is_plentiful = self.share.standing() == Standing::Competing
            && self.grants().has_leasable()
            && !self.discovery.kind().is_read_ahead()
            && !self.is_throttled();
        let has_incident = self.source.is_failing(node) || self.leases.has_unfinished(node);
        is_plentiful && !has_incident && !self.leases.has_unsent()
    }
}
