//! Gives the log entries of [release 0.2](dlc_protocol::v2) the effect that they had there.
//!
//! The entry of a segment needs nothing here. It acts like the entry of a part whose rows are new.

use dlc_protocol::scheduler::{FinishedTask, LoggedRow};

use super::Job;

/// Counts the rows of `task` that a coordinator has buffered. They count only for the statistics.
pub(super) fn buffered_rows(task: &FinishedTask) -> u64 {
    task.rows.iter().filter(|(_, row)| *row == LoggedRow::Buffered).count() as u64
}

impl Job {
    /// Returns whether release 0.2 has left the job unfinished, and it has not failed for that yet.
    pub(crate) fn is_outdated(&self) -> bool {
        self.spec.is_from_v2 && !self.cancelled && !self.may_end()
    }

    /// Forgets the segments that are not in the job's closed table. Their rows stay in its counts.
    pub(super) fn forget_segments(&mut self) {
        if !self.spec.is_from_v2 {
            return;
        }
        for segment in std::mem::take(&mut self.parts).into_values() {
            self.error_causes.merge(&segment.errors);
        }
    }
}
