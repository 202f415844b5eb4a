//! Divides the decoding of JPEG files between the CPU and the GPUs.
//!
//! A GPU's decoder competes with the model, so it gets only what the CPU cannot keep up with. Its
//! share starts at 0, jumps up whenever the model has waited for a batch, and otherwise creeps down.

use std::time::Duration;

use parking_lot::Mutex;

/// A shorter wait for a batch says nothing about the decoders.
const WAIT_MIN: Duration = Duration::from_millis(2);
/// The part of the CPU's share that a wait moves to the GPUs.
const RISE: f64 = 1.0 / 4.0;
/// The share that any other batch returns to the CPU.
const DECAY: f64 = 1.0 / 128.0;

/// The share of one model's images that stay encoded until they reach a GPU.
#[derive(Default)]
pub(crate) struct GpuShare(Mutex<State>);

#[derive(Default)]
struct State {
    share: f64,
    /// The sum of the shares of the images since the last one that went to a GPU.
    credit: f64,
}

impl GpuShare {
    /// Returns whether the next image should go to a GPU. Such images are spread evenly.
    pub(crate) fn take_turn(&self) -> bool {
        let mut state = self.0.lock();
        let credit = state.credit + state.share;
        state.credit = credit.fract();
        credit >= 1.0
    }

    /// Records for how long the model has waited for a batch.
    pub(crate) fn record_wait(&self, wait: Duration) {
        let share = &mut self.0.lock().share;
        let change = if wait >= WAIT_MIN { RISE * (1.0 - *share) } else { -DECAY };
        *share = (*share + change).max(0.0);
    }

    /// Returns all images to the CPU.
    pub(crate) fn reset(&self) {
        *self.0.lock() = State::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gpu_gets_images_only_while_the_model_waits() {
        let share = GpuShare::default();
        let turns = || (0..16).filter(|_| share.take_turn()).count();
        assert_eq!(turns(), 0);
        share.record_wait(WAIT_MIN);
        assert_eq!(turns(), 4);
        share.record_wait(WAIT_MIN);
        assert_eq!(turns(), 7);
        (0..56).for_each(|_| share.record_wait(Duration::ZERO));
        assert_eq!(turns(), 0);
    }
}
