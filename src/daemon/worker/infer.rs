//! The `infer` thread: runs each task as one [`Pass`] of the model over the task's images, and
//! reports its result.
//!
//! A node runs only one task at a time: this thread is sequential, and the state machine accepts no
//! second task. Retries are left to the coordinator, which can choose another node.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dlc_node::io::NodeEvent;
use dlc_predictor::{Pass, PassResult, PrecisionChecks, Quarantine, RowSize};
use dlc_protocol::Counter;
use dlc_protocol::model::ModelKey;
use dlc_protocol::model::precision::ArithmeticChoice;
use dlc_protocol::scheduler::AssignmentId;
use dlc_protocol::scheduler::held::TASK_ROW_BYTES_MAX;
use dlc_protocol::scheduler::task::TaskResult;
use dlc_protocol::types::{JobId, Time};
use dlc_util::priority::Priority;
use dlc_util::small_lru::SmallLru;
use parking_lot::Mutex;

use super::load::ModelCache;
use crate::shared::{Resumption, Shared};

/// Maximum time that a task spends on tiles and crops. The task then leaves its images unfinished,
/// so that the node can serve other jobs, and does not look hung.
const TIME_SLICE: Duration = Duration::from_secs(2);
/// How often an idle node drops the partly processed images that no task has continued in time.
const EXPIRY_PERIOD: Duration = Duration::from_secs(30);
/// The number of jobs whose [`JobFindings`] a node remembers.
const JOBS_MAX: usize = 1_024;

/// What the earlier tasks of a job have found out on this node.
#[derive(Default)]
struct JobFindings {
    quarantine: Mutex<Quarantine>,
    checks: Arc<PrecisionChecks>,
    /// The arithmetic after the previous task, whose reasons are in the log already.
    choice: ArithmeticChoice,
}

/// A task for the `infer` thread. Its decoded images arrive through the queue `pass.feed`.
pub(crate) struct InferenceTask {
    pub(crate) id: AssignmentId,
    pub(crate) job: JobId,
    pub(crate) model: ModelKey,
    pub(crate) pass: Pass,
    /// When this node received the task.
    pub(crate) assigned_at: Time,
    /// How long the task waited for files from other nodes. The `preprocess` thread sets this value
    /// before it closes the queue of decoded images.
    pub(crate) waited: Arc<OnceLock<Duration>>,
    /// The model, output settings and inputs that a later task must share to resume the tiles or
    /// crops that this task leaves unfinished. `None` without tiles or crops.
    pub(crate) resumption: Option<Resumption>,
}

impl InferenceTask {
    fn run(&mut self, findings: &mut JobFindings, shared: &Shared) -> TaskResult {
        self.pass.checks = findings.checks.clone();
        self.pass.time_slice = TIME_SLICE;
        self.pass.row_size = RowSize::Limited;
        self.pass.row_bytes_max = TASK_ROW_BYTES_MAX;
        let PassResult { mut outcomes, runner_failure, unfinished, warnings, times, .. } =
            self.pass.run(&findings.quarantine, |size| {
                shared.inference.begin_batch();
                shared.counters.add(Counter::ImagesClassified, size as u64);
            });
        let finished = shared.clock.now();
        shared.inference.end_batch(finished);
        let elapsed = finished.since(self.assigned_at);
        shared.counters.increment(Counter::Tasks);
        shared.counters.add(Counter::TaskUs, elapsed.as_micros() as u64);

        outcomes.sort_by_key(|(index, _)| *index);
        let waited = self.waited.get().copied().unwrap_or_default();
        let mut result = TaskResult::new(self.id, outcomes, waited);
        result.duration = elapsed;
        result.runner_failure = runner_failure;
        result.stages = times.stages(elapsed);
        result.choice = findings.checks.choice(&self.pass.model);
        let earlier = std::mem::replace(&mut findings.choice, result.choice.clone());
        for reason in
            result.choice.reasons.iter().filter(|reason| !earlier.reasons.contains(reason))
        {
            log::info!("job {}: {reason}", self.job);
        }
        for (index, warning) in warnings {
            result.warnings.insert(index, warning.to_string());
        }
        if let Some(resumption) = self.resumption.take() {
            result.unfinished = unfinished.iter().map(|(index, _)| *index).collect();
            result.regions_left = unfinished
                .iter()
                .map(|(_, image)| image.regions_left() as u32)
                .fold(0, u32::saturating_add);
            shared.unfinished.keep(finished, self.job, resumption, unfinished);
        }
        result
    }
}

pub(crate) fn run(
    tasks: Receiver<InferenceTask>,
    results: Sender<NodeEvent>,
    models: &ModelCache,
    shared: &Shared,
) {
    Priority::Feeder.apply();
    let jobs = SmallLru::<JobId, JobFindings, JOBS_MAX>::default();
    loop {
        shared.unfinished.drop_expired(shared.clock.now());
        let mut task = match tasks.recv_timeout(EXPIRY_PERIOD) {
            Ok(task) => task,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => break,
        };
        let findings = jobs.get_or_insert_with(task.job, |_| JobFindings::default());
        let result = task.run(&mut findings.lock(), shared);
        if result.runner_failure.is_some() {
            // The state machine decides when the model is loaded again.
            models.remove(&task.model);
        }
        if results.send(NodeEvent::TaskDone(result)).is_err() {
            break;
        }
    }
}
