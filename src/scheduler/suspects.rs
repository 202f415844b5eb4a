//! Keeps an input that crashes its decoder from killing one node after another.
//!
//! A death says nothing about its cause: an input, the OOM killer, or an operator. So no input is
//! ever blamed for one. Instead, all that the node may have been decoding becomes *suspect*, and
//! nodes decode in subprocesses until every suspect has a row. A poisonous input then kills only a
//! subprocess, which its node reports as an ordinary error. A healthy one gets its ordinary row.
//!
//! Nothing is logged or saved: a new leader suspects all inputs of the jobs that it inherits.

use std::collections::BTreeMap;

use dlc_protocol::types::JobId;

use crate::Scheduler;
use crate::jobs::Jobs;

/// Beyond the last input of any job.
const WHOLE_JOB: u32 = u32::MAX;

/// The inputs that may have killed a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspects {
    /// For each job, the index before which its inputs are suspect.
    ends: BTreeMap<JobId, u32>,
}

impl Suspects {
    /// Returns whether any suspect lacks a row. All jobs count, because a node prefetches the
    /// inputs of several.
    pub(crate) fn need_isolation(&self, jobs: &Jobs) -> bool {
        self.ends.iter().any(|(id, end)| {
            jobs.job(*id)
                .is_some_and(|job| job.completed.is_none() && job.next_without_row(0) < *end)
        })
    }
}

impl Scheduler {
    /// Suspects all inputs of the unfinished jobs, since the previous leader may have died of any.
    /// Call it before the first assignment, once the entries of earlier terms are applied.
    pub fn handle_takeover(&mut self, jobs: &Jobs) {
        self.suspects.ends = jobs.unfinished().map(|job| (job.id, WHOLE_JOB)).collect();
    }

    /// Suspects all inputs that may have been assigned or hinted, because a node has died or hangs.
    /// The second time it suspects the whole job, which may have many poisonous inputs.
    pub(crate) fn handle_node_failure(&mut self) {
        let ends = self.jobs.iter().map(|(id, active)| {
            let is_repeated = self.suspects.ends.contains_key(id);
            (*id, if is_repeated { WHOLE_JOB } else { active.backlog.window_end() })
        });
        self.suspects = Suspects { ends: ends.collect() };
    }
}
