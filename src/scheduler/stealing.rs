//! Work stealing: at the end of a job, idle nodes take over the leases of slow nodes.
//!
//! An input that its owner has not read yet is *spare*, and as good as free. All other inputs move
//! by one rule: an idle node takes them if that saves more time than
//! [reading them again](InputKind::cost_of_moving) costs.
//!
//! - From a lease that would last longer than that, the thief takes the end, so that both nodes
//!   finish together.
//! - From a *straggler*, a task that is overdue by that much, the thief takes the running inputs
//!   too. Both nodes then compute them, and the first row wins (speculative execution).

use dlc_protocol::input_set::InputSet;
use dlc_protocol::types::{NodeId, Time};

use crate::input_kind::InputKind;
use crate::leases::Lease;
use crate::state::Job;
use crate::timer::Timer;
use crate::{ActiveJob, AssignedTask, Nodes, Scheduler, WorkerRecord};

use std::time::Duration;

/// A task is overdue once it has taken this multiple of the thief's estimate. With a smaller factor,
/// identical machines would duplicate each other's tasks and be busy when a job arrives.
const OVERDUE_FACTOR: u32 = 2;
/// No younger task is overdue, because a loaded machine can delay a task by this much.
const OVERDUE_AGE_MIN: Duration = Duration::from_millis(50);
/// A node's speed on URLs is known once its tasks have taken this long.
const MEASURING_TIME: Duration = Duration::from_secs(2);

impl ActiveJob {
    /// Returns the inputs of `lease` that its node has not read yet.
    fn spare(&self, lease: &Lease) -> InputSet {
        let unread = if self.kind.is_read_ahead() { &lease.spare } else { &lease.ready };
        // An input that has failed stays on the node that was chosen for its retry.
        unread.without(&self.leases.failed).common(&self.described)
    }

    pub(crate) fn has_spare(&self) -> bool {
        self.leases.by_node.values().any(|lease| !self.spare(lease).is_empty())
    }

    /// Returns up to `count` spare inputs for `thief`, from the node that has the most.
    pub(crate) fn take_spare(&self, thief: &NodeId, count: usize) -> InputSet {
        // URLs wait for their hosts and not for the model, so a node needs more of them long before
        // it is idle. They move only from a much longer lease, or they would move back and forth.
        let length_min = match self.kind {
            InputKind::Urls => 4 * self.leases.count_of(thief),
            _ => 0,
        };
        let mut most = InputSet::default();
        for (node, lease) in &self.leases.by_node {
            if node == thief || lease.inputs.count() < length_min {
                continue;
            }
            let spare = self.spare(lease);
            if spare.count() >= most.count() {
                most = spare;
            }
        }
        // The owner has probably decoded its first inputs already.
        most.highest(count)
    }

    /// Returns the inputs that the idle node `thief` should read again and compute.
    fn choose_stolen(
        &self,
        now: Time,
        nodes: &Nodes,
        thief: &NodeId,
        timer: &mut Timer,
    ) -> InputSet {
        let Some(thief_time) = self.query_time(thief) else { return InputSet::default() };
        let cost = self.kind.cost_of_moving();
        let being_stolen = self.shard_reads.being_stolen();
        let mut longest = cost;
        let mut stolen = InputSet::default();
        for (owner, lease) in &self.leases.by_node {
            let waiting = lease.ready.without(&self.leases.failed).without(&being_stolen);
            let mut running = self.duplicable(lease);
            if let Some(task) = nodes[owner].task.as_ref().filter(|_| !running.is_empty()) {
                let due = overdue_at(task, thief_time) + cost;
                if due <= now {
                    running.add(&waiting);
                    return running;
                }
                // A straggler causes no event, so only a timer can notice it.
                timer.wake_at(due);
            }
            let owner_time = self.query_time(owner).expect("some task has been timed");
            let measured = self.node_stats.get(owner).map_or(Duration::ZERO, |stats| stats.elapsed);
            // The first tasks over a list of URLs are tiny, and make their node look slow.
            let is_measured = self.kind != InputKind::Urls || measured >= MEASURING_TIME;
            let backlog = owner_time * waiting.count() as u32;
            if !is_measured || backlog <= longest {
                continue;
            }
            longest = backlog;
            // A single input moves only if its owner is busy. Otherwise it would move back and
            // forth.
            let inputs = waiting.count() + lease.running.count().min(1);
            let share = owner_time.div_duration_f64(owner_time + thief_time);
            stolen = waiting.highest((share * inputs as f64) as usize);
        }
        stolen
    }

    /// Returns the running inputs of `lease` that a second node may compute.
    fn duplicable(&self, lease: &Lease) -> InputSet {
        // The second node would request a URL again, or start over with the tiles of an image.
        if self.kind == InputKind::Urls || !lease.unfinished.is_empty() {
            return InputSet::default();
        }
        // An input that has failed would probably fail on both nodes.
        let running = lease.running.without(&self.leases.failed).without(&self.duplicated);
        let mut reachable = running.common(&self.described);
        reachable.add(&running.common(&self.in_shards));
        reachable
    }

    /// Returns whether `name` could begin with stolen inputs as soon as it has read them.
    fn may_steal(&self, name: &NodeId, node: &WorkerRecord) -> bool {
        if !self.admits(name, node) {
            return false;
        }
        let Some(task) = &node.task else {
            return self.kind.is_read_ahead() || !node.is_in_load_wait();
        };
        // A straggler that has lost its lease must not take that lease back.
        let is_straggler = task.job == self.id && self.leases.count_of(name) == 0;
        self.kind.is_read_ahead() && !is_straggler
    }
}

impl Scheduler {
    /// Moves inputs of `job` to the nodes that are running out of them, the fastest node first.
    pub(crate) fn plan_stealing(&mut self, now: Time, job: &Job, timer: &mut Timer) {
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        if active.is_throttled() || active.has_leasable() {
            return;
        }
        let reading = active.reading_nodes();
        let able = self.nodes.iter().filter(|(name, node)| active.may_steal(name, node));
        let mut thieves =
            Vec::from_iter(able.map(|(name, _)| name).filter(|name| !reading.contains(name)));
        thieves.sort_by_cached_key(|node| active.query_time(node));
        for thief in thieves {
            let mut inputs = active.take_spare(thief, usize::MAX);
            if inputs.is_empty() && active.leases.count_of(thief) == 0 {
                inputs = active.choose_stolen(now, &self.nodes, thief, timer);
                // The slower nodes would search the same leases in vain.
                if inputs.is_empty() {
                    return;
                }
            }
            let duplicated = InputSet::from_iter(
                active.leases.by_node.values().flat_map(|lease| lease.running.iter().cloned()),
            )
            .common(&inputs);
            active.duplicated.add(&duplicated);
            // The owner may be slow because one of its inputs has just killed it.
            if !duplicated.is_empty() {
                active.suspects.add(&inputs);
            }
            let described = inputs.common(&active.described);
            active.leases.grant(thief, self.files[&job.id].pages.describe(job, &described));
            // The thief must first read the members of shards. Their owner goes on until then.
            active.shard_reads.read_again(job, thief, &inputs.common(&active.in_shards));
        }
    }
}

/// Returns when `task` is overdue for a thief that needs `query_time` per input.
fn overdue_at(task: &AssignedTask, query_time: Duration) -> Time {
    let estimate = query_time * task.inputs.count() as u32;
    task.dispatched + OVERDUE_AGE_MIN.max(OVERDUE_FACTOR * estimate)
}
