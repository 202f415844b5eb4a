//! Lets a node stop or leave without losing the rows that it holds.
//!
//! A draining node gets no further task, and writes its rows at once. Often all nodes get SIGTERM
//! together, and storing a part needs a Raft quorum and the job's writer. So no draining node may
//! go until the rows of all draining nodes are stored.

use super::active_jobs::ActiveJobs;
use super::nodes::Nodes;
use super::outbox::{Outbox, SchedulerOutput};
use crate::state::Jobs;

/// Tells the draining nodes that they may go, once all their rows are stored. Each report of a
/// draining node triggers this again, so a lost message is repeated.
pub(crate) fn release_nodes(state: &Jobs, jobs: &ActiveJobs, nodes: &Nodes, outbox: &mut Outbox) {
    let draining = Vec::from_iter(nodes.iter().filter(|(_, node)| node.is_draining()));
    for (name, node) in &draining {
        let is_needed = state.unfinished().any(|job| {
            jobs[job.id].output().needs(job, name, node) || jobs[job.id].has_calls_on(name)
        });
        if is_needed || node.has_unlogged_rows() {
            return;
        }
    }
    for (name, _) in draining {
        outbox.push(SchedulerOutput::Drained(name.clone()));
    }
}
