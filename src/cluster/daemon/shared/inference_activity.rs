//! Records when this node runs inference, so that the re-replication of SDFS files can yield to it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dlc_types::Time;

/// A node still counts as busy for this long after a batch, because another usually follows.
const BATCH_GAP: Duration = Duration::from_secs(1);

/// Tracks whether the `infer` thread is busy.
#[derive(Debug, Default)]
pub(crate) struct InferenceActivity {
    is_running: AtomicBool,
    /// The `Time` at which the last batch ended, as its raw nanoseconds; 0 before the first batch.
    last_batch_end: AtomicU64,
}

impl InferenceActivity {
    pub(crate) fn begin_batch(&self) {
        self.is_running.store(true, Ordering::Relaxed);
    }

    pub(crate) fn end_batch(&self, now: Time) {
        self.last_batch_end.store(now.0.max(1), Ordering::Relaxed);
        self.is_running.store(false, Ordering::Relaxed);
    }

    pub(crate) fn is_busy(&self, now: Time) -> bool {
        let ended = Time(self.last_batch_end.load(Ordering::Relaxed));
        self.is_running.load(Ordering::Relaxed) || (ended.0 > 0 && ended + BATCH_GAP > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_busy_while_a_batch_runs_and_for_a_second_after_it() {
        let second = |n| Time(0) + Duration::from_secs(n);
        let inference = InferenceActivity::default();
        assert!(!inference.is_busy(second(0)));
        inference.begin_batch();
        assert!(inference.is_busy(second(9)));
        inference.end_batch(second(10));
        assert!(inference.is_busy(second(10)) && !inference.is_busy(second(11)));
    }
}
