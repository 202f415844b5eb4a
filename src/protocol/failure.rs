//! Whose fault it is that a batch has failed, and when a runner that keeps failing is restarted.
//!
//! Jobs and `dlc.Predictor` share these rules. The crate `dlc-predictor` finds the [`Fault`].

use std::time::Duration;

/// How long runners may keep failing before their job, or the call of a predictor, fails.
pub const RECOVERY_TIME_MAX: Duration = Duration::from_secs(120);
/// An input is at fault once it has broken this many runners while it ran alone.
pub const BROKEN_RUNNERS_MAX: u32 = 5;
/// The first delay of a restart. Each further delay is twice as long.
const RESTART_DELAY_MIN: Duration = Duration::from_secs(2);
/// The longest delay of a restart. Several attempts fit into [`RECOVERY_TIME_MAX`].
const RESTART_DELAY_MAX: Duration = Duration::from_secs(32);

/// What has caused a batch to fail. Only [`Fault::Input`] ever leads to an error row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// An input is at fault. The runner has passed its test image after the failure, or the input
    /// has broken one healthy runner after another.
    Input,
    /// The model is at fault. It breaks its runner on every input.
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
    /// Records an attempt that has ended with a broken runner. `has_rows` says whether the attempt
    /// had computed rows before.
    pub fn record_failure(&mut self, fault: Fault, has_rows: bool) {
        self.failures = match fault {
            // The input has its error row now, and explains the earlier failures.
            Fault::Input => 0,
            // A runner that works between two kills is healthy.
            Fault::Transient if has_rows => 1,
            Fault::Model | Fault::Device | Fault::Transient => self.failures.saturating_add(1),
        };
    }

    /// Returns how long the next restart must wait. The restarts that it takes to find an input at
    /// fault do not wait, so that a bad input does not put a healthy machine out of service.
    pub fn delay(self) -> Duration {
        let Some(doublings) = self.failures.checked_sub(BROKEN_RUNNERS_MAX + 1) else {
            return Duration::ZERO;
        };
        RESTART_DELAY_MIN.saturating_mul(2_u32.saturating_pow(doublings)).min(RESTART_DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_wait_longer_until_an_input_is_at_fault_or_a_killed_runner_has_worked() {
        let mut backoff = RestartBackoff::default();
        let mut delays = Vec::new();
        for _ in 0..100 {
            backoff.record_failure(Fault::Device, true);
            delays.push(backoff.delay().as_secs());
        }
        assert_eq!(delays[..11], [0, 0, 0, 0, 0, 2, 4, 8, 16, 32, 32]);
        assert_eq!(delays[99], 32);
        for (fault, has_rows, expected) in
            [(Fault::Input, false, 0), (Fault::Transient, true, 0), (Fault::Transient, false, 32)]
        {
            let mut backoff = backoff;
            backoff.record_failure(fault, has_rows);
            assert_eq!(backoff.delay().as_secs(), expected, "{fault:?}");
        }
    }
}
