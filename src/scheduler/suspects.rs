//! Keeps an input that crashes its decoder from killing one node after another.
//!
//! A node's death says nothing about its cause: an input, the OOM killer, or an operator. So no
//! input is ever blamed for a death. Instead, the inputs that the node had leased become *suspect*,
//! and a node decodes in subprocesses while it owns a suspect. A poisonous input then kills only a
//! subprocess, which its node reports as an ordinary error. A healthy input gets its ordinary row.
//!
//! An input stays suspect until it has a row, and not for a fixed time. Otherwise a model that is
//! slow to load would outlast the suspicion, and the same input would kill the node again.

use dlc_protocol::types::NodeId;

use crate::state::Jobs;
use crate::{ActiveJob, Scheduler};

/// The number of inputs after a job's last row that a new leader suspects of having crashed the
/// previous leader. The leases of that node are unknown, but files are leased in order, so the node
/// was decoding inputs before the last row or shortly after it.
const INPUTS_AFTER_TAKEOVER: u32 = 10_000;
/// When an input that is suspected of crashing a node fails, this many later inputs are also
/// decoded in subprocesses. A dataset with one input that crashes the decoder often has more.
const INPUTS_AFTER_ERROR: u32 = 100_000;

impl ActiveJob {
    /// Records that `input` has failed in a way that could be the crash of a subprocess. If it was
    /// already suspected of crashing a node, all earlier inputs and many later inputs become
    /// suspect too, so that they are decoded in subprocesses.
    pub(crate) fn widen_suspicion(&mut self, input: u32) {
        if self.suspects.contains(&input) {
            self.suspects.insert(0..input.saturating_add(INPUTS_AFTER_ERROR));
        }
    }
}

impl Scheduler {
    /// Marks the inputs that may have crashed the previous leader as suspect, so that they are
    /// decoded in subprocesses. Call this before the first assignment, once the entries of earlier
    /// terms are applied.
    pub fn handle_takeover(&mut self, jobs: &Jobs) {
        self.handle_applied(jobs);
        for (id, active) in &mut self.jobs {
            let job = jobs.job(*id).expect("an active job is in the log");
            let reached = job.done.last().map_or(0, |rows| rows.end);
            active.suspects.insert(0..reached.saturating_add(INPUTS_AFTER_TAKEOVER));
            // Inputs in shards, such as tar archives, are all suspect: each known range of a shard
            // was leased to some node, however far beyond the last row it lies.
            active.suspects.add(&active.in_shards);
        }
    }

    /// Marks all inputs leased to `node` as suspect, so that they are decoded in subprocesses. One
    /// of them may have crashed or hung the node.
    pub(crate) fn suspect_leases(&mut self, node: &NodeId) {
        for active in self.jobs.values_mut() {
            if let Some(lease) = active.leases.by_node.get(node) {
                // A node decodes ahead, so the cause need not be in its running task.
                active.suspects.add(&lease.inputs);
                // An idle node may have stolen the poisonous input before the death was known.
                active.suspects.add(&lease.withdrawn);
            }
        }
    }

    /// Returns whether `node` must decode in subprocesses, because it owns an input that may have
    /// crashed a node. All jobs that are not paused count, because a node decodes ahead for several
    /// jobs.
    pub(crate) fn needs_isolation(&self, node: &NodeId) -> bool {
        let running = self.jobs.values().filter(|active| !active.paused);
        running.filter(|active| !active.suspects.is_empty()).any(|active| {
            let lease = active.leases.by_node.get(node);
            lease.is_some_and(|lease| lease.inputs.intersects(&active.suspects))
        })
    }
}
