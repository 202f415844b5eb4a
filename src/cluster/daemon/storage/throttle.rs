//! Duty-cycle throttling of replica transfers while this node runs inference.

use std::time::Duration;

use dlc_transport::push;
use dlc_types::{Time, is_shorter};

use crate::shared::Shared;

/// Maximum length of one pause. It must be shorter than the sending node's write timeout.
const PAUSE_MAX: Duration = Duration::from_secs(1);
const _: () = assert!(is_shorter(PAUSE_MAX.saturating_mul(2), push::STALL_TIMEOUT));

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
