//! Per-process clocks. Each drifts by up to 1 % in either direction, and keeps running while its
//! process is paused.

use dlc_types::{Rng, Time, WallTime};

const DRIFT_PPM_MAX: u64 = 10_000;
const MILLION: i128 = 1_000_000;
/// Wall-clock time at the start of every simulation, in Unix milliseconds. The date is arbitrary.
const WALL_START: u64 = 1_700_000_000_000;

/// A monotonic clock that reads 0 when its process starts.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    started: Time,
    drift_ppm: i64,
}

impl Clock {
    pub fn start(now: Time, rng: &mut Rng) -> Clock {
        let drift = rng.below(2 * DRIFT_PPM_MAX + 1) as i64 - DRIFT_PPM_MAX as i64;
        Clock { started: now, drift_ppm: drift }
    }

    /// Converts simulation time to the time that the process observes.
    pub fn local(&self, global: Time) -> Time {
        let elapsed = i128::from(global.0.saturating_sub(self.started.0));
        Time((elapsed * (MILLION + i128::from(self.drift_ppm)) / MILLION) as u64)
    }

    /// Returns the earliest simulation time at which the process observes `local` or later.
    pub fn global(&self, local: Time) -> Time {
        let rate = MILLION + i128::from(self.drift_ppm);
        let elapsed = (i128::from(local.0) * MILLION + rate - 1) / rate;
        let elapsed = u64::try_from(elapsed).unwrap_or(u64::MAX);
        Time(self.started.0.saturating_add(elapsed))
    }

    /// The wall clock shared by all machines. It does not drift, because the state machines only
    /// pass it through to users.
    pub fn wall(global: Time) -> WallTime {
        WallTime(WALL_START + global.0 / 1_000_000)
    }
}
