//! Attributes the time of a pass to its stages.

use std::time::Duration;

use dlc_os::compute_threads;
use dlc_types::metrics::stages::{Stage, StageTimes};

/// The time that one pass has spent in each stage.
#[derive(Default)]
pub struct PassTimes {
    /// The time spent decoding this pass's images, perhaps during earlier passes, summed over
    /// threads.
    pub(super) own_decoding: Duration,
    /// The time spent decoding while this pass ran, perhaps for later passes, summed over threads.
    pub(super) concurrent_decoding: Duration,
    /// The busy time of the first model, followed by the busy time of each model of `--also`.
    pub(super) inference: Vec<Duration>,
    /// The time from the creation of the pass until its last image was queued.
    pub(super) open_time: Duration,
    pub(super) is_on_gpu: bool,
}

impl PassTimes {
    /// Attributes the `elapsed` time of the pass to reading, decoding, inference and waiting.
    pub fn stages(&self, elapsed: Duration) -> StageTimes {
        let threads = compute_threads::count() as u32;
        // The first and the extra models work on different batches at once, so their sum can be too
        // large.
        let summed: Duration = self.inference.iter().sum();
        let inference = if self.inference.len() > 1 { summed.min(elapsed) } else { summed };
        let idle = elapsed.saturating_sub(inference.max(self.concurrent_decoding / threads));
        let mut stages = StageTimes::default();
        // Idle time counts as reading for as long as images were still arriving.
        stages.add(Stage::Reading, idle.min(self.open_time));
        stages.add(Stage::Decoding, self.own_decoding / threads);
        stages.add(Stage::Inference, inference);
        for (index, time) in self.inference.iter().skip(1).enumerate() {
            let share = time.div_duration_f64(summed.max(Duration::from_nanos(1)));
            stages.attribute_to_extra_model(index, inference.mul_f64(share));
        }
        stages.add(Stage::Waiting, idle.saturating_sub(self.open_time));
        stages.is_on_gpu = self.is_on_gpu;
        stages
    }
}
