//! Fails a job whose runners keep failing on all nodes, so that the job ends (guarantee P19).
//!
//! Each node restarts its own runners, with a growing delay. The leader only watches whether any
//! node recovers within [`RECOVERY_TIME_MAX`]. A job that fails keeps the rows that it has.

use dlc_messages::scheduler::JobCommand;
use dlc_types::failure::{LoadFailure, RECOVERY_TIME_MAX};
use dlc_types::model::ModelKey;
use dlc_types::{NodeId, Time};

use super::blame::RETRY_INTERVAL;
use super::context::Context;
use super::nodes::WorkerRecord;

/// Since when failing runners have kept one job from getting a row.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunnerWatchdog {
    failing_since: Option<Time>,
}

impl RunnerWatchdog {
    /// Records a row without an error. Nothing else stops the clock, not even a new runner.
    pub(crate) fn handle_row(&mut self) {
        self.failing_since = None;
    }

    /// Fails the job if its time is up. `cause` is the result of [`find_cause`].
    pub(crate) fn plan(&mut self, ctx: &mut Context, cause: Option<String>) {
        // A paused job gives its runners no chance to recover.
        if ctx.job.is_paused() {
            self.failing_since = None;
            return;
        }
        let Some(cause) = cause else { return };
        let deadline = *self.failing_since.get_or_insert(ctx.now) + RECOVERY_TIME_MAX;
        if ctx.now < deadline {
            return ctx.outbox.wake_at(deadline);
        }
        let reason = format!(
            "no node has recovered within {} s: {cause}. Check the devices and the logs of the \
             nodes, and then run the job again",
            RECOVERY_TIME_MAX.as_secs()
        );
        ctx.outbox.log(JobCommand::Fail { job: ctx.job.id, reason });
        // The proposal may be lost, so it is repeated until the log has it.
        ctx.outbox.wake_at(ctx.now + RETRY_INTERVAL);
    }

    /// Tells the user that the job waits for failing runners, if it does.
    pub(crate) fn explain(&self, cause: Option<String>) -> Option<String> {
        self.failing_since?;
        let seconds = RECOVERY_TIME_MAX.as_secs();
        Some(format!("{}. The job fails unless a node recovers within {seconds} s", cause?))
    }
}

/// Names one of `nodes` that waits to restart a failing runner of `model`, unless another node has
/// no failure to report.
pub(crate) fn find_cause<'a>(
    model: &ModelKey,
    nodes: impl Iterator<Item = (&'a NodeId, &'a WorkerRecord)>,
) -> Option<String> {
    let mut cause = None;
    for (name, node) in nodes {
        match node.load_failure(model) {
            // The node works, or is still loading the model and may yet work.
            None if !node.is_draining() => return None,
            Some(failure @ LoadFailure::RunnerFailing(_)) if !node.has_loaded(model) => {
                cause.get_or_insert_with(|| format!("{name} {}", failure.describe(&model.name)));
            }
            _ => {}
        }
    }
    cause
}
