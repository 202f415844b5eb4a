//! What the log knows about the rows that one worker [holds](dlc_protocol::held).

use std::ops::Range;
use std::time::Duration;

use dlc_protocol::scheduler::LoggedRow;
use rangemap::RangeSet;
use serde::{Deserialize, Serialize};

/// The rows of one job that one worker has computed, and that are in no part yet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HeldRows {
    /// The inputs of the rows.
    pub inputs: RangeSet<u32>,
    /// The inputs whose rows are errors.
    pub(crate) errors: RangeSet<u32>,
    /// The number of rows.
    pub(crate) count: u64,
    /// An estimate of the size of the rows.
    pub(crate) bytes: u64,
    /// The [uptime](super::Jobs::uptime) of the first row, or of the worker's last part.
    pub(crate) since: Duration,
}

impl HeldRows {
    pub(super) fn new(since: Duration) -> HeldRows {
        HeldRows { since, ..HeldRows::default() }
    }

    pub(super) fn add(&mut self, input: u32, row: &LoggedRow, bytes: u64) {
        self.inputs.insert(input..input + 1);
        if row.is_error() {
            self.errors.insert(input..input + 1);
        }
        self.count += 1;
        self.bytes += bytes;
    }

    pub(super) fn error_count(&self) -> u64 {
        count(&self.errors)
    }

    /// Removes the rows of `inputs`, as far as there are any, and returns them.
    pub(super) fn take(&mut self, inputs: &[Range<u32>]) -> HeldRows {
        let errors = take_ranges(&mut self.errors, inputs);
        let inputs = take_ranges(&mut self.inputs, inputs);
        let count = count(&inputs);
        // The log does not have the size of each row.
        let bytes = self.bytes * count / self.count.max(1);
        self.count -= count;
        self.bytes -= bytes;
        HeldRows { inputs, errors, count, bytes, since: self.since }
    }
}

fn count(set: &RangeSet<u32>) -> u64 {
    set.iter().map(|range| range.len() as u64).sum()
}

/// Removes `ranges` from `set`, and returns what the set had of them.
fn take_ranges(set: &mut RangeSet<u32>, ranges: &[Range<u32>]) -> RangeSet<u32> {
    let mut taken = RangeSet::new();
    for range in ranges.iter().filter(|range| !range.is_empty()) {
        for found in set.overlapping(range) {
            taken.insert(found.start.max(range.start)..found.end.min(range.end));
        }
    }
    for range in taken.iter() {
        set.remove(range.clone());
    }
    taken
}
