//! Query latency statistics of a job in bounded memory, for the columns of `job_stats`.
//!
//! The latency of a query is that of its whole task, from dispatch until the result reaches the
//! coordinator: a task of `n` queries that took `t` seconds yields `n` samples of `t`, not of
//! `t / n`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Latencies are clamped to this value, about 19 hours, so that the sum of squares cannot overflow.
const MICROS_MAX: u64 = 1 << 36;
/// Mantissa bits of a histogram bin, which give a relative precision of 0.8 %.
const MANTISSA_BITS: u32 = 7;

/// Exact sums of the latencies in microseconds, and a log-linear histogram as in HdrHistogram. It
/// has at most a few thousand bins, each with a fixed relative width.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LatencyHistogram {
    /// Number of queries in each bin.
    bins: BTreeMap<u16, u64>,
    queries: u64,
    sum: u128,
    sum_of_squares: u128,
    min: u64,
    max: u64,
}

impl LatencyHistogram {
    /// Adds a task of `queries` queries that took `elapsed` nanoseconds.
    pub(crate) fn add(&mut self, elapsed: u64, queries: u64) {
        let micros = (elapsed / 1_000).min(MICROS_MAX);
        let wide_micros = u128::from(micros);
        let count = u128::from(queries);
        let first = self.queries == 0;
        self.min = if first { micros } else { self.min.min(micros) };
        self.max = self.max.max(micros);
        self.queries += queries;
        self.sum += wide_micros * count;
        self.sum_of_squares += wide_micros * wide_micros * count;
        *self.bins.entry(bin(micros)).or_default() += queries;
    }

    /// Returns the mean in seconds, or 0 without samples.
    pub(crate) fn mean(&self) -> f64 {
        self.sum as f64 / self.queries.max(1) as f64 / 1e6
    }

    /// Returns the population standard deviation in seconds.
    pub(crate) fn std(&self) -> f64 {
        let count = u128::from(self.queries.max(1));
        // In integers, n * sum(x^2) - sum(x)^2 is exact, which avoids catastrophic cancellation.
        let variance = (count * self.sum_of_squares).saturating_sub(self.sum * self.sum);
        (variance as f64).sqrt() / count as f64 / 1e6
    }

    /// Returns the percentile in seconds, interpolated linearly between adjacent samples.
    pub(crate) fn percentile(&self, percent: u64) -> f64 {
        if self.queries == 0 {
            return 0.0;
        }
        let hundredths = percent.min(100) * (self.queries - 1);
        let rank = hundredths / 100;
        let fraction = hundredths % 100;
        let low = self.at_rank(rank);
        let high = self.at_rank((rank + 1).min(self.queries - 1));
        (low + (high - low) * fraction as f64 / 100.0) / 1e6
    }

    /// Returns the sample with this zero-based rank in microseconds: the midpoint of its bin,
    /// clamped to the observed range.
    fn at_rank(&self, rank: u64) -> f64 {
        let mut seen = 0;
        for (bin, queries) in &self.bins {
            seen += *queries;
            if rank < seen {
                return midpoint(*bin).clamp(self.min as f64, self.max as f64);
            }
        }
        unreachable!("the bins have {} queries, which include rank {rank}", self.queries)
    }
}

/// Returns the bin of a latency, which encodes its exponent and its highest bits.
fn bin(micros: u64) -> u16 {
    let length = u64::BITS - micros.leading_zeros();
    let shift = length.saturating_sub(MANTISSA_BITS + 1);
    ((shift << MANTISSA_BITS) + (micros >> shift) as u32) as u16
}

/// Returns the midpoint of a bin in microseconds.
fn midpoint(bin: u16) -> f64 {
    let bin = u64::from(bin);
    let shift = (bin >> MANTISSA_BITS).saturating_sub(1);
    let first = (bin - (shift << MANTISSA_BITS)) << shift;
    first as f64 + ((1u64 << shift) - 1) as f64 / 2.0
}
