//! The rows of a job in the replicated state, from a finished task to a part.
//!
//! | a row is | its values are | it is lost with |
//! |---|---|---|
//! | logged | in the memory of every member | its page, which has its name |
//! | [held](dlc_messages::scheduler::held) | in the memory of its worker | that worker |
//! | sealed | in a committed part | that part, until the job's writer has put it into the table |
//!
//! An input with any such row is *done*, and counts in [`Job::row_count`]. A row that is lost is
//! dropped from the count, and computed again.

use std::ops::Range;
use std::time::Duration;

use dlc_messages::results::LoggedPart;
use dlc_messages::scheduler::{FinishedTask, LoggedRow};
use dlc_types::failpoints::Failpoint;
use dlc_types::{BlobId, InputSet, NodeId, failpoints};

use super::{CANARIES_MAX, HeldRows, Job};

impl Job {
    /// Records the rows, statistics and canaries of `task`. Returns how many rows are new.
    pub(super) fn record_rows(&mut self, task: &FinishedTask, uptime: Duration) -> u64 {
        // Tasks still finish after a cancellation. Their rows would change a result that is already
        // being sealed.
        if self.is_aborted() || self.has_ended() {
            return 0;
        }
        let added = self.log_rows(&task.rows) + self.hold_rows(task, uptime);
        self.row_count += added;
        self.statistics.record_task(task, added, uptime);
        task.canaries.iter().for_each(|canary| self.canaries.push_front(canary.clone()));
        self.canaries.truncate(CANARIES_MAX);
        if added > 0 {
            self.last_row_uptime = uptime;
            self.progress_uptime = uptime;
        }
        added
    }

    /// Adds `rows` to the logged rows, and returns how many are new. The first row of an input
    /// wins, so each input has exactly one row however often it was computed or proposed (guarantee
    /// P7).
    fn log_rows(&mut self, rows: &[(u32, LoggedRow)]) -> u64 {
        let mut added = 0;
        for (input, row) in rows {
            let is_repeated = self.has_row(*input) && !failpoints::is_active(Failpoint::RowTwice);
            if is_repeated || u64::from(*input) >= self.total {
                continue;
            }
            let outcome = self.prefixes.apply(row);
            self.errors += u64::from(outcome.is_error());
            self.rows.insert(*input, outcome);
            self.done.insert(*input..*input + 1);
            added += 1;
        }
        added
    }

    /// Records the rows of `task` that stay in its node's memory, and returns how many are new.
    /// Inputs that already have a row are ignored.
    fn hold_rows(&mut self, task: &FinishedTask, uptime: Duration) -> u64 {
        let mut new = task.held.inputs.without(&self.done);
        new.remove(self.total as u32..u32::MAX);
        if new.is_empty() {
            return 0;
        }
        let errors = new.common(&task.held.errors);
        let held = self.held.entry(task.node.clone()).or_insert_with(|| HeldRows::new(uptime));
        held.inputs.add(&new);
        held.errors.add(&errors);
        held.bytes += task.held.bytes;
        self.done.add(&new);
        self.errors += errors.count() as u64;
        new.count() as u64
    }

    /// Seals the rows of `part`. Returns `false` if the job refuses the part.
    pub(super) fn commit_part(&mut self, part: &LoggedPart, uptime: Duration) -> bool {
        // The rows are new if the leader has made them without a task, or if they were dropped
        // while the part was on its way.
        let mut new_rows = 0;
        for inputs in &part.inputs {
            // A part is read as a whole, so one row that is sealed already rules out all of it.
            let is_sealed = self.sealed.overlaps(inputs)
                && !failpoints::is_active(Failpoint::PartCommittedTwice);
            if is_sealed || inputs.is_empty() || u64::from(inputs.end) > self.total {
                return false;
            }
            new_rows += self.done.gaps(inputs).map(|gap| gap.len() as u64).sum::<u64>();
        }
        // The table of an aborted job may be closed as soon as the job's known rows are in it.
        if self.is_aborted() && new_rows > 0 {
            return false;
        }

        let inputs = InputSet::from(part.inputs.clone());
        // The part has the final word on which of its rows are errors.
        if !self.injects_second_commit() {
            self.errors -= self.forget_unsealed(&inputs, uptime);
        }
        self.errors += part.errors.total();
        self.sealed.add(&inputs);
        self.done.add(&inputs);
        if new_rows > 0 {
            self.row_count += new_rows;
            self.last_row_uptime = uptime;
        }
        self.accuracy.merge(&part.accuracy);
        if let Some(writing) = &mut self.writing {
            writing.add_part(part.file.blob.id, uptime);
        }
        self.parts.insert(part.file.blob.id, part.clone());
        true
    }

    /// Returns whether to inject the bug [`Failpoint::PartCommittedTwice`]: the rows of a table's
    /// first part stay with their worker, which writes them again.
    fn injects_second_commit(&self) -> bool {
        failpoints::is_active(Failpoint::PartCommittedTwice)
            && self.writing.is_some()
            && self.sealed.is_empty()
    }

    /// Forgets the rows of `inputs` that are in the log or in a worker's memory, and returns how
    /// many of them were errors.
    fn forget_unsealed(&mut self, inputs: &InputSet, uptime: Duration) -> u64 {
        let mut errors = 0;
        for range in inputs.iter() {
            let logged = self.rows.extract_if(range.clone(), |_, _| true);
            errors += logged.filter(|(_, outcome)| outcome.is_error()).count() as u64;
        }
        for held in self.held.values_mut() {
            let sealed = held.take(inputs);
            if sealed.count() > 0 {
                errors += sealed.error_count();
                // The remaining rows were computed while the part was written.
                held.since = uptime;
            }
        }
        self.held.retain(|_, held| held.count() > 0);
        errors
    }

    /// Drops the rows of `inputs` that `node` has not written yet, so that they are computed again.
    /// Returns whether there were any.
    pub(super) fn drop_held_rows(&mut self, node: &NodeId, inputs: &[Range<u32>]) -> bool {
        let Some(held) = self.held.get_mut(node) else { return false };
        let lost = held.take(&inputs.to_vec().into());
        if held.count() == 0 {
            self.held.remove(node);
        }
        if lost.count() == 0 {
            return false;
        }
        self.errors -= lost.error_count();
        self.reopen(Vec::from(lost.inputs));
        true
    }

    /// Drops the rows that are lost with `file`. Returns whether it is one of the job's lists of
    /// inputs or files of rows.
    pub(super) fn drop_rows(&mut self, file: BlobId) -> bool {
        if let Some(part) = self.remove_part(file) {
            self.errors -= part.errors.total();
            self.accuracy.correct -= part.accuracy.correct;
            self.accuracy.labelled -= part.accuracy.labelled;
            self.reopen(part.inputs);
            return true;
        }
        let mut splits = self.inputs.listing().into_iter().flat_map(|all| all.splits.values());
        let Some(split) = splits.find(|split| split.page == Some(file)) else { return false };
        // The names of these rows are lost with their page, so they could never be sealed, and
        // would keep the job from ending.
        self.drop_logged_rows(split.inputs.clone());
        true
    }

    /// Drops all rows that are not in the job's table, because its writer has finished.
    pub(super) fn drop_unwritten_rows(&mut self) {
        if !self.rows.is_empty() {
            self.drop_logged_rows(0..u32::MAX);
        }
        while let Some(part) = self.parts.keys().next() {
            self.drop_rows(*part);
        }
        for held in std::mem::take(&mut self.held).into_values() {
            self.errors -= held.error_count();
            self.reopen(Vec::from(held.inputs));
        }
    }

    pub(super) fn remove_part(&mut self, id: BlobId) -> Option<LoggedPart> {
        if let Some(writing) = &mut self.writing {
            writing.sequences.remove(&id);
        }
        self.parts.remove(&id)
    }

    fn drop_logged_rows(&mut self, inputs: Range<u32>) {
        let lost = Vec::from_iter(self.rows.extract_if(inputs, |_, _| true));
        self.errors -= lost.iter().filter(|(_, outcome)| outcome.is_error()).count() as u64;
        self.reopen(lost.into_iter().map(|(input, _)| input..input + 1));
    }

    /// Records that `inputs`, which were done, have no rows any more.
    fn reopen(&mut self, inputs: impl IntoIterator<Item = Range<u32>>) {
        for range in inputs {
            self.row_count -= range.len() as u64;
            self.sealed.remove(range.clone());
            self.done.remove(range);
        }
        // The leader no longer tracks inputs that were done. A new count makes it look for inputs
        // without a row again.
        self.drop_count += 1;
    }
}
