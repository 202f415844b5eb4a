//! The rows that no worker holds, because no model has run for them. The leader stores them itself.
//!
//! An input is *settled* if the listing knows its outcome, if its shard cannot be read again, or if
//! it cannot be read and may have an earlier result. A worker would write an error row in that last
//! case, but a failure to read must not replace a result (guarantee P20). The node that manages the
//! output table decides whether the earlier result stays.
//!
//! The rows are only in the leader's memory. A new leader settles their inputs again.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ActiveJob;
use crate::pages::Pages;
use crate::state::Job;
use crate::timer::Timer;

use dlc_protocol::results::Row;
use dlc_protocol::types::Time;

/// How long a job may go without a new row before the leader stores all rows that it has made
/// without a model, so that the job does not look stalled. Until then, such rows wait for the rest
/// of their split (range of inputs), so that they go into one file.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// The rows of one job that the leader has made without running a model, and that are not in the
/// log yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct SettledRows {
    rows: BTreeMap<u32, Row>,
    /// The job's last seen row count, and the time since which `rows` have waited at that count.
    /// `None` if no rows wait.
    progress: Option<(u64, Time)>,
}

impl SettledRows {
    pub(crate) fn count(&self) -> usize {
        self.rows.len()
    }

    /// Drops the rows whose inputs have a row in the log.
    pub(crate) fn forget_stored(&mut self, job: &Job) {
        if self.rows.is_empty() {
            return;
        }
        for inputs in job.done.iter() {
            self.rows.extract_if(inputs.clone(), |_, _| true).for_each(drop);
        }
    }
}

impl ActiveJob {
    /// Gives an input its `row` without a task, unless the input is finished.
    pub(crate) fn settle(&mut self, row: Row) {
        if !self.leases.finish_anywhere(&row.index.into()).is_empty() {
            self.settled.rows.insert(row.index, row);
        }
    }

    /// Makes the rows of the inputs in `pages` that need no task, because the dataset's listing
    /// already has their outcome.
    pub(crate) fn settle_listed_inputs(&mut self, job: &Job, pages: &Pages) {
        let inputs = self.leases.free.common(pages.settled(job)).common(&self.described);
        for input in self.leases.finish_anywhere(&inputs).indexes() {
            self.settled.rows.insert(input, pages.settled_row(job, input));
        }
    }

    /// Returns the rows that the leader has made without a model and that must be stored now, in
    /// input order.
    pub(crate) fn due_settled_rows(
        &mut self,
        now: Time,
        job: &Job,
        timer: &mut Timer,
    ) -> Vec<&Row> {
        let SettledRows { rows, progress } = &mut self.settled;
        progress.take_if(|(count, _)| *count != job.row_count || rows.is_empty());
        if rows.is_empty() {
            return Vec::new();
        }
        let (_, since) = *progress.get_or_insert((job.row_count, now));
        if self.paused || since + IDLE_TIME <= now {
            return rows.values().collect();
        }
        timer.wake_at(since + IDLE_TIME);
        let mut due = Vec::new();
        let mut from = 0;
        while let Some((&input, _)) = rows.range(from..).next() {
            let split = job.split_of(input);
            from = split.end;
            if !self.leases.has_outstanding(&split) {
                due.extend(rows.range(split).map(|(_, row)| row));
            }
        }
        due
    }
}
