//! The replicated state of one job. The module `rows` implements the life cycle of the job's rows.
//!
//! A new row is logged or [held](dlc_messages::scheduler::held), and is sealed once its part is
//! committed. With `--out DIR/`, the writer then moves the parts into the table.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dlc_messages::client::{JobStats, JobStatus};
use dlc_messages::model::Model;
use dlc_messages::results::LoggedPart;
use dlc_messages::results::RowSample;
use dlc_messages::scheduler::Canary;
use dlc_types::encoding::stored::since;
use dlc_types::job::JobSpec;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::model::FileRef;
use dlc_types::outcome::Outcome;
use dlc_types::part_format::{PartFormat, TableFormat};
use dlc_types::source::omissions::{Omissions, Skipped, Tally};
use dlc_types::source::selection::Format;
use dlc_types::{BlobId, InputSet, JobId, NodeId, WallTime};
use serde::{Deserialize, Serialize};

use super::{BATCH_MAX, HeldRows, Inputs, Statistics, WEIGHT_MAX, Writing};
use crate::state::prefixes::Prefixes;
use crate::state::status::{Abort, Status};

/// The replicated state of one inference job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// The job's id. Ids increase in order of submission.
    pub id: JobId,
    /// The job's parameters, with the current weight. The batch size and the weight are at least 1.
    pub spec: JobSpec,
    /// The model that the job runs.
    pub model: Model,
    /// When the job was submitted, by the wall clock of the leader at that time.
    pub submitted: WallTime,
    /// Whether the job is running, paused, stopping or has ended.
    pub(super) status: Status,
    /// How the sealed rows compare with the ground truth.
    pub(crate) accuracy: Accuracy,
    /// The inputs. Their list is freed when the job ends.
    pub inputs: Inputs,
    /// Number of inputs. It grows while they are listed.
    pub total: u64,
    /// The inputs that have a row. Empty once the job has ended.
    pub(crate) done: InputSet,
    /// The inputs whose rows are sealed. Empty once the job has ended.
    pub(super) sealed: InputSet,
    /// The committed parts, until they are moved into the job's table. Empty once the job has
    /// ended.
    pub parts: BTreeMap<BlobId, LoggedPart>,
    /// The progress of writing the job's table (`--out DIR/`), if the job has a table.
    pub writing: Option<Writing>,
    /// The number of times that lost rows were dropped, to be computed again.
    pub(crate) drop_count: u32,
    /// The canaries, the newest first. Empty once the job has ended.
    pub(crate) canaries: VecDeque<Canary>,
    /// The logged rows that are not sealed yet, by input index.
    pub(crate) rows: BTreeMap<u32, Outcome>,
    /// The dictionary of common prefixes with which the job's rows are compressed in the Raft log.
    pub(crate) prefixes: Prefixes,
    /// Number of inputs that have a row, error rows included.
    pub row_count: u64,
    /// Number of error rows.
    pub(crate) errors: u64,
    /// The error rows, counted by cause, of the parts that have left `parts` for the table. Each
    /// part that is still in `parts` has its own counts.
    pub(super) error_causes: Tally,
    /// [`Jobs::uptime`](super::Jobs::uptime) at submission.
    pub(super) submitted_uptime: Duration,
    /// The cluster's uptime when the job got its newest row.
    pub(super) last_row_uptime: Duration,
    /// The cluster's uptime when the job last listed inputs, got a row or stored a file, or when a
    /// user last resumed the job.
    pub(crate) progress_uptime: Duration,
    /// The paths that the upload of the job's dataset has skipped. Unlike `inputs`, this field is
    /// kept after the job ends.
    pub(super) skipped_by_upload: Skipped,
    /// The rows that each worker holds. No entry is empty.
    pub held: BTreeMap<NodeId, HeldRows>,
    /// Where the rows went, once they are [freed](dlc_messages::scheduler::JobCommand::FreeRows).
    pub rows_moved_to: Option<String>,
    /// The last of the freed rows.
    #[serde(deserialize_with = "since::<6, _, _>")]
    pub freed_sample: Option<Box<RowSample>>,
    /// What the job's tasks have measured.
    pub statistics: Statistics,
}

impl Job {
    /// Returns whether a user has paused the job.
    pub(crate) fn is_paused(&self) -> bool {
        self.status == Status::Paused
    }

    /// Returns whether the job was cancelled or has failed. It then accepts no further rows.
    pub fn is_aborted(&self) -> bool {
        self.status.abort().is_some()
    }

    /// Returns why the job has failed.
    pub fn failure(&self) -> Option<&str> {
        match self.status.abort()? {
            Abort::Failed(reason) => Some(reason),
            Abort::Cancelled => None,
        }
    }

    /// Returns when the job's result file was committed.
    pub fn ended_at(&self) -> Option<WallTime> {
        match self.status {
            Status::Ended { at, .. } => Some(at),
            Status::Running | Status::Paused | Status::Stopping(_) => None,
        }
    }

    /// Returns whether the job has ended, whether or not it was aborted.
    pub fn has_ended(&self) -> bool {
        self.ended_at().is_some()
    }

    /// Returns whether the input with this index exists and has a row.
    pub fn has_row(&self, input: u32) -> bool {
        self.done.contains(&input)
    }

    /// Returns the first index from `input` on that has no row.
    pub(crate) fn next_without_row(&self, input: u32) -> u32 {
        self.done.get(&input).map_or(input, |done| done.end)
    }

    /// Returns the first input from `from` on whose row is logged, and not sealed yet.
    pub(crate) fn first_logged_row(&self, from: u32) -> Option<u32> {
        self.rows.range(from..).next().map(|(input, _)| *input)
    }

    /// Returns whether the job's source is still being listed, so that more inputs may be added.
    pub fn is_listing(&self) -> bool {
        !self.is_aborted()
            && self.inputs.listing().is_some_and(|listing| !listing.cursors.is_empty())
    }

    /// Returns whether the nodes should load the job's model. A job with a table waits until it has
    /// found an input to compute, so that a rerun with nothing new starts no runner.
    pub fn needs_model(&self) -> bool {
        // Only a node with the model reads a shard, because it keeps the images that it finds.
        let has_shards = self.inputs.listing().is_some_and(|listing| {
            listing.shard_count > 0 && !listing.source.selection.format().is_text_list()
        });
        self.writing.is_none() || self.total > 0 || has_shards
    }

    /// Returns whether the job accepts no more rows, because every input has a row or the job was
    /// aborted. If the log drops rows, the job computes again.
    pub fn is_done_computing(&self) -> bool {
        self.is_aborted() || self.row_count == self.total && !self.is_listing()
    }

    /// Returns whether the job accepts no more rows, has stored all its rows, and has closed any
    /// table.
    pub fn may_end(&self) -> bool {
        self.is_done_computing() && !self.has_unsealed_rows() && !self.is_writing()
    }

    /// Returns whether some rows are logged or held, and not sealed yet.
    pub fn has_unsealed_rows(&self) -> bool {
        !self.rows.is_empty() || !self.held.is_empty()
    }

    /// Returns whether each row goes into the log, which gives it to the standbys at once. The rows
    /// of any other job are [held](dlc_messages::scheduler::held) in their workers' memory.
    pub fn logs_rows(&self) -> bool {
        // A logged row has only the index of its input, and only the node that reads a shard knows
        // the names of the images in it.
        let format = self.inputs.listing().map(|listing| listing.source.selection.format());
        let lacks_names = matches!(format, Some(Format::Tar | Format::Parquet));
        self.writing.is_none() && self.spec.output.has_small_rows() && !lacks_names
    }

    /// Returns how a part of the job is encoded now. The types of the kept columns may still widen.
    pub fn part_format(&self) -> PartFormat {
        let listing = self.inputs.listing();
        let table = self.spec.parts().map(|parts| TableFormat {
            input_column: listing.and_then(|listing| listing.source.selection.column.clone()),
            embedding_length: parts.embedding_length,
        });
        PartFormat {
            model: self.spec.model.clone(),
            model_record: self.spec.model_record.clone(),
            output: self.spec.output.clone(),
            table,
        }
    }

    /// Returns the SDFS file that names the classes of the job's first model.
    pub fn label_file(&self) -> &FileRef {
        self.spec.output.own_label_set().unwrap_or(&self.model.manifest)
    }

    /// Returns the status that users see.
    ///
    /// `started` says whether the leader has assigned a task of the job, which the log does not
    /// show before the first row.
    pub fn status(&self, started: bool) -> JobStatus {
        match (self.status.abort(), &self.status) {
            (Some(Abort::Failed(_)), _) => JobStatus::Failed,
            (Some(Abort::Cancelled), _) => JobStatus::Cancelled,
            (None, Status::Ended { .. }) => JobStatus::Completed,
            (None, Status::Paused) => JobStatus::Paused,
            (None, _) if started || self.row_count > 0 => JobStatus::InProgress,
            (None, _) => JobStatus::Queued,
        }
    }

    /// Returns the job's run time up to `uptime`, or up to its last row if the job accepts no more
    /// rows.
    pub(crate) fn run_time(&self, uptime: Duration) -> Duration {
        let until = if self.is_done_computing() { self.last_row_uptime } else { uptime };
        until.saturating_sub(self.submitted_uptime)
    }

    /// Returns the time since the job's submission, given the cluster's current `uptime`.
    pub(crate) fn age(&self, uptime: Duration) -> Duration {
        uptime.saturating_sub(self.submitted_uptime)
    }

    /// Returns the time since the job's last progress. `uptime` is the cluster's current run time.
    pub(crate) fn idle_time(&self, uptime: Duration) -> Duration {
        uptime.saturating_sub(self.progress_uptime)
    }

    /// Iterates over the blobs of the job's model, postprocessor parameters and uploaded input
    /// list.
    pub(crate) fn model_blobs(&self) -> impl Iterator<Item = BlobId> {
        let files = self.model.files();
        files.chain(&self.spec.output.parameters).chain(&self.spec.uploaded).map(|file| file.blob)
    }

    /// Returns the entries of the job's dataset that have been skipped so far, because they are not
    /// inputs.
    pub fn skipped(&self) -> &Skipped {
        self.inputs.listing().map_or(&self.skipped_by_upload, |listing| &listing.skipped)
    }

    /// Returns the job's error rows and skipped entries so far, counted by cause.
    pub fn omissions(&self) -> Omissions {
        let mut errors = self.error_causes.clone();
        self.parts.values().for_each(|part| errors.merge(&part.errors));
        Omissions { errors, skipped: self.skipped().clone() }
    }

    /// Returns the job's statistics at `uptime`.
    ///
    /// `assigned` has the nodes that this leader gave a task of the job in the last 10 s.
    /// `assigned_nodes` in the result also has the nodes that finished a task in that time. It is
    /// empty once the job accepts no more rows.
    pub(crate) fn stats(&self, uptime: Duration, mut assigned: BTreeSet<NodeId>) -> JobStats {
        assigned.extend(self.statistics.recent_nodes(uptime).cloned());
        let latency = self.statistics.latency();
        let millis = |time: Duration| time.as_millis() as u64;
        let run_time = millis(self.run_time(uptime)).max(1);
        JobStats {
            job: self.id,
            count: self.row_count,
            total: self.total,
            estimated_total: self.estimate_total(),
            served: self.row_count,
            errors: self.errors,
            mean: latency.mean(),
            std: latency.std(),
            p25: latency.percentile(25),
            p75: latency.percentile(75),
            p99: latency.percentile(99),
            rate_10s: self.recent_rate(uptime),
            rate_total: self.row_count as f64 * 1_000.0 / run_time as f64,
            seconds: run_time as f64 / 1_000.0,
            assigned_nodes: if self.is_done_computing() {
                Vec::new()
            } else {
                Vec::from_iter(assigned)
            },
        }
    }

    /// Returns [`JobStats::estimated_total`].
    pub(crate) fn estimate_total(&self) -> Option<u64> {
        self.inputs.listing().filter(|_| self.is_listing())?.estimate_total(self.total)
    }

    /// Returns the queries per second in the 10 s before `uptime`, or since a job last began or
    /// resumed if that is later.
    pub fn recent_rate(&self, uptime: Duration) -> f64 {
        self.statistics.recent_rate(uptime, self.is_done_computing())
    }
}

/// The effects of log entries on a job that has not ended. See the methods of `Jobs`.
impl Job {
    pub(super) fn new(
        id: JobId,
        mut spec: JobSpec,
        model: Model,
        inputs: Inputs,
        at: WallTime,
        uptime: Duration,
    ) -> Job {
        spec.batch_size = spec.batch_size.map(|size| size.clamp(1, BATCH_MAX));
        spec.weight = spec.weight.clamp(1, WEIGHT_MAX);
        Job {
            id,
            writing: spec.parts().map(|_| Writing::default()),
            spec,
            model,
            submitted: at,
            status: Status::Running,
            accuracy: Accuracy::default(),
            skipped_by_upload: inputs.stored().map(|list| list.skipped.clone()).unwrap_or_default(),
            total: inputs.stored().map_or(0, |list| list.files.len() as u64),
            inputs,
            done: InputSet::default(),
            sealed: InputSet::default(),
            parts: BTreeMap::new(),
            held: BTreeMap::new(),
            drop_count: 0,
            canaries: VecDeque::new(),
            rows: BTreeMap::new(),
            prefixes: Prefixes::default(),
            row_count: 0,
            errors: 0,
            error_causes: Tally::default(),
            progress_uptime: uptime,
            submitted_uptime: uptime,
            last_row_uptime: uptime,
            rows_moved_to: None,
            freed_sample: None,
            statistics: Statistics::new(uptime),
        }
    }

    pub(super) fn fail(&mut self, reason: String) -> bool {
        // The leader has decided this from an older state. The first cause stays, and a job that
        // has finished meanwhile keeps its result.
        if self.is_aborted() || self.may_end() {
            return false;
        }
        self.status.stop(Abort::Failed(reason));
        true
    }

    pub(super) fn complete(&mut self, at: WallTime) -> bool {
        if !self.may_end() {
            return false;
        }
        self.status.end(at);
        self.error_causes = self.omissions().errors;
        // Free what only a running job needs, because an ended job stays in every Raft snapshot.
        self.parts.clear();
        self.canaries.clear();
        self.inputs.clear();
        self.done = InputSet::default();
        self.sealed = InputSet::default();
        self.prefixes = Prefixes::default();
        self.statistics.forget_nodes();
        true
    }
}
