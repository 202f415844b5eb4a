//! Fails a job whose runners keep failing on all nodes, so that the job ends (guarantee P19).
//!
//! Each node restarts its own runners, with a growing delay. The leader only watches whether any
//! node recovers within [`RECOVERY_TIME_MAX`]. A job that fails keeps the rows that it has.

use dlc_protocol::scheduler::failure::RECOVERY_TIME_MAX;
use dlc_protocol::scheduler::{JobCommand, LoadFailure};
use dlc_protocol::types::{JobId, Time};

use crate::blame::RETRY_INTERVAL;
use crate::timer::Timer;
use crate::{ActiveJob, Scheduler, SchedulerOutput};

impl Scheduler {
    /// Fails `job` if failing runners have kept it from getting a row for [`RECOVERY_TIME_MAX`].
    pub(crate) fn plan_runner_deadline(&mut self, now: Time, job: JobId, timer: &mut Timer) {
        let Some(active) = self.jobs.get(&job) else { return };
        let cause = self.find_failing_runners(active);
        let active = self.jobs.get_mut(&job).expect("the job is active");
        // A paused job gives its runners no chance to recover.
        if active.paused {
            active.runners_failing_since = None;
            return;
        }
        // The clock runs on while a node tries a new runner. Only a row without an error stops it.
        let Some(cause) = cause else { return };
        let deadline = *active.runners_failing_since.get_or_insert(now) + RECOVERY_TIME_MAX;
        if now < deadline {
            return timer.wake_at(deadline);
        }
        let reason = format!(
            "no node has recovered within {} s: {cause}. Check the devices and the logs of the \
             nodes, and then run the job again",
            RECOVERY_TIME_MAX.as_secs()
        );
        self.outputs.push_back(SchedulerOutput::Log(JobCommand::Fail { job, reason }));
        // The proposal may be lost, so it is repeated until the log has it.
        timer.wake_at(now + RETRY_INTERVAL);
    }

    /// Tells the user that the job waits for failing runners, if it does.
    pub(crate) fn explain_failing_runners(&self, active: &ActiveJob) -> Option<String> {
        active.runners_failing_since?;
        Some(format!(
            "{}. The job fails unless a node recovers within {} s",
            self.find_failing_runners(active)?,
            RECOVERY_TIME_MAX.as_secs()
        ))
    }

    /// Names a node that waits to restart a failing runner of the job's model, unless another node
    /// has no failure to report, or the job needs no further task.
    fn find_failing_runners(&self, active: &ActiveJob) -> Option<String> {
        let model = &active.model;
        let mut cause = None;
        for (name, node) in self.nodes.iter().filter(|(_, node)| node.may_have_access(active)) {
            let failure = node.status.as_ref().and_then(|status| status.failed_models.get(model));
            match failure {
                // The node works, or is still loading the model and may yet work.
                None if !node.is_draining() => return None,
                Some(failure @ LoadFailure::RunnerFailing(_)) if !node.has_loaded(model) => {
                    cause
                        .get_or_insert_with(|| format!("{name} {}", failure.describe(&model.name)));
                }
                _ => {}
            }
        }
        cause.filter(|_| active.leases.outstanding() > 0)
    }
}
