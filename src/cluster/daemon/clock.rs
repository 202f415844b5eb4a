//! Monotonic and wall-clock time. State machines never read a clock: they are passed a [`Time`].

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dlc_types::{Time, WallTime};

/// Monotonic time since the process started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    /// Starts a clock at zero.
    pub(crate) fn start() -> Clock {
        Clock(Instant::now())
    }

    /// The time elapsed since [`Clock::start`].
    pub(crate) fn now(&self) -> Time {
        Time(self.0.elapsed().as_nanos() as u64)
    }

    /// The time left until `deadline`, clamped to `0..=max_wait`. Without a deadline, `max_wait`.
    pub(crate) fn until(&self, deadline: Option<Time>, max_wait: Duration) -> Duration {
        deadline.map_or(max_wait, |deadline| deadline.since(self.now()).min(max_wait))
    }

    /// The wall-clock time, in milliseconds since the Unix epoch.
    pub(crate) fn wall(&self) -> WallTime {
        let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
        WallTime(elapsed.map_or(0, |elapsed| elapsed.as_millis() as u64))
    }
}
