//! Runs a model over some images, batch by batch as they are decoded.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use dlc_image::Warning;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::stages::{Stage, StageTimes};
use dlc_util::compute_threads;
use parking_lot::Mutex;

use crate::decoder;
use crate::feed::{Batch, Feed};
use crate::model::{BatchError, LoadedModel, RowSpec};

/// A runner computes one batch while this process postprocesses the other and sends the next.
const BATCHES_PER_RUNNER: usize = 2;

/// One attempt at some images. One thread [runs](Pass::run) it while others fill its feed.
pub struct Pass {
    /// The model that it runs.
    pub model: Arc<LoadedModel>,
    /// Takes its images. The pass ends only once this is closed.
    pub feed: Arc<Feed>,
    pub(crate) spec: RowSpec,
    image_count: usize,
}

/// What a pass has made of its images, by their indices and in no particular order.
#[derive(Default)]
pub struct PassResult {
    /// The rows, and the errors that concern a single image.
    pub outcomes: Vec<(u32, Outcome)>,
    /// All images that have no outcome are in one of these.
    pub failed_batches: Vec<FailedBatch>,
    /// What the decoder has noticed.
    pub warnings: Vec<(u32, Warning)>,
    /// For how long each stage has worked.
    pub times: PassTimes,
}

/// Images that have failed together. Any of them may be the cause, or none.
pub struct FailedBatch {
    /// As they were given to [`Feed::push`].
    pub indices: Vec<u32>,
    /// What has happened.
    pub error: BatchError,
}

/// The measurements of a pass.
#[derive(Default)]
pub struct PassTimes {
    /// Spent on its own images, perhaps during earlier passes. Summed over the threads.
    own_decoding: Duration,
    /// Spent while it ran, perhaps for later passes. Summed over the threads.
    concurrent_decoding: Duration,
    inference: Duration,
    /// Until its last image arrived.
    open_time: Duration,
    is_on_gpu: bool,
}

impl PassTimes {
    /// Attributes the `elapsed` time of the pass to its stages.
    pub fn stages(&self, elapsed: Duration) -> StageTimes {
        let threads = compute_threads::count() as u32;
        let idle = elapsed.saturating_sub(self.inference.max(self.concurrent_decoding / threads));
        let mut stages = StageTimes::default();
        stages.add(Stage::Reading, idle.min(self.open_time));
        stages.add(Stage::Decoding, self.own_decoding / threads);
        stages.add(Stage::Inference, self.inference);
        stages.add(Stage::Waiting, idle.saturating_sub(self.open_time));
        stages.is_on_gpu = self.is_on_gpu;
        stages
    }
}

impl Pass {
    /// Plans the batches for up to `image_count` images. `drained` needs a capacity of 1, and gets a
    /// message whenever the feed may have [room](Feed::room) again.
    pub fn new(
        model: Arc<LoadedModel>,
        spec: RowSpec,
        image_count: usize,
        drained: Sender<()>,
    ) -> Pass {
        let feed = Arc::new(Feed::new(model.batch_size(image_count, &spec), drained));
        Pass { model, feed, spec, image_count }
    }

    /// Blocks until the feed is closed and all its images have run. Calls `on_batch` with the size
    /// of each batch that begins.
    pub fn run(&self, on_batch: impl Fn(usize) + Sync) -> PassResult {
        let backend = &self.model.backend;
        let earlier_decoding = decoder::total_time();
        let earlier_inference = backend.busy_time();
        let result = Mutex::new(PassResult::default());
        let work = || {
            while let Some(batch) = self.feed.take() {
                on_batch(batch.len());
                self.run_batch(batch, &result);
            }
        };
        let batches = self.image_count.div_ceil(self.feed.batch_size());
        std::thread::scope(|scope| {
            for _ in 1..batches.min(BATCHES_PER_RUNNER * backend.placement().runners) {
                // Without the thread, the others do its work.
                let _ = std::thread::Builder::new().name("infer".into()).spawn_scoped(scope, work);
            }
            work();
        });

        let mut result = result.into_inner();
        let remainder = self.feed.take_remainder();
        result.outcomes.extend(remainder.failures);
        result.times.open_time = remainder.open_time;
        result.times.concurrent_decoding = decoder::total_time().saturating_sub(earlier_decoding);
        result.times.inference = backend.busy_time().saturating_sub(earlier_inference);
        result.times.is_on_gpu = backend.placement().is_on_gpu;
        result
    }

    fn run_batch(&self, batch: Batch, result: &Mutex<PassResult>) {
        {
            let mut result = result.lock();
            for (index, image) in &batch {
                result.times.own_decoding += image.decoding;
                if let Some(warning) = image.view.warning {
                    result.warnings.push((*index, warning));
                }
            }
        }
        let (indices, views): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|(index, image)| (index, image.view)).unzip();
        match self.model.run(views, &self.spec) {
            Ok(outcomes) => result.lock().outcomes.extend(indices.into_iter().zip(outcomes)),
            Err(error) => result.lock().failed_batches.push(FailedBatch { indices, error }),
        }
    }
}
