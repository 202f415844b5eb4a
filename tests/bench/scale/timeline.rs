//! Records the work of the simulated cores during a command, and derives its throughput.

use std::fmt;
use std::process::Command;
use std::time::{Duration, Instant};

use test_support::TIMEOUT;

use crate::cores::{Cores, Work};

const SAMPLE_PERIOD: Duration = Duration::from_millis(25);
/// The fraction of the inference work after which the steady state begins. The steady state ends at
/// [`STEADY_UNTIL_DECODING`] of the decoding work, because decoding runs ahead and the pipeline
/// then drains.
const STEADY_FROM_INFERENCE: f64 = 0.2;
const STEADY_UNTIL_DECODING: f64 = 0.95;

struct Sample {
    /// Simulated seconds since the start of the command.
    seconds: f64,
    work: Work,
}

/// The work of the simulated cores, sampled during one command. All times and rates are in
/// simulated time.
pub struct Timeline {
    samples: Vec<Sample>,
    /// The work that the command needs if nothing is done twice.
    needed: Work,
    /// The share of the real cores that was busy. Near 1, they limit the result.
    real_load: f64,
}

impl Timeline {
    /// Calls `start`, and runs the command that it returns to its end.
    ///
    /// # Panics
    /// If it fails, or if less than the `needed` work has passed through the simulated cores.
    pub fn record(cores: &Cores, needed: Work, start: impl FnOnce() -> Command) -> Timeline {
        let before = cores.work();
        let ticks_before = RealTicks::now();
        let started = Instant::now();
        let mut command = start();
        let mut child = command.spawn().expect("start dlc");
        let mut samples = Vec::new();
        let status = loop {
            let status = child.try_wait().expect("wait for dlc");
            let seconds = started.elapsed().as_secs_f64() / cores.slowdown;
            samples.push(Sample { seconds, work: cores.work().since(before) });
            if let Some(status) = status {
                break status;
            }
            assert!(started.elapsed() < TIMEOUT, "{command:?} does not end");
            std::thread::sleep(SAMPLE_PERIOD);
        };
        assert!(status.success(), "{command:?}: {status}");
        let timeline =
            Timeline { samples, needed, real_load: RealTicks::now().load_since(&ticks_before) };
        let done = timeline.last().work;
        assert!(
            done.inference > 0.999 * needed.inference && done.decoding > 0.999 * needed.decoding,
            "some work has bypassed the simulated cores: adapt cores.c"
        );
        timeline
    }

    fn last(&self) -> &Sample {
        self.samples.last().expect("there is a sample")
    }

    /// Returns the time from the command to the table.
    fn seconds(&self) -> f64 {
        self.last().seconds
    }

    /// Returns the share of all work that was needed. The rest is speculation and lost prefetching.
    fn useful_share(&self) -> f64 {
        self.needed.total() / self.last().work.total()
    }

    /// Returns the mean number of cores that do needed work in the steady state.
    pub fn steady_cores(&self) -> f64 {
        let first = |is_reached: &dyn Fn(Work) -> bool| {
            self.samples.iter().find(|sample| is_reached(sample.work)).expect("all work was done")
        };
        let start = first(&|work| work.inference >= STEADY_FROM_INFERENCE * self.needed.inference);
        let end = first(&|work| work.decoding >= STEADY_UNTIL_DECODING * self.needed.decoding);
        assert!(start.seconds < end.seconds, "the job is too short to have a steady state");
        self.useful_share() * end.work.since(start.work).total() / (end.seconds - start.seconds)
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.1} s from the command to the table; {:.1} % of the work repeated; real cores \
             {:.0} % busy",
            self.seconds(),
            (100.0 * (1.0 - self.useful_share())).max(0.0),
            100.0 * self.real_load
        )
    }
}

/// The time of the real cores since boot.
struct RealTicks {
    idle: u64,
    total: u64,
}

impl RealTicks {
    fn now() -> RealTicks {
        let text = std::fs::read_to_string("/proc/stat").expect("read /proc/stat");
        // user, nice, system, idle, iowait, irq, softirq and steal: see `proc_stat(5)`.
        let fields = text.split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = fields.map(|field| field.parse().expect("a number")).collect();
        RealTicks { idle: ticks[3] + ticks[4], total: ticks.iter().sum() }
    }

    fn load_since(&self, earlier: &RealTicks) -> f64 {
        1.0 - self.idle.saturating_sub(earlier.idle) as f64 / (self.total - earlier.total) as f64
    }
}
