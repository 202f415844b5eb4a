//! Measures the repair of replicas: its throughput, and when it has run.

use std::collections::VecDeque;
use std::time::Duration;

use dlc_types::{SlidingWindowRate, Time};

/// A pause of this length between two copied replicas begins a new [`Repair`].
const PAUSE: Duration = Duration::from_secs(10);
const REPAIRS_MAX: usize = 16;
/// The throughput is steady if it is about the same over this time as over a longer one.
const RECENT: Duration = Duration::from_secs(3);
/// The factor by which those two throughputs may differ.
const STEADY_FACTOR: f64 = 1.5;

/// A series of copied replicas without a long pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Repair {
    /// When the first replica was complete.
    pub began: Time,
    /// When the last replica so far was complete.
    pub ended: Time,
    /// The number of copied replicas.
    pub replicas: u64,
    /// Their total size.
    pub bytes: u64,
}

/// The repairs that this leader has seen.
#[derive(Clone, Debug, Default)]
pub struct RepairProgress {
    throughput: SlidingWindowRate,
    /// The latest repairs, oldest first.
    repairs: VecDeque<Repair>,
}

impl RepairProgress {
    /// Counts newly copied `replicas` of a blob with this many `blob_bytes`.
    pub(crate) fn record(&mut self, now: Time, replicas: u64, blob_bytes: u64) {
        if self.current(now).is_none() {
            if self.repairs.len() == REPAIRS_MAX {
                self.repairs.pop_front();
            }
            self.repairs.push_back(Repair { began: now, ended: now, replicas: 0, bytes: 0 });
        }
        let repair = self.repairs.back_mut().expect("there is a current repair");
        repair.ended = now;
        repair.replicas += replicas;
        repair.bytes += replicas * blob_bytes;
        self.throughput.add(now.millis(), replicas * blob_bytes);
    }

    fn current(&self, now: Time) -> Option<&Repair> {
        self.repairs.back().filter(|repair| now.since(repair.ended) < PAUSE)
    }

    /// Returns the recent throughput in bytes per second.
    pub fn rate(&self, now: Time) -> u64 {
        self.throughput.rate(self.throughput.oldest_bucket(), now.millis()) as u64
    }

    /// Returns whether [`RepairProgress::rate`] predicts the rest of the repair. At first it does
    /// not, because a replica counts only when it is complete, and small files are complete first.
    pub fn is_steady(&self, now: Time) -> bool {
        let Some(repair) = self.current(now) else { return false };
        let recent = self.throughput.rate((now - RECENT).millis(), now.millis());
        let ratio = recent / self.rate(now) as f64;
        now.since(repair.began) >= 2 * RECENT
            && (1.0 / STEADY_FACTOR..=STEADY_FACTOR).contains(&ratio)
    }

    /// Iterates over the repairs that have ended, oldest first. While some replica `is_missing`,
    /// only a pause ends a repair.
    pub fn ended(&self, now: Time, is_missing: bool) -> impl Iterator<Item = &Repair> {
        self.repairs.iter().filter(move |repair| !is_missing || now.since(repair.ended) >= PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(number: u64) -> Time {
        Time(0) + Duration::from_secs(100 + number)
    }

    #[test]
    fn the_throughput_is_steady_only_after_some_seconds_without_a_change() {
        let mut progress = RepairProgress::default();
        let mut steady = Vec::new();
        for number in 0..12 {
            progress.record(second(number), 1, if number < 10 { 1_000 } else { 1_000_000 });
            if progress.is_steady(second(number)) {
                steady.push(number);
            }
        }
        assert_eq!(steady, [6, 7, 8, 9]);
    }

    #[test]
    fn a_repair_ends_with_a_pause_or_with_the_last_missing_replica() {
        let mut progress = RepairProgress::default();
        for number in [0, 1, 30] {
            progress.record(second(number), 2, 5);
        }
        let first = Repair { began: second(0), ended: second(1), replicas: 4, bytes: 20 };
        assert_eq!(Vec::from_iter(progress.ended(second(31), true)), [&first]);
        assert_eq!(progress.ended(second(31), false).count(), 2);
    }
}
