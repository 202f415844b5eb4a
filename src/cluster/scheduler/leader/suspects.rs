//! Keeps an input that crashes its decoder from killing one node after another.
//!
//! A node's death says nothing about its cause: an input, the OOM killer, or an operator. So no
//! input is ever blamed for a death. Instead, the inputs that the node had leased become *suspect*,
//! and a node decodes in subprocesses while it owns a suspect. A poisonous input then kills only a
//! subprocess, which its node reports as an ordinary error. A healthy input gets its ordinary row.
//!
//! An input stays suspect until it has a row, and not for a fixed time. Otherwise a model that is
//! slow to load would outlast the suspicion, and the same input would kill the node again.

use dlc_types::InputSet;

use crate::state::Job;

/// The number of inputs after a job's last row that a new leader suspects of having crashed the
/// previous leader. The leases of that node are unknown, but files are leased in order, so the node
/// was decoding inputs before the last row or shortly after it.
const INPUTS_AFTER_TAKEOVER: u32 = 10_000;
/// When a suspect fails, all earlier inputs and this many later inputs become suspect too. A
/// dataset with one input that crashes the decoder often has more.
const INPUTS_AFTER_ERROR: u32 = 100_000;

/// The inputs of one job that may have killed a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspects(InputSet);

impl Suspects {
    pub(crate) fn add(&mut self, inputs: &InputSet) {
        self.0.add(inputs);
    }

    pub(crate) fn has_any(&self, inputs: &InputSet) -> bool {
        inputs.intersects(&self.0)
    }

    /// Records that `input` has failed in a way that could be the crash of a subprocess.
    pub(crate) fn handle_error(&mut self, input: u32) {
        if self.0.contains(&input) {
            self.0.insert(0..input.saturating_add(INPUTS_AFTER_ERROR));
        }
    }

    /// Suspects the inputs that the previous leader may have been decoding. That includes all
    /// inputs `in_shards`, because each of them was leased to some node, however far ahead it lies.
    pub(crate) fn handle_takeover(&mut self, job: &Job, in_shards: &InputSet) {
        let reached = job.done.last().map_or(0, |rows| rows.end);
        self.0.insert(0..reached.saturating_add(INPUTS_AFTER_TAKEOVER));
        self.0.add(in_shards);
    }
}
