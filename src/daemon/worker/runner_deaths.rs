//! Decides whether the death of a model's runner counts against the inputs of its task.
//!
//! An input may have caused it, but so may `kill -9` or the OOM killer. The coordinator retries each
//! input of a failed batch alone, and only a further failure then becomes an error row
//! (`dlc_scheduler::backlog`). So a batch may be reported as failed, which separates its inputs, but
//! an input that runs alone is reported only once it keeps killing the runner.

use std::collections::VecDeque;

use dlc_model::backend::BackendError;
use dlc_protocol::types::JobId;
use dlc_sandbox::SandboxError;

/// An input is reported as failed when this many runners have died while it ran alone.
const DEATHS_MAX: usize = 5;
/// How many deaths are remembered. The coordinator retries an input before it assigns fresh ones,
/// so those of one input are close together.
const HISTORY_MAX: usize = 8_192;

/// The inputs that ran alone when a runner died, oldest first.
#[derive(Default)]
pub(crate) struct RunnerDeaths(VecDeque<(JobId, u32)>);

impl RunnerDeaths {
    /// Records that a task with these `inputs` has failed. Returns whether they get another attempt
    /// as if nothing had happened.
    pub(crate) fn excuses(&mut self, error: &BackendError, job: JobId, inputs: &[u32]) -> bool {
        match (error, inputs) {
            (BackendError::Sandbox(SandboxError::Gone), _) => true,
            (BackendError::Sandbox(failure), &[input]) if failure.is_death() => {
                if self.0.len() == HISTORY_MAX {
                    self.0.pop_front();
                }
                self.0.push_back((job, input));
                self.0.iter().filter(|death| **death == (job, input)).count() < DEATHS_MAX
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_input_that_keeps_killing_the_runner_is_blamed() {
        let mut deaths = RunnerDeaths::default();
        let killed = SandboxError::Crashed(libc::SIGKILL).into();
        for death in 1..=2 * DEATHS_MAX {
            assert!(deaths.excuses(&SandboxError::Gone.into(), JobId(0), &[1]));
            assert!(deaths.excuses(&killed, JobId(death as u64), &[7]), "another job");
            assert_eq!(deaths.excuses(&killed, JobId(0), &[7]), death < DEATHS_MAX);
        }
        assert!(!deaths.excuses(&killed, JobId(0), &[1, 2]), "a batch must be split");
        let reported = BackendError::FailedAfterWarmUp(Box::new(SandboxError::Gone.into()));
        assert!(!deaths.excuses(&reported, JobId(0), &[1]), "a runner could forge this");
    }
}
