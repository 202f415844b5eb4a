//! Measures how long running jobs take to recover from a failure, as a client sees them.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dlc_client::Client;
use dlc_messages::client::{ReadRequest, Reply};
use test_support::measurements::record_spread;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);

/// The count of finished queries at a time.
type Sample = (Instant, u64);

/// How jobs recovered from one failure. Times are in seconds since the failure, and are infinite if
/// the event did not happen.
pub struct Recovery {
    /// When the count of finished queries rose again.
    resumed: f64,
    /// The start of the first second in which the survivors reached 95 % of their steady rate,
    /// which is measured from four to eight seconds after the failure.
    recovered: f64,
    /// The rate in each of the first seconds after the failure, relative to the steady rate.
    relative_rates: [f64; 4],
}

impl Recovery {
    /// Watches the jobs through the node at `observer`, and calls `fail` meanwhile. The jobs must
    /// last for eleven seconds.
    pub fn measure(observer: SocketAddr, fail: impl FnOnce()) -> Recovery {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let sampler = scope.spawn(|| sample(observer, &stop));
            std::thread::sleep(2 * SECOND);
            let failed = Instant::now();
            fail();
            std::thread::sleep(9 * SECOND);
            stop.store(true, Ordering::Relaxed);
            let recovery = Recovery::new(&sampler.join().expect("no panic"), failed);
            let Recovery { resumed, recovered, relative_rates } = recovery;
            println!(
                "  resumed: {resumed:.2} s, recovered: {recovered:.2} s, \
                 relative rate per second: {relative_rates:.2?}"
            );
            recovery
        })
    }

    /// Records the median and the slowest of `rounds`, as `ID.resumed` and `ID.recovered`.
    pub fn record(id: &str, rounds: &[Recovery]) {
        let resumed = Vec::from_iter(rounds.iter().map(|round| round.resumed));
        let recovered = Vec::from_iter(rounds.iter().map(|round| round.recovered));
        record_spread(&format!("{id}.resumed"), &resumed, "s");
        record_spread(&format!("{id}.recovered"), &recovered, "s");
    }

    fn new(samples: &[Sample], failed: Instant) -> Recovery {
        let at = |moment: Instant| count_at(samples, moment);
        let since = |moment: Instant| moment.saturating_duration_since(failed).as_secs_f64();
        let moments = || samples.iter().map(|(when, _)| *when);
        // Results that were in flight when the node failed can still arrive.
        let grace = failed + Duration::from_millis(50);
        let resumed = moments().find(|when| at(*when) > at(grace));
        let from = failed + 4 * SECOND;
        let until = failed + 8 * SECOND;
        let rate = (at(until) - at(from)) as f64 / 4.0;
        assert!(rate > 0.0, "the jobs have no steady rate");
        let relative_rate = |start: Instant| (at(start + SECOND) - at(start)) as f64 / rate;
        let recovered = moments()
            .filter(|when| (failed..=until).contains(when))
            .find(|when| relative_rate(*when) >= 0.95);
        Recovery {
            resumed: resumed.map_or(f64::INFINITY, since),
            recovered: recovered.map_or(f64::INFINITY, since),
            relative_rates: [0, 1, 2, 3].map(|second| relative_rate(failed + second * SECOND)),
        }
    }
}

fn sample(observer: SocketAddr, stop: &AtomicBool) -> Vec<Sample> {
    let mut client = Client::new(observer, test_support::keyring());
    let mut samples = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        if let Ok(Reply::Jobs(jobs)) = client.request(ReadRequest::Jobs) {
            samples.push((Instant::now(), jobs.iter().map(|job| job.stats.count).sum()));
        }
        std::thread::sleep(SAMPLE_INTERVAL);
    }
    samples
}

/// Returns the last count sampled at or before `moment`.
fn count_at(samples: &[Sample], moment: Instant) -> u64 {
    let before = samples.iter().rfind(|(when, _)| *when <= moment);
    before.map_or(0, |(_, count)| *count)
}
