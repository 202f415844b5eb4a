//! What the leader knows about the live members that are not leaving, whatever their jobs.

mod record;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Index;
use std::time::Duration;

use dlc_messages::scheduler::{Assignment, WorkerStatus};
use dlc_types::failure::LoadFailure;
use dlc_types::model::ModelKey;
use dlc_types::source::address::is_below;
use dlc_types::{NodeId, Time};

pub(crate) use self::record::{LARGE_TASK_INPUTS_MAX, WorkerRecord};
use super::task::AssignedTask;

/// How long a new leader waits for the reports of all nodes before it assigns or leases anything.
/// Otherwise it would hand out inputs that are already running.
const REPORT_GRACE: Duration = Duration::from_millis(200);
/// How long a new leader waits to learn which directories each node may read and write.
const SHARES_GRACE: Duration = Duration::from_secs(2);

/// The records of all nodes, by name.
#[derive(Clone, Debug)]
pub(crate) struct Nodes {
    records: BTreeMap<NodeId, WorkerRecord>,
    elected_at: Time,
}

impl Index<&NodeId> for Nodes {
    type Output = WorkerRecord;

    fn index(&self, node: &NodeId) -> &WorkerRecord {
        &self.records[node]
    }
}

impl Nodes {
    pub(crate) fn new(elected_at: Time) -> Nodes {
        Nodes { records: BTreeMap::new(), elected_at }
    }

    /// Replaces the set of nodes, and returns the nodes that are gone.
    pub(crate) fn set_members(&mut self, members: &BTreeSet<NodeId>) -> Vec<NodeId> {
        for node in members {
            self.records.entry(node.clone()).or_default();
        }
        let gone = self.records.extract_if(.., |node, _| !members.contains(node));
        gone.map(|(node, _)| node).collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.records.len()
    }

    pub(crate) fn contains(&self, node: &NodeId) -> bool {
        self.records.contains_key(node)
    }

    pub(crate) fn get(&self, node: &NodeId) -> Option<&WorkerRecord> {
        self.records.get(node)
    }

    /// Returns the record of `node`, which must be live.
    pub(crate) fn record_mut(&mut self, node: &NodeId) -> &mut WorkerRecord {
        self.records.get_mut(node).expect("the node is live")
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&NodeId, &WorkerRecord)> {
        self.records.iter()
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &WorkerRecord> + Clone {
        self.records.values()
    }

    pub(crate) fn records_mut(&mut self) -> impl Iterator<Item = &mut WorkerRecord> {
        self.records.values_mut()
    }

    pub(crate) fn free(&self) -> impl Iterator<Item = (&NodeId, &WorkerRecord)> {
        self.iter().filter(|(_, node)| node.is_free())
    }

    pub(crate) fn tasks(&self) -> impl Iterator<Item = (&NodeId, &AssignedTask)> {
        self.iter().filter_map(|(name, node)| Some((name, node.task()?)))
    }

    /// Iterates over the last status of each node that has reported in this term.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = (&NodeId, &WorkerStatus)> {
        self.iter().filter_map(|(name, node)| Some((name, node.status()?)))
    }

    /// Iterates over the nodes that have failed to load `model`, each with the reason.
    pub(crate) fn load_failures(
        &self,
        model: &ModelKey,
    ) -> impl Iterator<Item = (&NodeId, &LoadFailure)> {
        self.iter().filter_map(|(name, node)| Some((name, node.load_failure(model)?)))
    }

    /// Iterates over the nodes whose `--writable` covers `root`.
    pub(crate) fn writable<'a>(
        &'a self,
        root: &'a str,
    ) -> impl Iterator<Item = (&'a NodeId, &'a WorkerStatus)> {
        self.statuses()
            .filter(|(_, status)| status.writable.iter().any(|path| is_below(root, path)))
    }

    /// Returns the sum of each node's largest task size, in inputs.
    pub(crate) fn capacity(&self) -> usize {
        self.records().map(WorkerRecord::task_size_max).sum()
    }

    /// Returns when the [`REPORT_GRACE`] ends, or `None` if every node has reported.
    pub(crate) fn grace_end(&self) -> Option<Time> {
        if self.records().all(|node| node.status().is_some()) {
            return None;
        }
        Some(self.elected_at + REPORT_GRACE)
    }

    pub(crate) fn awaits_first_reports(&self, now: Time) -> bool {
        self.grace_end().is_some_and(|end| now < end)
    }

    /// Returns whether every node has reported, or the [`SHARES_GRACE`] has passed.
    pub(crate) fn knows_all_shares(&self, now: Time) -> bool {
        self.grace_end().is_none() || self.elected_at + SHARES_GRACE <= now
    }

    /// Returns an assignment that must be sent again, with its receiver.
    pub(crate) fn poll_retransmission(&mut self, now: Time) -> Option<(NodeId, Assignment)> {
        for (name, node) in &mut self.records {
            if let Some(assignment) = node.task_mut().and_then(|task| task.poll_retransmission(now))
            {
                return Some((name.clone(), assignment));
            }
        }
        None
    }

    /// Returns when the next assignment is sent again, or the next load wait ends.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.records().filter_map(WorkerRecord::poll_timeout).min()
    }
}
