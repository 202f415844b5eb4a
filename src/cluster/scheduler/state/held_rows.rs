//! What the log knows about the rows that one worker [holds](dlc_messages::scheduler::held): it has
//! them in memory, and has not written them yet.

use std::time::Duration;

use dlc_types::InputSet;
use serde::{Deserialize, Serialize};

/// The rows of one job that one worker holds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HeldRows {
    /// The inputs of the rows.
    pub inputs: InputSet,
    /// The inputs whose rows are errors.
    pub(crate) errors: InputSet,
    /// An estimate of the size of the rows.
    pub(crate) bytes: u64,
    /// The [uptime](super::Jobs::uptime) since which the rows have waited: when the log recorded
    /// the first of them, or the worker's latest part if that came later.
    pub(crate) since: Duration,
}

impl HeldRows {
    pub(super) fn new(since: Duration) -> HeldRows {
        HeldRows { since, ..HeldRows::default() }
    }

    pub(crate) fn count(&self) -> u64 {
        self.inputs.count() as u64
    }

    pub(super) fn error_count(&self) -> u64 {
        self.errors.count() as u64
    }

    /// Removes and returns the rows of `inputs`. Inputs without a held row are ignored.
    pub(super) fn take(&mut self, inputs: &InputSet) -> HeldRows {
        let count_before = self.count();
        let errors = self.errors.subtract(inputs);
        let inputs = self.inputs.subtract(inputs);
        // The log does not have the size of each row, so assume that all rows are equally large.
        let bytes = self.bytes * inputs.count() as u64 / count_before.max(1);
        self.bytes -= bytes;
        HeldRows { inputs, errors, bytes, since: self.since }
    }
}
