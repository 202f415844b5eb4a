//! Which of the leader's three planning steps are due.
//!
//! Each step computes its result from the current state, so a needless step is harmless. It only
//! costs time, because ranking and reconciling look at all jobs on all nodes. So no code says which
//! step its change affects. An event is either [routine](Change::Routine), or makes all steps due.

use std::time::Duration;

use dlc_types::Time;

/// The pause between two reconciliations is the number of jobs and nodes divided by this value, in
/// milliseconds. In a large cluster, one reconciliation per event would delay the tasks.
const RECONCILED_PER_MILLISECOND: usize = 16;

/// How much an event may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Change {
    /// A node has begun or finished a task without incident, and the job has enough inputs left for
    /// all nodes. Most events of a busy cluster are of this kind.
    Routine,
    Major,
}

/// The planning steps that are due.
#[derive(Clone, Debug, Default)]
pub(crate) struct Agenda {
    /// Whether a job may have begun or ceased to compete.
    must_rank: bool,
    /// Whether a free node may be able to get a task.
    must_dispatch: bool,
    must_reconcile: bool,
    /// When the pause after the last reconciliation ends.
    pause_end: Time,
}

impl Agenda {
    pub(crate) fn record(&mut self, change: Change) {
        self.must_dispatch = true;
        if change == Change::Major {
            self.must_rank = true;
            self.must_reconcile = true;
        }
    }

    pub(crate) fn must_rank(&self) -> bool {
        self.must_rank
    }

    pub(crate) fn must_dispatch(&self) -> bool {
        self.must_dispatch
    }

    /// Returns from when the next reconciliation is due, or `None` if none is needed.
    pub(crate) fn reconcile_at(&self) -> Option<Time> {
        self.must_reconcile.then_some(self.pause_end)
    }

    pub(crate) fn finish_ranking(&mut self) {
        self.must_rank = false;
    }

    /// Records that no free node can get a task.
    pub(crate) fn finish_dispatch(&mut self) {
        self.must_dispatch = false;
    }

    /// Records a reconciliation of `size` jobs and nodes, which may have moved leases.
    pub(crate) fn finish_reconciling(&mut self, now: Time, size: usize) {
        self.record(Change::Major);
        self.must_reconcile = false;
        self.pause_end = now + Duration::from_millis((size / RECONCILED_PER_MILLISECOND) as u64);
    }
}
