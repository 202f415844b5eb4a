//! The one timer for everything that is repeated until it has had its effect.

use std::time::Duration;

use dlc_types::Time;

/// Says when a request must be sent, or sent again. A new value is due at once.
#[derive(Clone, Copy, Debug)]
pub struct Retransmitter {
    /// `None` while the timer is stopped.
    due: Option<Time>,
}

impl Default for Retransmitter {
    fn default() -> Retransmitter {
        Retransmitter::at(Time(0))
    }
}

impl Retransmitter {
    /// Creates a timer that is first due at `due`.
    pub fn at(due: Time) -> Retransmitter {
        Retransmitter { due: Some(due) }
    }

    /// Returns when the request is due, or `None` if the timer is stopped.
    pub fn deadline(self) -> Option<Time> {
        self.due
    }

    pub(crate) fn is_due(self, now: Time) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Returns whether the caller must send the request now. If so, it is due again after
    /// `interval`.
    pub fn poll(&mut self, now: Time, interval: Duration) -> bool {
        if !self.is_due(now) {
            return false;
        }
        self.due = Some(now + interval);
        true
    }

    /// Stops the timer while the driver carries out the request. Unlike a message, such a request
    /// cannot be lost.
    pub(crate) fn await_driver(&mut self) {
        self.due = None;
    }

    /// Records the driver's answer. The next request is due at once, or later after a failure.
    pub(crate) fn handle_answer(&mut self, now: Time, has_succeeded: bool) {
        const RETRY_DELAY: Duration = Duration::from_secs(2);
        self.due = Some(if has_succeeded { now } else { now + RETRY_DELAY });
    }
}
