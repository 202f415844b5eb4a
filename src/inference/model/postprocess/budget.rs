//! Limits the work of a postprocessor on one image.
//!
//! A postprocessor runs in the node, outside the sandbox, and an untrusted model chooses the shapes
//! and the values of its tensors. A model of a few hundred bytes can return 65,536 tied classes for
//! each pixel, or a billion boxes. So all work that grows faster than the tensors themselves is
//! paid for from a [`Budget`], before it is done.
//!
//! The budget counts steps and bytes, and measures neither real time nor real memory use. An image
//! therefore gets the same row on every machine, however busy that machine is.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::OutputError;

/// The initial step budget of each image. A step is about one comparison of two scores or boxes, so
/// the budget lasts a few seconds, which is enough for non-maximum suppression of the largest set
/// of candidate boxes. A large mask is [granted](Budget::grant) further steps, up to about a
/// minute.
const BASE_STEPS: u64 = 1 << 29;
/// The memory that one image may use beside its tensors, in bytes.
pub(super) const BYTES_MAX: usize = 256 << 20;

/// A cancellation flag for the work on a task whose rows are no longer needed. All clones share the
/// same flag.
#[derive(Clone, Debug, Default)]
pub struct StopSignal(Arc<AtomicBool>);

impl StopSignal {
    /// Asks the work to end. This cannot be undone.
    pub fn raise(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns whether the work should end.
    pub fn is_raised(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The computation and the memory that the postprocessing of one image may still use. Computation
/// is counted in steps, each about one comparison.
pub(super) struct Budget<'a> {
    steps_left: u64,
    bytes_left: usize,
    stop: &'a StopSignal,
}

impl Budget<'_> {
    pub(super) fn new(stop: &StopSignal) -> Budget<'_> {
        Budget { steps_left: BASE_STEPS, bytes_left: BYTES_MAX, stop }
    }

    /// Adds `steps` to the budget, as the allowance for a part of the image such as one line of
    /// pixels. Granting steps incrementally makes excessive work fail early.
    pub(super) fn grant(&mut self, steps: usize) {
        self.steps_left += steps as u64;
    }

    /// Deducts `steps` of work from the budget.
    ///
    /// # Errors
    /// Too few steps are left, or the task should stop.
    pub(super) fn spend(&mut self, steps: usize) -> Result<(), OutputError> {
        if self.stop.is_raised() {
            return Err(OutputError::Stopped);
        }
        self.steps_left =
            self.steps_left.checked_sub(steps as u64).ok_or(OutputError::TimeLimit)?;
        Ok(())
    }

    /// Deducts the memory of `count` items of `item_bytes` each from the budget, and one unit of
    /// computation (a step) per item.
    ///
    /// # Errors
    /// Too little memory is left, or the task should stop.
    pub(super) fn reserve(&mut self, count: usize, item_bytes: usize) -> Result<(), OutputError> {
        let bytes = count.saturating_mul(item_bytes);
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(OutputError::MemoryLimit)?;
        self.spend(count)
    }
}
