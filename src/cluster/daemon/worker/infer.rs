//! The `infer` thread: runs each task as one [`Pass`] of the model over the task's images, or as
//! one [`CallPass`] if the model is an endpoint, and reports its result.
//!
//! A node runs only one task at a time: this thread is sequential, and the state machine accepts no
//! second task. Retries are left to the coordinator, which can choose another node.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dlc_messages::Counter;
use dlc_messages::scheduler::AssignmentId;
use dlc_messages::scheduler::held::TASK_ROW_BYTES_MAX;
use dlc_messages::scheduler::task::TaskResult;
use dlc_messages::timeouts::TASK_DEADLINE_MIN;
use dlc_node::io::NodeEvent;
use dlc_os::priority::Priority;
use dlc_os::small_lru::SmallLru;
use dlc_predictor::{CandidateChecks, Feed, Pass, PassResult, Quarantine, RowSize};
use dlc_types::model::ModelKey;
use dlc_types::model::precision::ArithmeticChoice;
use dlc_types::parts::ShortDigest;
use dlc_types::{JobId, Time, is_shorter};
use parking_lot::Mutex;

use super::calls::{CallPass, CallResult};
use super::load::ModelCache;
use crate::shared::{Resumption, Shared};

/// Maximum time that a task spends on tiles and crops. The task then leaves its images unfinished,
/// so that the node can serve other jobs, and does not look hung.
const TIME_SLICE: Duration = Duration::from_secs(2);
const _: () = assert!(is_shorter(TIME_SLICE.saturating_mul(2), TASK_DEADLINE_MIN));
/// How often an idle node drops the partly processed images that no task has continued in time.
const EXPIRY_PERIOD: Duration = Duration::from_secs(30);
/// The number of jobs whose [`JobFindings`] a node remembers.
const JOBS_MAX: usize = 1_024;

/// What the earlier tasks of a job have found out on this node.
#[derive(Default)]
struct JobFindings {
    quarantine: Mutex<Quarantine>,
    checks: Arc<CandidateChecks>,
    /// The arithmetic after the previous task, whose reasons are in the log already.
    choice: ArithmeticChoice,
}

/// What a task does with its decoded images.
pub(crate) enum Work {
    Local(Box<LocalPass>),
    Calls(CallPass),
}

impl Work {
    /// Returns the queue through which the decoded images arrive.
    pub(crate) fn feed(&self) -> &Arc<Feed> {
        match self {
            Work::Local(local) => &local.pass.feed,
            Work::Calls(calls) => calls.feed(),
        }
    }
}

/// The work of a task whose model runs on this node.
pub(crate) struct LocalPass {
    pub(crate) pass: Pass,
    /// The model, output settings and inputs that a later task must share to resume the tiles or
    /// crops that this task leaves unfinished. `None` without tiles or crops.
    pub(crate) resumption: Option<Resumption>,
}

/// A task for the `infer` thread.
pub(crate) struct InferenceTask {
    pub(crate) id: AssignmentId,
    pub(crate) job: JobId,
    pub(crate) model: ModelKey,
    pub(crate) work: Work,
    /// When this node received the task.
    pub(crate) assigned_at: Time,
    /// How long the task waited for files from other nodes. The `preprocess` thread sets this value
    /// before it closes the queue of decoded images.
    pub(crate) waited: Arc<OnceLock<Duration>>,
    pub(crate) digests: Digests,
}

/// The digests of a task's files. The `preprocess` thread adds each before it queues the image.
pub(crate) type Digests = Arc<Mutex<Vec<(u32, ShortDigest)>>>;

impl LocalPass {
    fn run(
        mut self,
        id: AssignmentId,
        job: JobId,
        assigned_at: Time,
        findings: &mut JobFindings,
        shared: &Shared,
    ) -> TaskResult {
        self.pass.checks = findings.checks.clone();
        self.pass.time_slice = TIME_SLICE;
        self.pass.row_size = RowSize::Limited;
        self.pass.row_bytes_max = TASK_ROW_BYTES_MAX;
        let mut pass_result = self.pass.run(&findings.quarantine, |size| {
            shared.inference.begin_batch();
            shared.counters.add(Counter::ImagesClassified, size as u64);
        });
        let finished = shared.clock.now();
        shared.inference.end_batch(finished);

        let mut rows = pass_result.take_results();
        rows.sort_by_key(|(index, _)| *index);
        let PassResult { runner_failure, unfinished, warnings, times, .. } = pass_result;
        let mut result = TaskResult::new(id, rows, Duration::ZERO);
        result.runner_failure = runner_failure;
        result.stages = times.stages(finished.since(assigned_at));
        result.choice = findings.checks.choice(&self.pass.model);
        let earlier = std::mem::replace(&mut findings.choice, result.choice.clone());
        for reason in
            result.choice.reasons.iter().filter(|reason| !earlier.reasons.contains(reason))
        {
            log::info!("job {job}: {reason}");
        }
        for (index, warning) in warnings {
            result.warnings.insert(index, warning.to_string());
        }
        if let Some(resumption) = self.resumption {
            result.unfinished = unfinished.iter().map(|(index, _)| *index).collect();
            result.regions_left = unfinished
                .iter()
                .map(|(_, image)| image.regions_left() as u32)
                .fold(0, u32::saturating_add);
            shared.unfinished.keep(finished, job, resumption, unfinished);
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
        let task = match tasks.recv_timeout(EXPIRY_PERIOD) {
            Ok(task) => task,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => break,
        };
        let InferenceTask { id, job, model, work, assigned_at, waited, digests } = task;
        let mut result = match work {
            Work::Local(pass) => {
                let findings = jobs.get_or_insert_with(job, |_| JobFindings::default());
                pass.run(id, job, assigned_at, &mut findings.lock(), shared)
            }
            Work::Calls(pass) => {
                let CallResult { task, must_unload } = pass.run(id);
                shared.counters.add(Counter::ImagesClassified, task.rows.len() as u64);
                if must_unload {
                    models.remove(&model);
                    // This goes first, so that the node gets no further task. It fails only during
                    // shutdown.
                    let _ = results.send(NodeEvent::ModelsEvicted(vec![model.clone()]));
                }
                task
            }
        };
        result.waited = waited.get().copied().unwrap_or_default();
        result.digests = std::mem::take(&mut digests.lock());
        result.duration = shared.clock.now().since(assigned_at);
        shared.counters.increment(Counter::Tasks);
        shared.counters.add(Counter::TaskUs, result.duration.as_micros() as u64);
        if result.runner_failure.is_some() {
            // The state machine decides when the model is loaded again.
            models.remove(&model);
        }
        if results.send(NodeEvent::TaskDone(result)).is_err() {
            break;
        }
    }
}
