//! Monotonic and wall-clock time as plain values, and a sliding-window rate.

use std::collections::VecDeque;
use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Compares two durations in a constant expression, where `<` cannot be used. A limit that is only
/// right relative to another asserts that with this function, so that the compiler checks it.
pub const fn is_shorter(first: Duration, second: Duration) -> bool {
    first.as_nanos() < second.as_nanos()
}

/// Monotonic time: nanoseconds since this process (or the simulation) started.
///
/// Only comparable within one process. State machines take it as an argument and never read a
/// clock.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Time(pub u64);

impl Time {
    /// Stands for "never" in comparisons.
    pub const MAX: Time = Time(u64::MAX);

    /// Returns the time from `earlier` to `self`, or zero if `earlier` is later.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the whole milliseconds since the start.
    pub fn millis(self) -> u64 {
        self.0 / 1_000_000
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    fn add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(duration.as_nanos() as u64))
    }
}

impl Sub<Duration> for Time {
    type Output = Time;
    fn sub(self, duration: Duration) -> Time {
        Time(self.0.saturating_sub(duration.as_nanos() as u64))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

/// An event rate over a sliding window of 10 s. All times are milliseconds on the same clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlidingWindowRate {
    /// The start time and count of each bucket, in ascending order.
    buckets: VecDeque<(u64, u64)>,
}

impl SlidingWindowRate {
    const WINDOW_MS: u64 = 10_000;
    /// The width of a bucket, in milliseconds.
    pub const BUCKET_MS: u64 = 50;

    /// Records `count` events at time `at`, which must not go backwards.
    pub fn add(&mut self, at: u64, count: u64) {
        let start = at / Self::BUCKET_MS * Self::BUCKET_MS;
        match self.buckets.back_mut() {
            Some(last) if last.0 >= start => last.1 += count,
            _ => self.buckets.push_back((start, count)),
        }
        let oldest = start.saturating_sub(Self::WINDOW_MS);
        while self.buckets.front().is_some_and(|first| first.0 < oldest) {
            self.buckets.pop_front();
        }
    }

    /// Returns the start of the oldest retained bucket, or 0 if there is none.
    pub fn oldest_bucket(&self) -> u64 {
        self.buckets.front().map_or(0, |first| first.0)
    }

    /// Returns the events per second in the window that ends at `now`. The window begins 10 s
    /// earlier, or at `since` if that is later, and counts as at least 1 s long. Both times are in
    /// milliseconds.
    pub fn rate(&self, since: u64, now: u64) -> f64 {
        let mut count: u64 = 0;
        for &(start, events) in &self.buckets {
            if start + Self::WINDOW_MS > now && start + Self::BUCKET_MS > since {
                count += events;
            }
        }
        let window = now.saturating_sub(since).clamp(1_000, Self::WINDOW_MS);
        count as f64 * 1_000.0 / window as f64
    }
}

/// Wall-clock time: milliseconds since the Unix epoch.
///
/// For display only. No decision depends on it, because the clocks of two nodes may differ.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct WallTime(pub u64);

impl WallTime {
    /// Formats the date and time as `2026-12-31 23:59:59.999 UTC`.
    pub fn format_datetime(self) -> String {
        if let Ok(millis) = i64::try_from(self.0)
            && let Ok(time) = jiff::Timestamp::from_millisecond(millis)
        {
            return time.strftime("%F %T.%3f UTC").to_string();
        }
        // The value is beyond the range of the calendar.
        self.format_time()
    }

    /// Formats the time of day as `HH:MM:SS`, in UTC.
    pub fn format_time(self) -> String {
        let seconds = self.0 / 1000 % 86_400;
        format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_covers_at_most_the_last_ten_seconds() {
        let mut recent = SlidingWindowRate::default();
        let rate = |recent: &SlidingWindowRate, second: u64| {
            recent.rate(recent.oldest_bucket(), second * 1_000)
        };
        assert_eq!(rate(&recent, 5), 0.0);
        recent.add(5_000, 100);
        assert_eq!(rate(&recent, 5), 100.0, "the window is at least one second");
        assert_eq!(rate(&recent, 9), 25.0);
        (6..=20).for_each(|second| recent.add(second * 1_000, 100));
        assert_eq!(rate(&recent, 20), 100.0);
        assert_eq!(rate(&recent, 28), 20.0, "200 in 10 s");
        assert_eq!(rate(&recent, 31), 0.0);
    }
}
