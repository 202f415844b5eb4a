//! Weighted fair sharing between jobs by stride scheduling.
//!
//! Each query that is completed or in flight raises the *virtual time* of its job by `1 / weight`,
//! and the job with the smallest virtual time is served next (Waldspurger and Weihl, "Stride
//! Scheduling", MIT/LCS/TM-528, 1995, section 2). Jobs share queries and not seconds, so a job with
//! a slower model gets more of the nodes' time. A job enters at the smallest virtual time, so it
//! neither catches up on the time before nor waits for the others.
//!
//! The exception is an image whose tiles outlast a task: see [`dispatch`](super::dispatch).
//!
//! # The fairness bound
//!
//! For any two [competing](Standing::Competing) jobs `j` and `k`:
//!
//! `time(j) - time(k) <= batch(j)/weight(j) + surplus(j)/weight(j) + credit(k)/weight(k)`
//!
//! - `credit(k)` counts the queries of `k` that were dispatched, failed and were requeued, and that
//!   later dispatches have not made up for.
//! - `surplus(j)` counts the queries of `j` that finished without a dispatch since its last
//!   dispatch. They are the results of tasks that had lost their leases, and failed reads.
//!
//! Without failures both are zero, and the virtual times differ by at most one batch.
//!
//! [`FairShare::is_within_bound`] checks the bound. The proof is by induction:
//!
//! - A dispatch goes to the smallest virtual time and adds at most `batch/weight`.
//! - A credit lowers `time(k)` and raises `credit(k)` by the same amount.
//! - A surplus raises `time(j)` and `surplus(j)` by the same amount.
//! - A job that enters takes the virtual time and the credit of the job that is furthest behind.

/// Fixed-point scale: how far one query advances the virtual time of a job with weight 1. All
/// weights up to 16 divide it. With other weights, each update has a rounding error of less than 1.
const SCALE: i128 = 720_720 << 20;
/// Upper bound of the rounding error accumulated since a job's last dispatch.
const ROUNDING_MAX: i128 = SCALE / 1_000_000;

/// On how many nodes a job could start a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    /// On no node.
    Idle,
    /// On some nodes. The job may fall behind for good, so the bound cannot hold for it.
    Runnable,
    /// On every node that works on any job.
    Competing,
}

/// The stride scheduling state of one job.
#[derive(Clone, Debug)]
pub(crate) struct FairShare {
    standing: Standing,
    /// Maximum number of queries in one dispatch.
    batch: u32,
    /// The job's weight, at least 1.
    weight: u32,
    /// Number of queries that are completed or in flight.
    served: u64,
    /// The job's virtual time, in fixed point.
    virtual_time: i128,
    credit: u64,
    surplus: u64,
}

impl FairShare {
    /// Creates the share of an idle job that has been served `served` queries.
    pub(crate) fn new(batch: u32, weight: u32, served: u64) -> FairShare {
        let standing = Standing::Idle;
        FairShare { standing, batch, weight, served, virtual_time: 0, credit: 0, surplus: 0 }
    }

    pub(crate) fn standing(&self) -> Standing {
        self.standing
    }

    pub(crate) fn virtual_time(&self) -> i128 {
        self.virtual_time
    }

    pub(crate) fn served(&self) -> u64 {
        self.served
    }

    /// Returns how much this many queries add to the job's virtual time.
    fn stride(&self, queries: u64) -> i128 {
        i128::from(queries) * SCALE / i128::from(self.weight)
    }

    /// Changes the weight. The job must then enter again, so that it keeps no lead and no lag.
    pub(crate) fn set_weight(&mut self, weight: u32) {
        if weight != self.weight {
            self.weight = weight;
            self.standing = Standing::Idle;
        }
    }

    /// Charges the job for a task. The job must be the one that is furthest behind.
    pub(crate) fn record_dispatch(&mut self, queries: u32) {
        // The tasks of a job without a batch size grow.
        self.batch = self.batch.max(queries);
        self.served += u64::from(queries);
        self.virtual_time += self.stride(queries.into());
        self.credit = self.credit.saturating_sub(queries.into());
        self.surplus = 0;
    }

    /// Corrects the number of served queries outside a dispatch. It falls when a task fails, and
    /// rises when the late result of a lost task arrives.
    pub(crate) fn set_served(&mut self, served: u64) {
        if served < self.served {
            let fewer = self.served - served;
            self.virtual_time -= self.stride(fewer);
            self.credit += fewer;
        } else {
            self.record_surplus(served - self.served);
        }
        self.served = served;
    }

    /// Charges the job for queries outside a dispatch.
    pub(crate) fn record_surplus(&mut self, queries: u64) {
        self.virtual_time += self.stride(queries);
        self.credit = self.credit.saturating_sub(queries);
        self.surplus += queries;
    }

    /// Forfeits any lag behind the job `behind`, if this job is idle.
    pub(crate) fn forfeit_lag(&mut self, behind: &FairShare) {
        if self.standing == Standing::Idle {
            self.virtual_time = self.virtual_time.max(behind.virtual_time);
        }
    }

    pub(crate) fn demote(&mut self, standing: Standing) {
        assert!(standing <= self.standing, "a job rises only by entering");
        self.standing = standing;
    }

    /// Admits the job at the virtual time of the job that is furthest `behind`. It keeps its own
    /// virtual time if there is no other job.
    pub(crate) fn enter(&mut self, standing: Standing, behind: Option<&FairShare>) {
        self.standing = standing;
        self.credit = 0;
        self.surplus = 0;
        if let Some(other) = behind {
            self.virtual_time = other.virtual_time;
            // Failed tasks may have lowered that time. The bound allows such a lag only with a
            // matching credit, so copy the other job's credit too, scaled to this job's weight.
            self.credit = (other.credit * u64::from(self.weight)).div_ceil(other.weight.into());
        }
    }

    /// Returns whether this job's lead over `behind` is within the fairness bound.
    pub(crate) fn is_within_bound(&self, behind: &FairShare) -> bool {
        let allowed = self.stride(u64::from(self.batch) + self.surplus);
        self.virtual_time - allowed
            <= behind.virtual_time + behind.stride(behind.credit) + ROUNDING_MAX
    }
}

#[cfg(test)]
mod tests;
