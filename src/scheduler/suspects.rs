//! Keeps an input that crashes its decoder from killing one node after another.
//!
//! A death says nothing about its cause: an input, the OOM killer, or an operator. So no input is
//! ever blamed for one. Instead, all that the node may have been decoding becomes *suspect*, and
//! nodes decode in subprocesses until every suspect has a row. A poisonous input then kills only a
//! subprocess, which its node reports as an ordinary error. A healthy one gets its ordinary row.
//!
//! Nothing is logged or saved: a new leader suspects all inputs of the jobs that it inherits.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::types::{JobId, Time};

use crate::Scheduler;
use crate::jobs::{Job, Jobs};

/// For this long after a failure all ephemeral jobs are suspect, because a client whose node has
/// died submits its images again in a new job.
const RESUBMISSION_WINDOW: Duration = Duration::from_secs(60);
/// Beyond the last input of any job.
const WHOLE_JOB: u32 = u32::MAX;

/// The inputs that may have killed a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspects {
    /// For each job, the index before which its inputs are suspect.
    ends: BTreeMap<JobId, u32>,
    last_failure: Option<Time>,
}

impl Suspects {
    /// Returns whether any suspect lacks a row. All jobs count, because a node prefetches the
    /// inputs of several.
    pub(crate) fn need_isolation(&self, now: Time, jobs: &Jobs) -> bool {
        let Some(last_failure) = self.last_failure else {
            return false;
        };
        let is_recent = now.since(last_failure) < RESUBMISSION_WINDOW;
        let has_suspect = |job: &Job| {
            let end = self.ends.get(&job.id).copied().unwrap_or(0);
            job.next_without_row(0) < end || (is_recent && job.is_ephemeral())
        };
        jobs.unfinished().any(has_suspect)
    }
}

impl Scheduler {
    /// Suspects all inputs of the unfinished jobs, since the previous leader may have died of any.
    /// Call it before the first assignment, once the entries of earlier terms are applied.
    pub fn handle_takeover(&mut self, now: Time, jobs: &Jobs) {
        self.suspects.ends = jobs.unfinished().map(|job| (job.id, WHOLE_JOB)).collect();
        if !self.suspects.ends.is_empty() {
            self.suspects.last_failure = Some(now);
        }
    }

    /// Suspects all inputs that may have been assigned or hinted, because a node has died or hangs.
    /// The second time it suspects the whole job, which may have many poisonous inputs.
    pub(crate) fn handle_node_failure(&mut self, now: Time) {
        let ends = self.jobs.iter().map(|(id, active)| {
            let is_repeated = self.suspects.ends.contains_key(id);
            (*id, if is_repeated { WHOLE_JOB } else { active.backlog.window_end() })
        });
        self.suspects = Suspects { ends: ends.collect(), last_failure: Some(now) };
    }
}
