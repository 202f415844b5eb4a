//! Finds the input that breaks a runner, among the inputs that were merely in the same batch.
//!
//! A runner is *broken* once it has died, or fails on its test image. It can then tell nothing
//! about its inputs, and the cause may as well be `kill -9`, the OOM killer or the device. So the
//! inputs of its batch are *quarantined*: from now on each runs alone, directly after the new
//! runner has passed its test image. An input that gets a row leaves the quarantine. An input that
//! breaks [`BROKEN_RUNNERS_MAX`] runners in a row is at fault.

use std::collections::BTreeMap;

use crate::model::BatchError;

/// An input is at fault once it has broken this many runners while it ran alone.
pub(crate) const BROKEN_RUNNERS_MAX: u32 = 5;
/// The model is at fault too once the inputs at fault outnumber its rows by this many. A hostile
/// model would otherwise cost several restarts for each input of a large job.
pub(crate) const SURPLUS_AT_FAULT_MAX: usize = 100;
/// The number of quarantined inputs that are remembered. An input that another node has computed
/// meanwhile is never released.
const INPUTS_MAX: usize = 8_192;

/// The quarantined inputs of one job or one predictor.
#[derive(Debug, Default)]
pub struct Quarantine {
    /// The number of runners that each input has broken while it ran alone, by input index.
    broken_runners: BTreeMap<u32, u32>,
    inputs_at_fault: usize,
    /// The number of rows that the model has computed.
    rows: usize,
}

impl Quarantine {
    /// Quarantines the `inputs` of a batch that has ended with a broken runner.
    pub(crate) fn admit(&mut self, inputs: &[u32]) {
        for input in inputs {
            self.broken_runners.entry(*input).or_default();
        }
        // Inputs run in order, so the first inputs are the most likely to have a row by now.
        while self.broken_runners.len() > INPUTS_MAX {
            self.broken_runners.pop_first();
        }
    }

    pub(crate) fn contains(&self, input: u32) -> bool {
        self.broken_runners.contains_key(&input)
    }

    /// Returns how often the runner must pass its test image before the quarantined `input` runs.
    ///
    /// The number grows with each attempt. A runner that always breaks at the same number of
    /// requests therefore breaks on the test image next time, unless the input takes many requests.
    pub(crate) fn checks_before(&self, input: u32) -> u32 {
        1 + self.broken_runners.get(&input).copied().unwrap_or_default()
    }

    /// Discards the evidence against `input`, because a runner has broken without it.
    pub(crate) fn discard_evidence(&mut self, input: u32) {
        self.broken_runners.insert(input, 0);
    }

    pub(crate) fn release(&mut self, input: u32) {
        self.broken_runners.remove(&input);
    }

    /// Releases all inputs, because their indexes will name other inputs.
    pub(crate) fn release_all(&mut self) {
        self.broken_runners.clear();
    }

    /// Records that the model has computed `count` rows.
    pub(crate) fn record_rows(&mut self, count: usize) {
        self.rows += count;
    }

    /// Records that a healthy runner has broken with this `error` while `input` ran alone. Returns
    /// whether that proves the input to be at fault.
    pub(crate) fn record_break(&mut self, input: u32, error: &BatchError) -> bool {
        let count = self.broken_runners.entry(input).or_default();
        // A job retries an input after its first error, and the input must not count twice.
        if *count == BROKEN_RUNNERS_MAX {
            return true;
        }
        // A time limit comes from the runner itself, and is too expensive to be repeated.
        *count = if error.is_timeout { BROKEN_RUNNERS_MAX } else { *count + 1 };
        if *count < BROKEN_RUNNERS_MAX {
            return false;
        }
        self.inputs_at_fault += 1;
        true
    }

    /// Returns whether so many inputs have broken the runner that the model is at fault.
    pub(crate) fn is_model_at_fault(&self) -> bool {
        self.inputs_at_fault > self.rows + SURPLUS_AT_FAULT_MAX
    }
}
