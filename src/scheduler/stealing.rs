//! Work stealing and speculative execution: at the end of a job, idle nodes take over the leases of
//! slow nodes. A *lease* is the inputs of a job that one node owns.
//!
//! What is worth moving depends on what the thief must read again:
//!
//! | inputs | an idle node takes |
//! |---|---|
//! | files and objects | one task's worth, at once |
//! | members of a shard | the end of a lease that would last for [`SHARD_BACKLOG_MIN`] |
//! | URLs that are not requested yet | what their node can [spare](crate::leases::Lease::spare) |
//! | downloaded URLs | the end of a lease that would last for [`DOWNLOAD_BACKLOG_MIN`] |
//!
//! A node with nothing else to do also takes the inputs of a *straggler*, which is a task that has
//! taken twice as long as this node would need. Both tasks run, and the first row wins.

use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::types::{JobId, NodeId, Time};

use crate::blame::Readers;
use crate::jobs::{Job, Jobs};
use crate::leases::Lease;
use crate::{ActiveJob, AssignedTask, NextTask, Scheduler};

use std::collections::BTreeMap;
use std::time::Duration;

/// A node duplicates a task that has taken this multiple of the node's own estimate. With a smaller
/// factor, identical machines would duplicate each other's tasks and be busy when a job arrives.
const SPECULATION_FACTOR: u32 = 2;
/// Minimum age of a task before it is duplicated. A loaded machine can delay a task by this much.
const SPECULATION_DELAY_MIN: Duration = Duration::from_millis(50);

/// The minimum remaining run time of a lease at which another node steals members of shards from
/// it. The thief must read their range again.
const SHARD_BACKLOG_MIN: Duration = Duration::from_secs(2);
/// The minimum remaining run time of a lease at which another node steals downloaded URLs from it.
/// The time is longer than for a shard, because each download costs the server a second request.
const DOWNLOAD_BACKLOG_MIN: Duration = Duration::from_secs(10);
/// A node's speed on URLs is known once its tasks have taken this long.
const MEASURING_TIME: Duration = Duration::from_secs(2);

impl ActiveJob {
    /// Returns whether an idle node can take over inputs from another node without repeating a
    /// download or a read of a shard.
    pub(crate) fn has_stealable_files(&self) -> bool {
        let mut leases = self.leases.by_node.values();
        !self.reads_ahead() && leases.any(|lease| self.movable(lease).intersects(&self.described))
    }

    /// Returns up to `count` inputs that `thief` can steal from the node with the most stealable
    /// inputs. Empty if nodes read their inputs in advance, because stealing could repeat a read.
    pub(crate) fn stealable_files(&self, thief: &NodeId, count: usize) -> InputSet {
        if self.reads_ahead() {
            return InputSet::default();
        }
        let others = self.leases.by_node.iter().filter(|(node, _)| *node != thief);
        let movable = others.map(|(_, lease)| self.movable(lease).common(&self.described));
        // The owner has probably decoded its first inputs already.
        movable.max_by_key(InputSet::count).unwrap_or_default().highest(count)
    }

    /// Returns the ready inputs of `lease` that another node may steal. An input that has failed
    /// before stays on the node that was chosen for its retry.
    fn movable(&self, lease: &Lease) -> InputSet {
        lease.ready.without(&self.leases.failed)
    }

    /// Returns the inputs that `thief` should take from the end of the lease with the longest
    /// remaining run time, so that both nodes finish together. Empty if no lease is long enough.
    fn end_of_longest_lease(&self, thief: &NodeId) -> InputSet {
        let Some(thief_time) = self.query_time(thief) else { return InputSet::default() };
        // These inputs are about to move to other thieves.
        let being_stolen = self.shard_reads.being_stolen();
        let mut longest = if self.has_urls { DOWNLOAD_BACKLOG_MIN } else { SHARD_BACKLOG_MIN };
        let mut stolen = InputSet::default();
        for (node, lease) in &self.leases.by_node {
            let owner_time = self.query_time(node).expect("some task has been timed");
            let measured = self.node_stats.get(node).map_or(Duration::ZERO, |stats| stats.elapsed);
            // The first tasks over a list of URLs are tiny, and make their node look slow.
            if self.has_urls && measured < MEASURING_TIME {
                continue;
            }
            let movable = self.movable(lease).without(&being_stolen);
            let backlog = owner_time * movable.count() as u32;
            if backlog < longest {
                continue;
            }
            longest = backlog;
            // A single input moves only if its owner is busy. Otherwise it would move back and
            // forth.
            let inputs = movable.count() + lease.running.count().min(1);
            let share = owner_time.div_duration_f64(owner_time + thief_time);
            stolen = movable.highest((share * inputs as f64) as usize);
        }
        stolen
    }

    /// Returns the URLs that a node with `owned` inputs may steal from a node that has at least
    /// four times as many inputs, and has not begun to download these URLs.
    fn spare_urls(&self, owned: usize) -> InputSet {
        let leases = self.leases.by_node.values().filter(|lease| !lease.spare.is_empty());
        let Some(longest) = leases.max_by_key(|lease| lease.inputs.count()) else {
            return InputSet::default();
        };
        // URLs move only from a lease that is at least four times as long as the thief's.
        if longest.inputs.count() < 4 * owned {
            return InputSet::default();
        }
        longest.spare.without(&self.leases.failed)
    }

    /// Returns the inputs of the task of `node` that a second node may run.
    fn duplicable(&self, node: &NodeId) -> InputSet {
        match self.leases.by_node.get(node) {
            // The second node would request a URL again, or start over with the tiles of an image.
            Some(lease) if !self.has_urls && lease.unfinished.is_empty() => {
                // An input that has failed would probably fail on both nodes.
                lease.running.without(&self.leases.failed).without(&self.duplicated)
            }
            _ => InputSet::default(),
        }
    }

    /// Records that `inputs` are about to run on a second node.
    pub(crate) fn mark_duplicated(&mut self, inputs: &InputSet) {
        self.duplicated.add(inputs);
        // The first node may be slow because one of these inputs has just killed it.
        self.suspects.add(inputs);
    }
}

impl Scheduler {
    /// Moves the shards and the URLs of `job` to the `readers` that are running out of them.
    pub(crate) fn plan_stealing(&mut self, now: Time, job: &Job, readers: &Readers) {
        let active = &self.jobs[&job.id];
        if !active.reads_ahead() || active.is_throttled() || active.has_leasable() {
            return;
        }
        let reading = active.reading_nodes();
        let mut thieves =
            Vec::from_iter(readers.nodes.iter().filter(|node| !reading.contains(node)));
        thieves.sort_by_cached_key(|node| active.query_time(node));
        for thief in thieves {
            let active = &self.jobs[&job.id];
            let owned = active.leases.count_of(thief);
            // A straggler that has lost its lease must not take that lease back.
            let is_straggler = owned == 0
                && self.nodes[thief].task.as_ref().is_some_and(|task| task.job == job.id);
            if is_straggler || active.blocked_nodes.contains(thief) {
                continue;
            }
            let mut inputs = InputSet::default();
            if active.has_urls {
                inputs = active.spare_urls(owned);
            }
            if inputs.is_empty() && owned == 0 {
                inputs = active.end_of_longest_lease(thief);
            }
            if inputs.is_empty() && owned == 0 {
                inputs = self.lease_of_straggler(now, job.id, thief);
                // The slower nodes would search the same leases in vain.
                if inputs.is_empty() {
                    return;
                }
            }
            let active = self.jobs.get_mut(&job.id).expect("the job is active");
            // The inputs whose names and locations the leader knows can be leased at once.
            let described = inputs.common(&active.described);
            active.leases.grant(thief, self.files[&job.id].pages.describe(job, &described));
            // The thief must first read the members of shards. Their owner goes on until then.
            active.shard_reads.read_again(job, thief, &inputs.common(&active.in_shards));
        }
    }

    /// Finds a node whose task on images in shards is overdue (a straggler). Marks its inputs as
    /// duplicated, and returns them for the node `thief` to read and compute too.
    fn lease_of_straggler(&mut self, now: Time, job: JobId, thief: &NodeId) -> InputSet {
        let active = self.jobs.get_mut(&job).expect("the job is active");
        let Some(query_time) = active.query_time(thief) else { return InputSet::default() };
        for (name, node) in &self.nodes {
            let Some(task) = node.task.as_ref().filter(|task| task.job == job) else { continue };
            if now < straggles_at(task, query_time) + SHARD_BACKLOG_MIN {
                continue;
            }
            let mut inputs = active.duplicable(name).common(&active.in_shards);
            if !inputs.is_empty() {
                inputs.add(&active.movable(&active.leases.by_node[name]));
                active.mark_duplicated(&inputs);
                return inputs;
            }
        }
        InputSet::default()
    }

    /// Returns the speculative task that is due first, or sets the timer if it is not due yet.
    pub(crate) fn next_speculation(&mut self, now: Time, jobs: &Jobs) -> Option<NextTask> {
        let mut fastest = BTreeMap::new();
        let mut first: Option<(Time, NextTask)> = None;
        for (owner, task) in self.tasks() {
            let job = task.job;
            let thief = fastest.entry(job).or_insert_with(|| self.fastest_free_node(job));
            let Some((query_time, thief)) = *thief else { continue };
            let inputs = self.jobs[&job].duplicable(owner).common(&self.jobs[&job].described);
            let due = straggles_at(task, query_time);
            if !inputs.is_empty() && first.as_ref().is_none_or(|(earliest, _)| due < *earliest) {
                first = Some((due, NextTask { node: thief.clone(), job, inputs }));
            }
        }
        let (due, next) = first?;
        if now < due {
            // A straggler causes no event, so only a timer can notice it.
            self.speculate_at = Some(due);
            return None;
        }
        let active = self.jobs.get_mut(&next.job)?;
        let described = self.files[&next.job].pages.describe(jobs.job(next.job)?, &next.inputs);
        active.leases.grant(&next.node, described);
        active.mark_duplicated(&next.inputs);
        Some(next)
    }

    /// Returns the free node that would run a task of `job` the fastest, with its time per query.
    fn fastest_free_node(&self, job: JobId) -> Option<(Duration, &NodeId)> {
        let active = self.jobs.get(&job).filter(|active| !active.is_throttled())?;
        let capable = self.free_nodes().filter(|(name, node)| active.admits(name, node));
        capable.filter_map(|(name, _)| Some((active.query_time(name)?, name))).min()
    }
}

/// Returns when `task` has run long enough to be duplicated by a node that needs `query_time` per
/// input.
fn straggles_at(task: &AssignedTask, query_time: Duration) -> Time {
    let estimate = query_time * task.inputs.count() as u32;
    task.dispatched + SPECULATION_DELAY_MIN.max(SPECULATION_FACTOR * estimate)
}
