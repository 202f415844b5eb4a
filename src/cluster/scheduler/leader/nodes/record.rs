//! What the leader knows about the worker on one node.
//!
//! A status carries a *token*, a counter that the worker increments with each result. Its high bits
//! rise when the node restarts.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_messages::scheduler::{TaskReport, WorkerReport, WorkerStatus};
use dlc_types::failure::LoadFailure;
use dlc_types::model::ModelKey;
use dlc_types::source::listing::Access;
use dlc_types::{JobId, Time};

use crate::leader::task::AssignedTask;
use crate::load_waits::LoadWaits;
use crate::state::BATCH_MAX;
use crate::worker::{INCARNATION_SHIFT, STATUS_INTERVAL};

/// The number of rounds that an automatically sized task may have, even if that exceeds
/// [`BATCH_MAX`]. A GPU idles between two tasks, and a fast one computes this many batches a second.
const LARGE_TASK_ROUNDS: usize = 64;
/// Maximum number of inputs in an automatically sized task.
pub(crate) const LARGE_TASK_INPUTS_MAX: usize = 16_384;

/// One node's status, task and load wait.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkerRecord {
    /// The node's last status in this term.
    status: Option<WorkerStatus>,
    task: Option<AssignedTask>,
    /// The job of the node's last task, and when the result of that task arrived.
    idle_since: Option<(JobId, Time)>,
    /// The job and the input of the node's last accepted row, until the log has that row.
    unlogged_row: Option<(JobId, u32)>,
    /// When the node continues with the images that a task has left unfinished. Until then, other
    /// jobs have priority.
    continue_at: Time,
    load_waits: LoadWaits,
    /// When the node's load wait ends at the latest. `None` if it does not wait.
    load_wait_end: Option<Time>,
}

/// The node's status.
impl WorkerRecord {
    pub(crate) fn status(&self) -> Option<&WorkerStatus> {
        self.status.as_ref()
    }

    pub(crate) fn has_loaded(&self, model: &ModelKey) -> bool {
        self.status().is_some_and(|status| status.models.contains_key(model))
    }

    pub(crate) fn load_failure(&self, model: &ModelKey) -> Option<&LoadFailure> {
        self.status()?.failed_models.get(model)
    }

    /// Returns what the node's last check of the directory of `job` has found.
    pub(crate) fn access(&self, job: JobId) -> Option<&Access> {
        self.status()?.sources.get(&job)
    }

    pub(crate) fn shares(&self) -> &[String] {
        self.status().map_or(&[], |status| &status.shares)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.status().is_some_and(|status| status.is_draining)
    }

    /// Returns the most images that the node processes at once, with any of its models.
    pub(crate) fn parallelism(&self) -> usize {
        let Some(status) = self.status() else { return 1 };
        let on_gpus = status.models.values().filter_map(|placement| placement.parallelism);
        on_gpus.fold(status.parallelism.max(1), u16::max).into()
    }

    /// Returns the number of images that the node's CPU processes at once.
    pub(crate) fn cpu_parallelism(&self) -> usize {
        self.status().map_or(1, |status| status.parallelism.max(1)).into()
    }

    /// Returns the number of images that the node's GPUs process at once, if they have `model`.
    pub(crate) fn gpu_parallelism(&self, model: &ModelKey) -> Option<usize> {
        Some(self.status()?.models.get(model)?.parallelism?.max(1).into())
    }

    /// Returns the maximum task size on this node for a job without a batch size.
    pub(crate) fn task_size_max(&self) -> usize {
        (LARGE_TASK_ROUNDS * self.parallelism()).clamp(BATCH_MAX as usize, LARGE_TASK_INPUTS_MAX)
    }

    /// Returns whether `report` has no news about the node itself, and no failed input.
    pub(crate) fn is_routine(&self, report: &WorkerReport) -> bool {
        let Some(earlier) = &self.status else { return false };
        let status = &report.status;
        let has_failures = report.result.as_ref().is_some_and(|result| !result.failures.is_empty());
        // A draining node awaits an answer to each report.
        !has_failures
            && !self.is_late()
            && !status.is_draining
            && incarnation(earlier) == incarnation(status)
            && earlier.is_draining == status.is_draining
            && earlier.models == status.models
            && earlier.failed_models == status.failed_models
            && earlier.overdue_models == status.overdue_models
            && earlier.sources == status.sources
            && earlier.writable == status.writable
            && earlier.writers == status.writers
    }

    /// Returns whether `status` predates the node's last known status. For a given token, the node
    /// is first idle and then running.
    pub(crate) fn is_stale(&self, status: &WorkerStatus) -> bool {
        let Some(previous) = &self.status else { return false };
        if status.token < previous.token {
            return true;
        }
        let Some(task) = &self.task else { return false };
        status.running.is_none() && task.is_confirmed() && task.token() == status.token
    }

    /// Stores `status`, and returns whether it shows that the node has restarted.
    pub(crate) fn update_status(&mut self, status: WorkerStatus) -> bool {
        let has_restarted =
            self.status().is_some_and(|old| incarnation(old) < incarnation(&status));
        self.status = Some(status);
        if has_restarted {
            self.load_waits = LoadWaits::default();
        }
        has_restarted
    }
}

/// The node's task.
impl WorkerRecord {
    pub(crate) fn task(&self) -> Option<&AssignedTask> {
        self.task.as_ref()
    }

    pub(crate) fn task_mut(&mut self) -> Option<&mut AssignedTask> {
        self.task.as_mut()
    }

    /// Returns the node's task if it belongs to `job`, and is not late.
    pub(crate) fn timely_task(&self, job: JobId) -> Option<&AssignedTask> {
        self.task().filter(|task| task.job() == job && !task.is_late())
    }

    pub(crate) fn is_late(&self) -> bool {
        self.task().is_some_and(AssignedTask::is_late)
    }

    /// Returns whether the node can begin a task.
    pub(crate) fn is_free(&self) -> bool {
        self.task.is_none() && !self.is_in_load_wait()
    }

    pub(crate) fn begin_task(&mut self, task: AssignedTask) {
        assert!(self.task.is_none(), "a node gets a second task (guarantee P8)");
        self.task = Some(task);
    }

    /// Ends the node's task without a result.
    pub(crate) fn drop_task(&mut self) -> Option<AssignedTask> {
        self.task.take()
    }

    /// Ends the node's task, even a late one, if `report` is its result.
    pub(crate) fn finish_task(&mut self, now: Time, report: &TaskReport) -> Option<AssignedTask> {
        let task = self.task.take_if(|task| task.id() == report.id)?;
        self.idle_since = Some((task.job(), now));
        Some(task)
    }

    /// Returns whether the node, which has just reported that it is idle, will never send the
    /// result of its task. `model` is the task's model, or `None` if its job has ended.
    pub(crate) fn has_lost_task(&self, now: Time, model: Option<&ModelKey>) -> bool {
        let Some((task, status)) = self.task().zip(self.status()) else { return false };
        // The task has ended, so its result was lost.
        if status.token > task.token() {
            return true;
        }
        // The report may just have crossed the assignment on its way. But a node that lacks the
        // model rejects the task, which would then be sent forever.
        let lacks_model = model.is_none_or(|model| !self.has_loaded(model));
        lacks_model && task.age(now) >= STATUS_INTERVAL
    }

    /// Returns how long the node has been idle, if its last task was of `job`.
    pub(crate) fn idle_time(&self, now: Time, job: JobId) -> Option<Duration> {
        let (last, since) = self.idle_since?;
        (last == job).then(|| now.since(since))
    }

    /// Gives the node to the jobs without unfinished inputs until `time`, if they have work for it.
    pub(crate) fn yield_until(&mut self, time: Time) {
        self.continue_at = time;
    }

    pub(crate) fn may_continue(&self, now: Time) -> bool {
        self.continue_at <= now
    }

    pub(crate) fn record_row(&mut self, job: JobId, input: u32) {
        self.unlogged_row = Some((job, input));
    }

    /// Forgets the node's last row, unless it `is_unlogged` still.
    pub(crate) fn forget_logged_row(&mut self, is_unlogged: impl Fn(JobId, u32) -> bool) {
        self.unlogged_row.take_if(|(job, input)| !is_unlogged(*job, *input));
    }

    /// Returns whether the log has yet to apply the last rows that were accepted from the node.
    pub(crate) fn has_unlogged_rows(&self) -> bool {
        self.unlogged_row.is_some()
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.task().and_then(AssignedTask::resend_at).into_iter().chain(self.load_wait_end).min()
    }
}

/// The node's [load wait](crate::load_waits).
impl WorkerRecord {
    pub(crate) fn is_in_load_wait(&self) -> bool {
        self.load_wait_end.is_some()
    }

    /// Returns the model for which the node waits longest, if it waits.
    pub(crate) fn awaited_model(&self, now: Time) -> Option<&ModelKey> {
        Some(self.load_waits.longest(now)?.0)
    }

    /// Begins or ends the wait for the `needed` models.
    pub(crate) fn update_load_wait(&mut self, now: Time, needed: BTreeSet<&ModelKey>) {
        let Some(status) = &self.status else { return };
        self.load_waits.update(now, needed, &status.models);
        for model in &status.overdue_models {
            self.load_waits.stop_waiting(model);
        }
        self.load_wait_end = self.load_waits.longest(now).map(|(_, end)| end);
    }

    /// Ends the wait if its time is up. Returns whether it was.
    pub(crate) fn expire_load_wait(&mut self, now: Time) -> bool {
        self.load_wait_end.take_if(|end| *end <= now).is_some()
    }
}

fn incarnation(status: &WorkerStatus) -> u64 {
    status.token >> INCARNATION_SHIFT
}
