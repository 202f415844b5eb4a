//! The clock of a process. The cores get [`Time`] as an argument.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dlc_protocol::types::{Time, WallTime};

/// Monotonic time since the process started.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    pub fn now(&self) -> Time {
        Time(self.0.elapsed().as_nanos() as u64)
    }

    /// Time left until `due`: zero if it has passed, and never more than `longest`.
    pub fn until(&self, due: Option<Time>, longest: Duration) -> Duration {
        due.map_or(longest, |due| due.since(self.now()).min(longest))
    }

    pub fn wall(&self) -> WallTime {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        WallTime(since.map_or(0, |since| since.as_millis() as u64))
    }
}
