//! Fairness between jobs: stride scheduling.
//!
//! Decides: how far a job has been served relative to its weight, where it enters among the
//! others, and how far two jobs may drift apart. Each query that is completed or in flight has
//! raised the *pass* of its job by `1 / weight`. The job with the smallest pass is served next
//! (Waldspurger and Weihl, "Stride Scheduling", MIT/LCS/TM-528, 1995, section 2). A job that
//! enters takes the smallest pass, so that it neither catches up for the time before nor waits
//! for the others. Leaves to others: which jobs compete.
//!
//! **The bound.** For any two competing jobs `j` and `k`:
//!
//! `pass(j) - pass(k) <= batch(j)/weight(j) + surplus(j)/weight(j) + credit(k)/weight(k)`
//!
//! - `credit(k)` counts queries of `k` that were dispatched, failed and were given back, and
//!   that later dispatches have not made up for.
//! - `surplus(j)` counts queries of `j` that finished without a dispatch since its last
//!   dispatch. They come from late results of nodes that were declared dead.
//!
//! Without failures both are zero, and the passes differ by at most one batch.
//!
//! Proof by induction, which [`Share::is_within_bound`] asserts:
//! - A dispatch goes to the smallest pass and adds at most `batch/weight`.
//! - A credit lowers `pass(k)` and raises `credit(k)` by the same amount.
//! - A surplus raises `pass(j)` and `surplus(j)` by the same amount.
//! - A job that enters takes the pass and the credit of the job with the smallest pass.

/// What one query adds to the pass of a job with weight 1. All weights up to 16 divide it. With
/// other weights, each change of a pass is rounded by less than 1.
const SCALE: i128 = 720_720 << 20;
/// More than all roundings since the last dispatch of a job add up to.
const ROUNDING_MAX: i128 = SCALE / 1_000_000;

#[derive(Clone, Debug)]
pub struct Share {
    /// Maximum number of queries in one dispatch.
    pub batch: u32,
    /// At least 1. When it has changed, the job must [enter](Share::enter) again.
    pub weight: u32,
    /// Queries completed and in flight.
    pub served: u64,
    pub pass: i128,
    credit: u64,
    surplus: u64,
}

impl Share {
    /// Starts with `served` queries at a pass of zero.
    pub fn new(batch: u32, weight: u32, served: u64) -> Share {
        Share { batch, weight, served, pass: 0, credit: 0, surplus: 0 }
    }

    /// What this many queries add to the pass.
    fn stride(&self, queries: u64) -> i128 {
        i128::from(queries) * SCALE / i128::from(self.weight)
    }

    /// Counts a dispatch of `queries` queries, at most one batch. The job must have the
    /// smallest pass.
    pub fn record_dispatch(&mut self, queries: u64) {
        self.served += queries;
        self.pass += self.stride(queries);
        self.credit = self.credit.saturating_sub(queries);
        self.surplus = 0;
    }

    /// Corrects the number of queries completed and in flight, other than by a dispatch. It
    /// falls when a task fails, and rises when the late result of a lost task arrives.
    pub fn set_served(&mut self, served: u64) {
        if served < self.served {
            let fewer = self.served - served;
            self.pass -= self.stride(fewer);
            self.credit += fewer;
        } else {
            let more = served - self.served;
            self.pass += self.stride(more);
            self.credit = self.credit.saturating_sub(more);
            self.surplus += more;
        }
        self.served = served;
    }

    /// Starts at the pass of `smallest`, or keeps its own pass if there is no other job.
    pub fn enter(&mut self, smallest: Option<&Share>) {
        (self.credit, self.surplus) = (0, 0);
        if let Some(other) = smallest {
            self.pass = other.pass;
            self.credit = (other.credit * u64::from(self.weight)).div_ceil(other.weight.into());
        }
    }

    /// Whether this job is ahead of `behind` by no more than the bound of this module.
    pub fn is_within_bound(&self, behind: &Share) -> bool {
        let allowed = self.stride(u64::from(self.batch) + self.surplus);
        self.pass - allowed <= behind.pass + behind.stride(behind.credit) + ROUNDING_MAX
    }
}
