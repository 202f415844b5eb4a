//! The timer for the leader's next [visit](crate::visit): the planning pass that does all work for
//! its jobs, except for assigning tasks.
//!
//! Each visit begins with an empty [`Timer`]. So whatever waits for a time must set the timer in
//! every visit, or its job stands still until an unrelated event.

use std::time::Duration;

use dlc_protocol::types::Time;

/// The delay before a file that could not be stored or loaded is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The earliest time at which the leader must plan the work of some job again.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timer(Option<Time>);

impl Timer {
    pub(crate) fn deadline(self) -> Option<Time> {
        self.0
    }

    /// Fires no later than `at`, which must be in the future, or the leader would spin.
    pub(crate) fn wake_at(&mut self, at: Time) {
        self.0 = Some(self.0.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns whether the timer has fired, and clears it if so.
    pub(crate) fn expire(&mut self, now: Time) -> bool {
        self.0.take_if(|at| *at <= now).is_some()
    }

    /// Fires when `attempt`, which is not due yet, may start.
    pub(crate) fn wake_for(&mut self, attempt: NextAttempt) {
        match attempt {
            NextAttempt::NotBefore(at) => self.wake_at(at),
            // The end of the running attempt is an event, which causes a visit anyway.
            NextAttempt::AfterRunning => {}
        }
    }
}

/// When an operation that runs at most once at a time may start next.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NextAttempt {
    NotBefore(Time),
    /// An attempt is running, and the next one must wait for its end.
    AfterRunning,
}

impl Default for NextAttempt {
    fn default() -> NextAttempt {
        NextAttempt::NotBefore(Time(0))
    }
}

impl NextAttempt {
    /// Returns when to try again after an attempt has ended at `now`: at once after a success, and
    /// after [`RETRY_DELAY`] otherwise.
    pub(crate) fn after(now: Time, has_succeeded: bool) -> NextAttempt {
        NextAttempt::NotBefore(if has_succeeded { now } else { now + RETRY_DELAY })
    }

    pub(crate) fn is_due(self, now: Time) -> bool {
        matches!(self, NextAttempt::NotBefore(at) if at <= now)
    }
}
