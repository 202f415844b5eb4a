//! The rows that no worker holds, because no model has run for them. The leader stores them itself.
//!
//! An input is *settled* if the listing knows its outcome, if its shard cannot be read again, or if
//! it cannot be read and may have an earlier result. A failure to read must not replace a result
//! (guarantee P20), so the error row of that last case is marked as unread. The writer removes it
//! when it closes the table, if the input has a result.
//!
//! The rows are only in the leader's memory. A new leader settles their inputs again.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_types::Time;
use dlc_types::row::Row;

use crate::leader::context::Context;
use crate::leader::leases::Leases;
use crate::state::Job;

/// How long a job may go without a new row before all its settled rows are stored, so that it does
/// not look stalled. Until then, they wait for the rest of their split, so that they share a file.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// The settled rows of one job that are not in the log yet.
#[derive(Clone, Debug, Default)]
pub(super) struct SettledRows {
    rows: BTreeMap<u32, Row>,
    /// The job's last seen row count, and the time since which `rows` have waited at that count.
    /// `None` if no rows wait.
    progress: Option<(u64, Time)>,
}

impl SettledRows {
    pub(super) fn count(&self) -> usize {
        self.rows.len()
    }

    /// Drops the rows whose inputs have a row in the log.
    pub(super) fn forget_stored(&mut self, job: &Job) {
        if self.rows.is_empty() {
            return;
        }
        for inputs in job.done.iter() {
            self.rows.extract_if(inputs.clone(), |_, _| true).for_each(drop);
        }
    }

    pub(super) fn add(&mut self, row: Row) {
        self.rows.insert(row.index, row);
    }

    /// Returns the rows that must be stored now, in input order.
    pub(super) fn due(&mut self, ctx: &mut Context, leases: &Leases) -> Vec<&Row> {
        let Context { now, job, .. } = *ctx;
        let SettledRows { rows, progress } = self;
        progress.take_if(|(count, _)| *count != job.row_count || rows.is_empty());
        if rows.is_empty() {
            return Vec::new();
        }
        let (_, since) = *progress.get_or_insert((job.row_count, now));
        if job.is_paused() || since + IDLE_TIME <= now {
            return rows.values().collect();
        }
        ctx.outbox.wake_at(since + IDLE_TIME);
        let mut due = Vec::new();
        let mut from = 0;
        while let Some((&input, _)) = rows.range(from..).next() {
            let split = job.split_of(input);
            from = split.end;
            if !leases.has_outstanding(&split) {
                due.extend(rows.range(split).map(|(_, row)| row));
            }
        }
        due
    }
}
