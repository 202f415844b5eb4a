//! Reads a job from a snapshot of release 0.4, in which its status and its statistics were separate
//! fields. See `src/FORMATS.md`.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dlc_messages::metrics::task_times::TaskTimes;
use dlc_messages::model::Model;
use dlc_messages::results::LoggedPart;
use dlc_messages::scheduler::Canary;
use dlc_types::calls::Usage;
use dlc_types::job::JobSpec;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::metrics::stages::JobStages;
use dlc_types::model::precision::ArithmeticChoices;
use dlc_types::outcome::OutcomeV4;
use dlc_types::source::omissions::{Skipped, Tally};
use dlc_types::{BlobId, InputSet, JobId, NodeId, SlidingWindowRate, WallTime};
use serde::Deserialize;

use super::latency::LatencyHistogram;
use super::prefixes::Prefixes;
use super::status::{Abort, Status};
use super::{HeldRows, Inputs, Job, Statistics, Writing};

#[derive(Deserialize)]
pub(super) struct JobV4 {
    id: JobId,
    spec: JobSpec,
    model: Model,
    submitted: WallTime,
    completed: Option<WallTime>,
    accuracy: Accuracy,
    warnings: Tally,
    paused: bool,
    cancelled: bool,
    failure: Option<String>,
    inputs: Inputs,
    total: u64,
    done: InputSet,
    sealed: InputSet,
    parts: BTreeMap<BlobId, LoggedPart>,
    writing: Option<Writing>,
    drop_count: u32,
    canaries: VecDeque<Canary>,
    rows: BTreeMap<u32, OutcomeV4>,
    prefixes: Prefixes,
    allocated: BTreeMap<NodeId, Duration>,
    row_count: u64,
    errors: u64,
    error_causes: Tally,
    submitted_uptime: Duration,
    last_row_uptime: Duration,
    progress_uptime: Duration,
    latency: LatencyHistogram,
    task_times: TaskTimes,
    stages: JobStages,
    largest_task: u32,
    throughput: SlidingWindowRate,
    skipped_by_upload: Skipped,
    held: BTreeMap<NodeId, HeldRows>,
    rate_window_start: Duration,
    choices: ArithmeticChoices,
}

impl JobV4 {
    fn status(&self) -> Status {
        let mut status = if self.paused { Status::Paused } else { Status::Running };
        // A failed job was also marked as cancelled.
        if let Some(reason) = &self.failure {
            status.stop(Abort::Failed(reason.clone()));
        } else if self.cancelled {
            status.stop(Abort::Cancelled);
        }
        if let Some(at) = self.completed {
            status.end(at);
        }
        status
    }
}

impl From<JobV4> for Cow<'_, Job> {
    fn from(old: JobV4) -> Self {
        Cow::Owned(Job {
            status: old.status(),
            rows: old.rows.into_iter().map(|(input, outcome)| (input, outcome.into())).collect(),
            rows_moved_to: None,
            statistics: Statistics {
                warnings: old.warnings,
                allocated: old.allocated,
                latency: old.latency,
                task_times: old.task_times,
                stages: old.stages,
                largest_task: old.largest_task,
                throughput: old.throughput,
                rate_window_start: old.rate_window_start,
                choices: old.choices,
                usage: Usage::default(),
            },
            id: old.id,
            spec: old.spec,
            model: old.model,
            submitted: old.submitted,
            accuracy: old.accuracy,
            inputs: old.inputs,
            total: old.total,
            done: old.done,
            sealed: old.sealed,
            parts: old.parts,
            writing: old.writing,
            drop_count: old.drop_count,
            canaries: old.canaries,
            prefixes: old.prefixes,
            row_count: old.row_count,
            errors: old.errors,
            error_causes: old.error_causes,
            submitted_uptime: old.submitted_uptime,
            last_row_uptime: old.last_row_uptime,
            progress_uptime: old.progress_uptime,
            skipped_by_upload: old.skipped_by_upload,
            held: old.held,
        })
    }
}

#[cfg(test)]
mod tests {
    use dlc_messages::client::JobStatus;
    use dlc_types::outcome::Outcome;

    use super::*;

    /// Returns a running job without rows. `tests/cluster/upgrade.rs` reads a real snapshot.
    fn running() -> JobV4 {
        let job = crate::tests::one_job(2, 1).job(JobId(0)).cloned().unwrap();
        JobV4 {
            id: job.id,
            spec: job.spec,
            model: job.model,
            submitted: job.submitted,
            completed: Default::default(),
            accuracy: Default::default(),
            warnings: Default::default(),
            paused: Default::default(),
            cancelled: Default::default(),
            failure: Default::default(),
            inputs: job.inputs,
            total: Default::default(),
            done: Default::default(),
            sealed: Default::default(),
            parts: Default::default(),
            writing: Default::default(),
            drop_count: Default::default(),
            canaries: Default::default(),
            rows: Default::default(),
            prefixes: Default::default(),
            allocated: Default::default(),
            row_count: Default::default(),
            errors: Default::default(),
            error_causes: Default::default(),
            submitted_uptime: Default::default(),
            last_row_uptime: Default::default(),
            progress_uptime: Default::default(),
            latency: Default::default(),
            task_times: Default::default(),
            stages: Default::default(),
            largest_task: Default::default(),
            throughput: Default::default(),
            skipped_by_upload: Default::default(),
            held: Default::default(),
            rate_window_start: Default::default(),
            choices: Default::default(),
        }
    }

    #[test]
    fn the_four_fields_become_one_status() {
        let status = |old: JobV4| Cow::<Job>::from(old).status(true);
        assert_eq!(status(JobV4 { paused: true, ..running() }), JobStatus::Paused);
        let cancelled = || JobV4 { paused: true, cancelled: true, ..running() };
        assert_eq!(status(cancelled()), JobStatus::Cancelled);
        let completed = Some(WallTime(1));
        let failed = JobV4 { failure: Some("why".into()), completed, ..cancelled() };
        let job = Cow::<Job>::from(failed);
        assert_eq!((job.failure(), job.ended_at()), (Some("why"), completed));
    }

    #[test]
    fn a_logged_row_keeps_its_meaning() {
        // This is how release 0.4 has encoded its seventh variant.
        let old: OutcomeV4 = dlc_types::decode(&dlc_types::encode(&(6_u32, "empty"))).unwrap();
        let job = Cow::<Job>::from(JobV4 { rows: [(1, old)].into(), ..running() });
        assert_eq!(job.rows[&1], Outcome::Undecodable("empty".into()));
    }
}
