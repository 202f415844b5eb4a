//! A histogram of task durations with fixed buckets, as Prometheus needs them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The inclusive upper bounds of the buckets, in milliseconds.
const BOUNDS_MS: [u64; 12] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 60_000];

/// The durations of a job's tasks, each from its assignment until its result reaches the
/// coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskTimes {
    /// For each histogram bound in `BOUNDS_MS`, the number of tasks that took at most that long.
    cumulative: [u64; BOUNDS_MS.len()],
    /// The number of all tasks.
    pub count: u64,
    /// The total duration of all tasks.
    pub sum: Duration,
}

impl TaskTimes {
    /// Records one task.
    pub fn add(&mut self, duration: Duration) {
        for (bound, tasks) in BOUNDS_MS.iter().zip(&mut self.cumulative) {
            *tasks += u64::from(duration <= Duration::from_millis(*bound));
        }
        self.count += 1;
        self.sum = self.sum.saturating_add(duration);
    }

    /// Iterates over the upper bounds, each with the number of tasks that took at most that long.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        BOUNDS_MS.map(Duration::from_millis).into_iter().zip(self.cumulative)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative_and_include_their_bound() {
        let mut times = TaskTimes::default();
        [5, 6, 100_000].into_iter().for_each(|millis| times.add(Duration::from_millis(millis)));
        let counts: Vec<u64> = times.buckets().map(|(_, tasks)| tasks).collect();
        assert_eq!([counts[0], counts[1], counts[counts.len() - 1], times.count], [1, 2, 2, 3]);
        assert_eq!(times.sum, Duration::from_millis(100_011));
    }
}
