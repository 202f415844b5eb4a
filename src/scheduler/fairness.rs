//! Weighted fair sharing between jobs by stride scheduling.
//!
//! Each query (one input of a job) that is completed or in flight raises the *pass* of its job by
//! `1 / weight`, and the job with the smallest pass is served next (Waldspurger and Weihl, "Stride
//! Scheduling", MIT/LCS/TM-528, 1995, section 2). A job enters at the smallest pass, so it neither
//! catches up on the time before nor waits for the others. The `dispatch` module decides which jobs
//! compete.
//!
//! # The fairness bound
//!
//! For any two competing jobs `j` and `k`:
//!
//! `pass(j) - pass(k) <= batch(j)/weight(j) + surplus(j)/weight(j) + credit(k)/weight(k)`
//!
//! - `credit(k)` counts the queries of `k` that were dispatched, failed and were requeued, and that
//!   later dispatches have not made up for.
//! - `surplus(j)` counts the queries of `j` that finished without a dispatch since its last
//!   dispatch. They are late results from nodes that were declared dead, and failed reads.
//!
//! Without failures both are zero, and the passes differ by at most one batch.
//!
//! [`StrideState::is_within_bound`] checks the bound. The proof is by induction:
//!
//! - A dispatch goes to the smallest pass and adds at most `batch/weight`.
//! - A credit lowers `pass(k)` and raises `credit(k)` by the same amount.
//! - A surplus raises `pass(j)` and `surplus(j)` by the same amount.
//! - A job that enters takes the pass and the credit of the job with the smallest pass.

/// Fixed-point scale: how far one query advances the virtual time (pass) of a job with weight 1.
/// All weights up to 16 divide it. With other weights, each update of a pass has a rounding error
/// of less than 1.
const SCALE: i128 = 720_720 << 20;
/// Upper bound of the rounding error accumulated since a job's last dispatch.
const ROUNDING_MAX: i128 = SCALE / 1_000_000;

/// The stride scheduling state of one job.
#[derive(Clone, Debug)]
pub(crate) struct StrideState {
    /// Maximum number of queries in one dispatch.
    pub(crate) batch: u32,
    /// The job's weight, at least 1. After a change, the job must [enter](StrideState::enter)
    /// again.
    pub(crate) weight: u32,
    /// Number of queries that are completed or in flight.
    pub(crate) served: u64,
    /// The job's virtual time, in fixed point. The job with the smallest pass is served next.
    pub(crate) pass: i128,
    /// The number of queries that failed and were refunded to `pass`, less the queries charged
    /// since then. The fairness bound lets the job lag by this many additional queries.
    credit: u64,
    /// The number of late results and failed reads that have advanced `pass` since the job's last
    /// task was dispatched.
    surplus: u64,
}

impl StrideState {
    /// Creates a state with `served` queries and a pass of zero.
    pub(crate) fn new(batch: u32, weight: u32, served: u64) -> StrideState {
        StrideState { batch, weight, served, pass: 0, credit: 0, surplus: 0 }
    }

    /// Returns how much this many queries add to the job's pass, its virtual time.
    fn stride(&self, queries: u64) -> i128 {
        i128::from(queries) * SCALE / i128::from(self.weight)
    }

    /// Charges the job for a dispatch of at most one batch. The job must have the smallest pass,
    /// which is its virtual time in stride scheduling.
    pub(crate) fn record_dispatch(&mut self, queries: u64) {
        self.served += queries;
        self.pass += self.stride(queries);
        self.credit = self.credit.saturating_sub(queries);
        self.surplus = 0;
    }

    /// Corrects [`StrideState::served`] outside a dispatch. It falls when a task fails, and rises
    /// when the late result of a lost task arrives.
    pub(crate) fn set_served(&mut self, served: u64) {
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

    /// Charges the job for queries that could not be read, and no longer count as served. Otherwise
    /// a job whose source fails slowly would always be served next, and would occupy all nodes.
    pub(crate) fn record_failures(&mut self, queries: u64) {
        self.pass += self.stride(queries);
        self.credit = self.credit.saturating_sub(queries);
        self.surplus += queries;
    }

    /// Raises the job's pass (virtual time) to at least the pass of `smallest`, the job that is
    /// furthest behind. A job that has only retries left would otherwise gain priority while it
    /// waits between them.
    pub(crate) fn give_up_lag(&mut self, smallest: &StrideState) {
        self.pass = self.pass.max(smallest.pass);
    }

    /// Admits the job at the pass (virtual time) of `smallest`, the job that is furthest behind. It
    /// keeps its own pass if there is no other job.
    pub(crate) fn enter(&mut self, smallest: Option<&StrideState>) {
        self.credit = 0;
        self.surplus = 0;
        if let Some(other) = smallest {
            self.pass = other.pass;
            // Failed tasks may have lowered that pass. The fairness bound allows such a lag only
            // with a matching credit, so copy the other job's credit too, scaled to this job's
            // weight.
            self.credit = (other.credit * u64::from(self.weight)).div_ceil(other.weight.into());
        }
    }

    /// Returns whether this job's lead over `behind` is within the fairness bound.
    pub(crate) fn is_within_bound(&self, behind: &StrideState) -> bool {
        let allowed = self.stride(u64::from(self.batch) + self.surplus);
        self.pass - allowed <= behind.pass + behind.stride(behind.credit) + ROUNDING_MAX
    }
}
