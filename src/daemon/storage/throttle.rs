//! Slows the copying of files down while this node runs inference.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dlc_protocol::types::Time;

use crate::Shared;

/// A node counts as busy for this long after a batch, because the next one usually follows.
const BATCH_GAP: Duration = Duration::from_secs(1);
/// Shorter than the time after which the sender of a file gives up.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Whether the thread `infer` is at work.
#[derive(Debug, Default)]
pub(crate) struct InferenceActivity {
    is_running: AtomicBool,
    /// When the last batch ended, in nanoseconds; 0 before the first batch.
    ended: AtomicU64,
}

impl InferenceActivity {
    pub(crate) fn begin_batch(&self) {
        self.is_running.store(true, Ordering::Relaxed);
    }

    pub(crate) fn end_batch(&self, now: Time) {
        self.ended.store(now.0.max(1), Ordering::Relaxed);
        self.is_running.store(false, Ordering::Relaxed);
    }

    fn is_busy(&self, now: Time) -> bool {
        let ended = Time(self.ended.load(Ordering::Relaxed));
        self.is_running.load(Ordering::Relaxed) || (ended.0 > 0 && ended + BATCH_GAP > now)
    }
}

/// Limits the share of its time that the calling thread works while this node runs inference.
pub(crate) struct Throttle<'a> {
    shared: &'a Shared,
    /// Duty cycle in percent, 1 to 100.
    share: u32,
    /// When the current piece of work began.
    since: Time,
}

impl<'a> Throttle<'a> {
    pub(crate) fn new(shared: &'a Shared, share: u32) -> Throttle<'a> {
        let since = shared.clock.now();
        Throttle { shared, share, since }
    }

    /// Call it after each piece of work: it sleeps as long as the duty cycle demands.
    pub(crate) fn pause(&mut self) {
        let now = self.shared.clock.now();
        if self.share < 100
            && self.shared.inference.is_busy(now)
            && !self.shared.supervisor.is_stopping()
        {
            let worked = now.since(self.since);
            let pause = worked * (100 - self.share) / self.share;
            std::thread::sleep(pause.min(PAUSE_MAX));
        }
        self.since = self.shared.clock.now();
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
