//! Duty-cycle throttling of replica transfers while this node runs inference.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dlc_protocol::types::Time;

use crate::Shared;

/// A node still counts as busy for this long after a batch, because another usually follows.
const BATCH_GAP: Duration = Duration::from_secs(1);
/// Must be shorter than the sender's write timeout.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Tracks whether the `infer` thread is busy.
#[derive(Debug, Default)]
pub(crate) struct InferenceActivity {
    is_running: AtomicBool,
    /// When the last batch ended, in nanoseconds; 0 before the first batch.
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

    fn is_busy(&self, now: Time) -> bool {
        let ended = Time(self.last_batch_end.load(Ordering::Relaxed));
        self.is_running.load(Ordering::Relaxed) || (ended.0 > 0 && ended + BATCH_GAP > now)
    }
}

/// Limits the calling thread's duty cycle while this node runs inference.
pub(crate) struct Throttle<'a> {
    shared: &'a Shared,
    /// Duty cycle in percent, 1 to 100.
    duty_cycle: u32,
    /// When the current unit of work started.
    work_started: Time,
}

impl<'a> Throttle<'a> {
    pub(crate) fn new(shared: &'a Shared, duty_cycle: u32) -> Throttle<'a> {
        let work_started = shared.clock.now();
        Throttle { shared, duty_cycle, work_started }
    }

    /// Sleeps as long as the duty cycle requires. Call it after each unit of work.
    pub(crate) fn pause(&mut self) {
        let now = self.shared.clock.now();
        if self.duty_cycle < 100
            && self.shared.inference.is_busy(now)
            && !self.shared.supervisor.is_stopping()
        {
            let worked = now.since(self.work_started);
            let pause = worked * (100 - self.duty_cycle) / self.duty_cycle;
            std::thread::sleep(pause.min(PAUSE_MAX));
        }
        self.work_started = self.shared.clock.now();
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
