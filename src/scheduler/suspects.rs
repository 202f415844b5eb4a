//! Keeps an input that crashes its decoder from killing one node after another.
//!
//! A death says nothing about its cause: an input, the OOM killer, or an operator. So no input is
//! ever blamed for a death. Instead, the inputs that the node had leased become *suspect*, and a
//! node decodes in subprocesses while it owns a suspect. A poisonous input then kills only a
//! subprocess, which its node reports as an ordinary error. A healthy input gets its ordinary row.
//!
//! Suspicion expires with those rows, and not after some time. Otherwise a model that is slow to
//! load would outlast the suspicion, and the same input would kill the node again.

use dlc_protocol::types::NodeId;

use crate::jobs::Jobs;
use crate::{ActiveJob, Scheduler};

/// A new leader does not know the leases of its predecessor's node. Files are leased in order, so
/// what that node was decoding lies before the job's last row, or shortly after that row.
const INPUTS_AFTER_TAKEOVER: u32 = 10_000;
/// A dataset with one poisonous input often has more. So if a suspect fails, this many later inputs
/// become suspect too.
const INPUTS_AFTER_ERROR: u32 = 100_000;

impl ActiveJob {
    /// Records that `input` has failed in a way that could be the crash of a subprocess.
    pub(crate) fn widen_suspicion(&mut self, input: u32) {
        if self.suspects.contains(&input) {
            self.suspects.insert(0..input.saturating_add(INPUTS_AFTER_ERROR));
        }
    }
}

impl Scheduler {
    /// Suspects the inputs of which the previous leader may have died. Call it before the first
    /// assignment, once the entries of earlier terms are applied.
    pub fn handle_takeover(&mut self, jobs: &Jobs) {
        self.handle_applied(jobs);
        for (id, active) in &mut self.jobs {
            let job = jobs.job(*id).expect("an active job is in the log");
            let reached = job.done.last().map_or(0, |rows| rows.end);
            active.suspects.insert(0..reached.saturating_add(INPUTS_AFTER_TAKEOVER));
            // Each known range of a shard was leased to some node, however far ahead it lies.
            active.suspects.add(&active.in_shards);
        }
    }

    /// Suspects all inputs that `node` owns, because the node has died or hangs.
    pub(crate) fn suspect_leases(&mut self, node: &NodeId) {
        for active in self.jobs.values_mut() {
            if let Some(lease) = active.leases.by_node.get(node) {
                active.suspects.add(&lease.inputs);
                // An idle node may have stolen the poisonous input before the death was known.
                active.suspects.add(&lease.withdrawn);
            }
        }
    }

    /// Returns whether `node` owns a suspect. Any job counts, because a node decodes ahead for
    /// several jobs, but it decodes nothing for a paused job.
    pub(crate) fn needs_isolation(&self, node: &NodeId) -> bool {
        let running = self.jobs.values().filter(|active| !active.paused);
        running.filter(|active| !active.suspects.is_empty()).any(|active| {
            let lease = active.leases.by_node.get(node);
            lease.is_some_and(|lease| lease.inputs.intersects(&active.suspects))
        })
    }
}
