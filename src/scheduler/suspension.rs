//! Inputs that take longer than a task may, because they have hundreds of tiles or boxes.
//!
//! The node *suspends* such an input, and keeps its progress in memory. The input then waits for that
//! node, which gets no other input of the job meanwhile.
//!
//! Equal query rates would starve the other jobs here: they would get one query for an image that
//! takes an hour. So the job does not compete on that node. After each of its tasks, the other jobs
//! get the node for as long as that task has taken.

use std::time::Duration;

use dlc_protocol::types::{JobId, NodeId, Time};

use crate::jobs::Job;
use crate::{ActiveJob, Scheduler};

impl Scheduler {
    /// Leaves `inputs` to `node`, whose task has ended after `elapsed` without finishing them.
    pub(crate) fn suspend(
        &mut self,
        now: Time,
        job: &Job,
        node: &NodeId,
        inputs: &[u32],
        elapsed: Duration,
    ) {
        let (Some(active), Some(record)) = (self.jobs.get_mut(&job.id), self.nodes.get_mut(node))
        else {
            return;
        };
        for &input in inputs {
            if active.backlog.needs_row(job, input) {
                active.blame.handle_read(node, input);
                active.backlog.suspend(node, input);
            }
        }
        active.sync_share();
        active.last_suspension = Some(now);
        record.resume_at = now + elapsed;
        self.competition_stale = true;
    }

    /// Returns a free node that continues its suspended inputs now, with their job. Several such jobs
    /// take turns.
    pub(crate) fn next_resumption(&self, now: Time) -> Option<(NodeId, JobId, Vec<u32>)> {
        let is_waiting = |active: &&ActiveJob| active.backlog.has_partial() && !active.is_held();
        let waiting = Vec::from_iter(self.jobs.values().filter(is_waiting));
        self.free_nodes().find_map(|(name, node)| {
            let own = waiting.iter().filter(|active| active.backlog.is_suspended_on(name));
            let active = own.min_by_key(|active| {
                active.node_stats.get(name).map(|stats| stats.last_assigned)
            })?;
            let is_due = node.resume_at <= now || self.choose_job(name, node).is_none();
            is_due.then(|| (name.clone(), active.id, active.backlog.suspended(name).collect()))
        })
    }

    /// Lets other nodes start over with the inputs whose node is gone, hangs, or cannot run their job.
    pub(crate) fn release_stranded_inputs(&mut self) {
        for active in self.jobs.values_mut().filter(|active| active.backlog.has_partial()) {
            let able =
                self.nodes.iter().filter(|(_, node)| node.can_run(active) && !node.is_late());
            active.backlog.release_suspended_but(&Vec::from_iter(able.map(|(name, _)| name)));
            active.sync_share();
        }
    }
}
