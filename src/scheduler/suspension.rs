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
        let is_waiting =
            |active: &&ActiveJob| active.backlog.has_partial() && !active.is_throttled();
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

    /// Returns the jobs that have suspended inputs on `node`.
    pub(crate) fn suspended_jobs(&self, node: &NodeId) -> Vec<JobId> {
        let jobs = self.jobs.values().filter(|active| active.backlog.is_suspended_on(node));
        jobs.map(|active| active.id).collect()
    }

    /// Describes the work on the unfinished images of a job.
    pub(crate) fn describe_regions(&self, active: &ActiveJob) -> String {
        let stats = self.nodes.keys().filter_map(|node| active.node_stats.get(node));
        let left: u64 = stats.map(|stats| u64::from(stats.regions_left)).sum();
        // `wait` prints each change, so the number has one significant digit.
        let rounded = left.next_multiple_of(10_u64.pow(left.max(1).ilog10()));
        format!("large images are being computed, with up to {rounded} tiles or boxes left")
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
