//! Records membership view changes, and measures failure detection time.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use dlc_types::{NodeId, Time};

use super::Cluster;

/// One change in the view of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewChange {
    pub at: Time,
    pub observer: SocketAddr,
    pub node: NodeId,
    pub is_removal: bool,
}

impl Cluster {
    /// Records the changes in the view of `observer`.
    pub(super) fn record_view_changes(&mut self, observer: SocketAddr) {
        let at = self.now;
        let process = self.nodes.get_mut(&observer).expect("node exists");
        let old = &mut process.view;
        let new = &process.membership.view().members;
        if old.keys().eq(new.keys()) {
            return;
        }
        let change =
            |node: &NodeId, is_removal| ViewChange { at, observer, node: node.clone(), is_removal };
        for (node, _) in old.extract_if(.., |node, _| !new.contains_key(node)) {
            self.view_changes.push(change(&node, true));
        }
        for node in new.keys() {
            if !old.contains_key(node) {
                old.insert(node.clone(), at);
                self.view_changes.push(change(node, false));
            }
        }
    }

    /// All removals of a member from a view.
    pub fn removals(&self) -> Vec<&ViewChange> {
        self.view_changes.iter().filter(|change| change.is_removal).collect()
    }

    /// Runs until every running node has removed all `victims`. Returns the elapsed time, or `None`
    /// if it exceeds `limit`.
    pub fn measure_detection(
        &mut self,
        victims: &[SocketAddr],
        limit: Duration,
    ) -> Option<Duration> {
        let start = self.now;
        let mut checked = self.view_changes.len();
        let observers: BTreeSet<SocketAddr> = self.running().into_iter().collect();
        let names = victims.iter().map(|victim| self.membership(*victim).me().node.clone());
        let names: BTreeSet<NodeId> = names.collect();
        let mut missing = names.len() * observers.len();
        while missing > 0 {
            if !self.step(start + limit) {
                return None;
            }
            for change in &self.view_changes[checked..] {
                let is_victim = change.is_removal && names.contains(&change.node);
                missing -= usize::from(is_victim && observers.contains(&change.observer));
            }
            checked = self.view_changes.len();
        }
        Some(self.now.since(start))
    }
}
