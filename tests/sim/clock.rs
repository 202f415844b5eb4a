//! The clocks of the simulated processes. Each runs up to 1 % too fast or too slow, and continues
//! while its process is paused.

use dlc_protocol::types::{Rng, Time, WallTime};

const DRIFT_PPM_MAX: u64 = 10_000;
const MILLION: i128 = 1_000_000;
/// The wall time at which every simulation starts, in milliseconds: an arbitrary day.
const WALL_START: u64 = 1_700_000_000_000;

/// A clock that is 0 when its process starts.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    started: Time,
    drift_ppm: i64,
}

impl Clock {
    pub fn start(now: Time, random: &mut Rng) -> Clock {
        let drift = random.below(2 * DRIFT_PPM_MAX + 1) as i64 - DRIFT_PPM_MAX as i64;
        Clock { started: now, drift_ppm: drift }
    }

    /// The time that the process reads at the simulation's time `global`.
    pub fn local(&self, global: Time) -> Time {
        let span = i128::from(global.0.saturating_sub(self.started.0));
        Time((span * (MILLION + i128::from(self.drift_ppm)) / MILLION) as u64)
    }

    /// The first moment at which the process reads `local` or later.
    pub fn global(&self, local: Time) -> Time {
        let rate = MILLION + i128::from(self.drift_ppm);
        let span = (i128::from(local.0) * MILLION + rate - 1) / rate;
        let span = u64::try_from(span).unwrap_or(u64::MAX);
        Time(self.started.0.saturating_add(span))
    }

    /// The wall clock of all machines. It has no drift, because the cores only pass it on to users.
    pub fn wall(global: Time) -> WallTime {
        WallTime(WALL_START + global.0 / 1_000_000)
    }
}
