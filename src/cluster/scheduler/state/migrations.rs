//! The jobs in the snapshots of earlier releases, and which of them can resume.
//! [`dlc_types::migrations`] explains the names.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use dlc_messages::datasets::Original;
use dlc_messages::metrics::task_times::TaskTimes;
use dlc_messages::migrations::ModelV1;
use dlc_messages::model::Model;
use dlc_messages::results::LoggedPart;
use dlc_messages::scheduler::{Canary, JobControl};
use dlc_types::calls::Usage;
use dlc_types::encoding::stored::{converted, since};
use dlc_types::job::JobSpec;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::metrics::stages::JobStages;
use dlc_types::migrations::{EPHEMERAL_DATASET, JobSpecV1, OutcomeV4, WarningsV1};
use dlc_types::model::precision::ArithmeticChoices;
use dlc_types::source::listing::{Cursor, CursorId};
use dlc_types::source::omissions::{Skipped, Tally};
use dlc_types::{
    BlobId, Digest, InputSet, JobId, ModelName, NodeId, ServerId, SlidingWindowRate, WallTime,
};
use serde::Deserialize;

use super::latency::LatencyHistogram;
use super::prefixes::Prefixes;
use super::status::{Abort, Status};
use super::{HeldRows, Inputs, Job, Jobs, Listing, Split, Statistics, Writing};

const TABLE_OF_UPLOAD: &str = "since release 0.5, --out DIR/ needs images that the nodes read in \
    place, and this job's images are uploaded. The table keeps the parts that it has. Put the \
    images in a directory or a bucket that the nodes have as `--share`, and choose a new directory \
    for --out. Or write a single file with --out NAME.parquet";
const UNFINISHED: &str = "release 0.1 or 0.2 has begun it, and this release cannot resume it";

impl Job {
    /// Returns why this release cannot resume the job, and what continues it. Such a job gets
    /// neither tasks nor a writer, and fails.
    pub fn obstacle(&self) -> Option<String> {
        let JobSpec { model, dataset, is_migrated, .. } = &self.spec;
        if self.writing.is_some() && self.inputs.stored().is_some() {
            return Some(TABLE_OF_UPLOAD.into());
        }
        if !is_migrated || self.inputs.stored().is_some() {
            return None;
        }
        let command = format!("infer {} {dataset}", model.name);
        Some(match self.spec.parts() {
            _ if self.is_ephemeral() => "its client is gone with release 0.1: use `infer`".into(),
            Some(parts) => format!(
                "{UNFINISHED}. Run `{command} --out {}/` with the same options, which keeps the \
                 table's rows",
                parts.root
            ),
            None => format!("{UNFINISHED}. Run `{command}` with the same options"),
        })
    }

    fn is_ephemeral(&self) -> bool {
        self.spec.dataset == EPHEMERAL_DATASET
    }
}

/// The effects of a [`MigratedChange`](dlc_messages::migrations::MigratedChange).
impl Jobs {
    /// Forgets `job` if it is ephemeral, and otherwise cancels it.
    pub fn release(&mut self, job: JobId) {
        if self.job(job).is_some_and(Job::is_ephemeral) {
            self.jobs.remove(&job);
            self.unfinished.remove(&job);
            self.revision += 1;
        } else {
            // This fails only for a job that has ended anyway.
            let _ = self.control(job, JobControl::Cancel);
        }
    }

    /// Forgets all ephemeral jobs.
    pub fn release_ephemeral(&mut self) {
        let ephemeral = self.unfinished().filter(|job| job.is_ephemeral());
        for job in Vec::from_iter(ephemeral.map(|job| job.id)) {
            self.release(job);
        }
    }

    /// Like [`Jobs::remove_model`], but clients may publish the name again on its first use.
    pub fn forget_model(&mut self, name: &ModelName) {
        self.revision += u64::from(self.models.remove(name).is_some());
    }
}

/// A [`Job`] whose status and statistics are separate fields.
#[derive(Deserialize)]
pub(super) struct JobV4 {
    id: JobId,
    #[serde(deserialize_with = "converted::<2, JobSpecV1, _, _>")]
    spec: JobSpec,
    #[serde(deserialize_with = "converted::<2, ModelV1, _, _>")]
    model: Model,
    submitted: WallTime,
    completed: Option<WallTime>,
    accuracy: Accuracy,
    #[serde(deserialize_with = "converted::<2, WarningsV1, _, _>")]
    warnings: Tally,
    paused: bool,
    cancelled: bool,
    failure: Option<String>,
    #[serde(deserialize_with = "converted::<2, InputsV1, _, _>")]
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
    #[serde(deserialize_with = "since::<2, _, _>")]
    skipped_by_upload: Skipped,
    #[serde(deserialize_with = "since::<3, _, _>")]
    held: BTreeMap<NodeId, HeldRows>,
    #[serde(deserialize_with = "since::<4, _, _>")]
    rate_window_start: Duration,
    #[serde(deserialize_with = "since::<4, _, _>")]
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
    fn from(mut old: JobV4) -> Self {
        if old.spec.dataset == EPHEMERAL_DATASET {
            // Its counts refer to inputs that no page has.
            let JobV4 { id, spec, model, inputs, submitted, submitted_uptime, .. } = old;
            return Cow::Owned(Job::new(id, spec, model, inputs, submitted, submitted_uptime));
        }
        if let Inputs::Listed(listing) = &mut old.inputs
            && let Some(last) = listing.splits.values_mut().next_back()
        {
            last.inputs.end = last.inputs.end.min(old.total as u32);
        }
        Cow::Owned(Job {
            status: old.status(),
            rows: old.rows.into_iter().map(|(input, outcome)| (input, outcome.into())).collect(),
            rows_moved_to: None,
            freed_sample: None,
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

#[derive(Deserialize)]
enum InputsV1 {
    Stored,
    Listed(Box<Listing>),
    Staged { _holder: Option<ServerId> },
}

impl From<InputsV1> for Inputs {
    fn from(old: InputsV1) -> Inputs {
        match old {
            InputsV1::Stored => Inputs::Stored(Default::default()),
            InputsV1::Listed(listing) => Inputs::Listed(*listing),
            InputsV1::Staged { .. } => Inputs::below(EPHEMERAL_DATASET),
        }
    }
}

/// The pages of a listing, in order.
#[derive(Deserialize)]
pub(super) struct PagesV2(Vec<PageV2>);

#[derive(Deserialize)]
struct PageV2 {
    first: u32,
    blob: BlobId,
    digest: Digest,
    id: CursorId,
    cursor: Cursor,
}

impl From<PagesV2> for BTreeMap<u32, Split> {
    /// Each page ends where the next begins. The conversion of the job ends the last page.
    fn from(PagesV2(pages): PagesV2) -> BTreeMap<u32, Split> {
        let mut splits = BTreeMap::new();
        let mut end = u32::MAX;
        for PageV2 { first, blob, digest, id, cursor } in pages.into_iter().rev() {
            splits
                .insert(first, Split { inputs: first..end, page: Some(blob), digest, id, cursor });
            end = first;
        }
        splits
    }
}

/// [`StoredInputs::originals`](super::StoredInputs::originals), after what a table had of the
/// files.
#[derive(Deserialize)]
pub(super) struct OriginalsV5 {
    #[serde(deserialize_with = "since::<2, _, _>")]
    _retained_and_claimed: (Vec<Range<u32>>, Vec<Range<u64>>),
    #[serde(deserialize_with = "since::<2, _, _>")]
    originals: BTreeMap<BlobId, Original>,
}

impl From<OriginalsV5> for BTreeMap<BlobId, Original> {
    fn from(old: OriginalsV5) -> BTreeMap<BlobId, Original> {
        old.originals
    }
}

/// The end of [`StoredInputs`](super::StoredInputs).
#[derive(Deserialize)]
pub(super) struct SkippedV5 {
    #[serde(deserialize_with = "since::<2, _, _>")]
    skipped: Skipped,
    #[serde(deserialize_with = "since::<3, _, _>")]
    _replaced: Vec<(Range<u32>, u64)>,
}

impl From<SkippedV5> for Skipped {
    fn from(old: SkippedV5) -> Skipped {
        old.skipped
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
