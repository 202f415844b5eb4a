//! Adapts a writer to a slow storage, by exponential backoff and by the congestion control of TCP:
//! additive increase and multiplicative decrease of the number of concurrent accesses.

use std::time::Duration;

use dlc_types::parts::WRITER_PAUSE_MAX;

use crate::environment::Environment;
use crate::storage::batches::Batches;

const FIRST_PAUSE: Duration = Duration::from_millis(250);

/// How fast a writer may access its storage. By default it uses the storage's full speed.
#[derive(Default)]
pub(crate) struct Pacing {
    /// The number of accesses that may be made at once, or `None` before the first step.
    concurrency: Option<usize>,
    /// The last pause, or zero after a success.
    pause: Duration,
}

impl Pacing {
    /// Returns the batches in which the next step accesses the storage of `environment`.
    pub(crate) fn batches<'a>(&mut self, environment: &'a dyn Environment) -> Batches<'a> {
        let allowed = environment.storage().concurrency();
        let concurrency = self.concurrency.map_or(allowed, |current| current.min(allowed));
        self.concurrency = Some(concurrency);
        Batches::new(environment, concurrency)
    }

    pub(crate) fn record_success(&mut self) {
        self.concurrency = self.concurrency.map(|current| current + 1);
        self.pause = Duration::ZERO;
    }

    /// Records a transient failure, and returns the pause before the next attempt.
    pub(crate) fn record_failure(&mut self) -> Duration {
        self.concurrency = self.concurrency.map(|current| current.div_ceil(2));
        self.pause = (2 * self.pause).clamp(FIRST_PAUSE, WRITER_PAUSE_MAX);
        self.pause
    }
}
