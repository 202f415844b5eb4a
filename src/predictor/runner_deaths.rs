//! Decides whether the death of a *runner*, the subprocess that executes a model, counts against
//! the images of its batch.
//!
//! An image may have killed the runner process, but so may `kill -9` or the OOM killer. A batch of
//! several images counts as failed at once, which only makes each image run again alone. A single
//! image counts as failed, and gets an error row, only if it keeps killing the runner.

use std::collections::VecDeque;

use dlc_model::backend::BackendError;
use dlc_sandbox::SandboxError;

use crate::model::{BatchError, FailedBatch};

/// An image fails when the model's subprocess has died this many times with only that image in its
/// batch.
pub(crate) const DEATHS_MAX: usize = 5;
/// How many deaths of model subprocesses are remembered. A short history suffices: retries run
/// before new images, so the deaths that one image causes are close together.
const HISTORY_MAX: usize = 8_192;

/// The recent deaths of model subprocesses during a batch of one image, as `(dataset, image
/// index)`, oldest first. They show whether an image keeps killing the subprocess.
#[derive(Default)]
pub struct RunnerDeaths(VecDeque<(u64, u32)>);

impl RunnerDeaths {
    /// Records a failed batch, and returns whether its images are retried without counting the
    /// failure against them. `dataset` is any number, such as a job's id, that identifies the list
    /// of images to which the batch's indices refer.
    pub fn excuse(&mut self, dataset: u64, batch: &FailedBatch) -> bool {
        let BatchError::Backend(_, BackendError::Sandbox(failure)) = &batch.error else {
            return false;
        };
        // The runner was dead already, and has never seen these images.
        if *failure == SandboxError::Gone {
            return true;
        }
        // A larger batch counts as failed, so that each of its images runs alone.
        let [index] = batch.indices[..] else { return false };
        if !failure.is_death() {
            return false;
        }
        if self.0.len() == HISTORY_MAX {
            self.0.pop_front();
        }
        self.0.push_back((dataset, index));
        self.0.iter().filter(|death| **death == (dataset, index)).count() < DEATHS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(error: impl Into<BackendError>, indices: &[u32]) -> FailedBatch {
        let error = BatchError::Backend("m".parse().unwrap(), error.into());
        FailedBatch { indices: indices.into(), error }
    }

    #[test]
    fn only_an_image_that_keeps_killing_the_runner_is_blamed() {
        const KILLED: SandboxError = SandboxError::Crashed(libc::SIGKILL);
        let mut deaths = RunnerDeaths::default();
        for death in 1..=2 * DEATHS_MAX {
            assert!(deaths.excuse(0, &failed(SandboxError::Gone, &[1])));
            assert!(deaths.excuse(death as u64, &failed(KILLED, &[7])), "another dataset");
            assert_eq!(deaths.excuse(0, &failed(KILLED, &[7])), death < DEATHS_MAX);
        }
        assert!(!deaths.excuse(0, &failed(KILLED, &[1, 2])), "a batch must be split");
        // An error that the runner reports itself arrives wrapped like this, and is not trusted.
        let reported = BackendError::FailedAfterWarmUp(Box::new(SandboxError::Gone.into()));
        assert!(!deaths.excuse(0, &failed(reported, &[1])), "a runner could forge this");
    }
}
