//! Whose fault it is that a batch has failed, and when a runner that keeps failing is restarted.
//!
//! Jobs and `dlc.Predictor` share these rules. The crate `dlc-predictor` finds the [`Fault`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::input_result::{InputFailure, InputResult};
use crate::{ModelName, is_shorter};

/// How long runners may keep failing before their job, or the call of a predictor, fails.
pub const RECOVERY_TIME_MAX: Duration = Duration::from_secs(120);
/// The number of restarts in a row that have no delay. A few bad inputs, or a few kills, must not
/// put a healthy machine out of service.
const IMMEDIATE_RESTARTS: u32 = 5;
/// The first delay of a restart. Each further delay is twice as long.
const RESTART_DELAY_MIN: Duration = Duration::from_secs(2);
/// The longest delay of a restart. Several attempts fit into [`RECOVERY_TIME_MAX`].
const RESTART_DELAY_MAX: Duration = Duration::from_secs(32);
const _: () = assert!(is_shorter(RESTART_DELAY_MAX.saturating_mul(3), RECOVERY_TIME_MAX));

/// What has caused a batch to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The evidence points to an input. The runner has passed its test image after the batch, or
    /// has broken on a single input directly after passing it.
    Input,
    /// The model is at fault. Far too many inputs break its runner.
    Model,
    /// The device is at fault, or the runner's state on it. The runner is alive, but fails on its
    /// test image, as after a sticky CUDA error.
    Device,
    /// The runner has died, for example by the OOM killer, and another attempt may succeed.
    Transient,
}

/// Why a batch has no rows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Failure {
    /// What has caused the failure.
    pub fault: Fault,
    /// The message for the user, which names the model.
    pub reason: String,
}

/// The exponential backoff of the restarts of one model's runners on one machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestartBackoff {
    /// The number of failures since the runners last worked.
    failures: u32,
}

impl RestartBackoff {
    /// Records an attempt that has ended with a broken runner, and has given these `results`.
    /// Returns how long the restart must wait.
    pub fn record_failure(&mut self, fault: Fault, results: &[(u32, InputResult)]) -> Duration {
        let has_row = results.iter().any(|(_, result)| result.is_ok());
        let has_error =
            results.iter().any(|(_, result)| matches!(result, Err(InputFailure::Error(_))));
        self.failures = match fault {
            // The input has got its error, and explains the earlier failures.
            Fault::Input if has_error => 0,
            // The input is still being tested, which takes only a few restarts.
            Fault::Input => return Duration::ZERO,
            // A runner that works between its failures is worth restarting at once.
            Fault::Device | Fault::Transient if has_row => 1,
            Fault::Model | Fault::Device | Fault::Transient => self.failures.saturating_add(1),
        };
        let Some(doublings) = self.failures.checked_sub(IMMEDIATE_RESTARTS + 1) else {
            return Duration::ZERO;
        };
        RESTART_DELAY_MIN.saturating_mul(2_u32.saturating_pow(doublings)).min(RESTART_DELAY_MAX)
    }
}

/// Why a node cannot run a model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoadFailure {
    /// The model's files could not be read, the subprocess that runs it was killed, or the server
    /// of its endpoint is away. A retry may succeed.
    Unavailable(String),
    /// The model was rejected, and a retry will probably fail too.
    Refused(String),
    /// The model has worked, but its runners now keep failing. The node restarts them with a
    /// growing delay, and reports this until one of them completes a task.
    RunnerFailing(String),
    /// The model is an endpoint for which the node has no server. That is no fault of the node.
    NoEndpoint(String),
}

impl LoadFailure {
    /// Returns the error message.
    pub fn reason(&self) -> &str {
        match self {
            LoadFailure::Unavailable(reason)
            | LoadFailure::Refused(reason)
            | LoadFailure::RunnerFailing(reason)
            | LoadFailure::NoEndpoint(reason) => reason,
        }
    }

    /// Describes this failure of `model`, as a phrase that follows the name of the node.
    pub fn describe(&self, model: &ModelName) -> String {
        match self {
            LoadFailure::RunnerFailing(reason) => format!("cannot run model `{model}`: {reason}"),
            _ => format!("cannot load model `{model}`: {}", self.reason()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_wait_longer_until_an_input_is_at_fault_or_a_runner_has_worked() {
        let row = [(0, Ok(crate::outcome::RowBytes([1].into())))];
        let error = [(0, Err(InputFailure::Error("it crashes".into())))];
        let mut backoff = RestartBackoff::default();
        let mut delays = Vec::new();
        for _ in 0..100 {
            delays.push(backoff.record_failure(Fault::Device, &[]).as_secs());
        }
        assert_eq!(delays[..11], [0, 0, 0, 0, 0, 2, 4, 8, 16, 32, 32]);
        assert_eq!(delays[99], 32);
        // Each case has the delay of this restart, and the delay after one more failure.
        for (fault, results, expected) in [
            (Fault::Input, &error[..], [0, 0]),
            (Fault::Input, &[], [0, 32]),
            (Fault::Model, &error, [32, 32]),
            (Fault::Model, &row, [32, 32]),
            (Fault::Device, &row, [0, 0]),
            (Fault::Transient, &row, [0, 0]),
            (Fault::Transient, &error, [32, 32]),
        ] {
            let mut backoff = backoff;
            let delay = backoff.record_failure(fault, results);
            let next_delay = backoff.record_failure(Fault::Device, &[]);
            assert_eq!([delay.as_secs(), next_delay.as_secs()], expected, "{fault:?}");
        }
    }
}
