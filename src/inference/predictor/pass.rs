//! Runs a model over some images, batch by batch as they are decoded.

mod extra_columns;
mod isolation;
mod times;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use dlc_model::postprocess::StopSignal;
use dlc_os::compute_threads;
use dlc_types::failure::{Failure, Fault};
use dlc_types::input_result::{InputFailure, InputResult};
use dlc_types::outcome::Outcome;
use parking_lot::{Mutex, RwLock};

pub use self::times::PassTimes;
use crate::checks::CandidateChecks;
use crate::decoder::{self, Prepared};
use crate::feed::{Batch, Feed};
use crate::model::{FailedBatch, LoadedModel, PassContext, RowSize, RowSpec};
use crate::quarantine::Quarantine;
use crate::regions::Regions;
use crate::warning::Warning;

/// The number of batches in flight per model subprocess. The subprocess computes one batch while
/// this process postprocesses the previous batch and sends the next.
const BATCHES_PER_RUNNER: usize = 2;
/// A GPU's subprocess also uploads batches while it computes one.
const BATCHES_PER_GPU: usize = dlc_sandbox::SLOTS;

/// One attempt to run a model over a set of images. One thread [runs](Pass::run) the pass while
/// other threads push decoded images into its queue, `feed`.
pub struct Pass {
    /// The model that the pass runs.
    pub model: Arc<LoadedModel>,
    /// The queue of decoded images. The pass ends only once the queue is closed.
    pub feed: Arc<Feed>,
    pub(crate) spec: RowSpec,
    image_count: usize,
    /// How long the pass may keep starting new work, counted from its first tile or crop. The
    /// default is no limit.
    pub time_slice: Duration,
    /// The signal that cancels the pass, which then drops its remaining images and returns no
    /// outcome at all.
    pub stop: StopSignal,
    /// Whether oversized rows become errors. The default is [`RowSize::Any`]. The rows of tiles and
    /// crops are always limited.
    pub row_size: RowSize,
    /// The pass begins no further batch once its rows have this many bytes. The default is no
    /// limit.
    pub row_bytes_max: usize,
    /// What is known about the model's candidates. All passes of one job should share this, so
    /// that only the first has to check. By default, nothing is known.
    pub checks: Arc<CandidateChecks>,
    /// Held by each running batch, and exclusively by a quarantined image, which must run alone.
    running: RwLock<()>,
    /// When the work on the first tile or crop began, which starts the time slice.
    first_region: OnceLock<Instant>,
}

/// The results of running a model over a set of images, by image index and in no particular order.
#[derive(Default)]
pub struct PassResult {
    /// The rows, and the errors that concern a single image. An image has no outcome if a runner
    /// has broken, or if the pass has used up its time or its memory. It must then run again.
    pub outcomes: Vec<(u32, Outcome)>,
    /// The images that could not be read or decoded, and so have no outcome.
    failures: Vec<(u32, InputFailure)>,
    /// Why a runner has broken, if one has. The caller must then load the model again.
    pub runner_failure: Option<Failure>,
    /// The batches whose runner has broken, until the pass has quarantined their images.
    failed_batches: Vec<FailedBatch>,
    /// The size of `outcomes`, in bytes.
    row_bytes: usize,
    /// The images that had tiles or crops left when the time slice ended. Another pass with the
    /// same model and options continues them, if they are pushed into its feed.
    pub unfinished: Vec<(u32, Prepared)>,
    /// The warnings about images whose rows may mislead, by image index.
    pub warnings: Vec<(u32, Warning)>,
    /// For how long each stage has worked.
    pub times: PassTimes,
}

impl Pass {
    /// Plans the batches for up to `image_count` images. `drained` needs a capacity of 1, and gets
    /// a message whenever the queue of decoded images may have [room](Feed::room) again.
    pub fn new(
        model: Arc<LoadedModel>,
        spec: RowSpec,
        image_count: usize,
        drained: Sender<()>,
    ) -> Pass {
        let feed = Feed::new(model.batch_size(image_count, &spec), drained);
        let feed = Arc::new(feed.with_room_for_rounds(model.gpu_round_bytes(&spec)));
        Pass {
            model,
            feed,
            spec,
            image_count,
            time_slice: Duration::MAX,
            stop: StopSignal::default(),
            row_size: RowSize::Any,
            row_bytes_max: usize::MAX,
            checks: Arc::default(),
            running: RwLock::default(),
            first_region: OnceLock::new(),
        }
    }

    /// Blocks until the queue of decoded images is closed and all its images have run. Calls
    /// `on_batch` with the size of each batch that begins. All passes over the same inputs must get
    /// the same `quarantine`.
    pub fn run(
        &self,
        quarantine: &Mutex<Quarantine>,
        on_batch: impl Fn(usize) + Sync,
    ) -> PassResult {
        let earlier_decoding = decoder::total_time();
        let earlier_inference = self.model.busy_times();
        let result = Mutex::new(PassResult::default());
        let work = || {
            while let Some(batch) = self.feed.take() {
                // The feed is still drained, because its producer waits for room.
                if self.stop.is_raised() || !result.lock().can_take_more(self.row_bytes_max) {
                    self.feed.abandon();
                    continue;
                }
                on_batch(batch.len());
                let done = self.run_with_quarantine(batch, quarantine);
                result.lock().merge(done);
            }
        };
        let batches = self.image_count.div_ceil(self.feed.batch_size());
        let placement = self.model.placement();
        let in_flight = if placement.is_on_gpu { BATCHES_PER_GPU } else { BATCHES_PER_RUNNER };
        let threads = match self.spec.output.tiling {
            // The tiles of one image keep all runners busy, and two such images may not fit into
            // memory.
            Some(_) => 1,
            None => batches.min(in_flight * placement.runners),
        };
        std::thread::scope(|scope| {
            for _ in 1..threads {
                // If a thread cannot start, the other threads take its batches.
                let _ = std::thread::Builder::new().name("infer".into()).spawn_scoped(scope, work);
            }
            work();
        });

        // The errors of interrupted images say nothing about those images.
        if self.stop.is_raised() {
            return PassResult::default();
        }
        let mut result = result.into_inner();
        result.runner_failure = self.final_failure(result.runner_failure, &quarantine.lock());
        let remainder = self.feed.take_remainder();
        result.failures = remainder.failures;
        result.times.open_time = remainder.open_time;
        result.times.concurrent_decoding = decoder::total_time().saturating_sub(earlier_decoding);
        for (now, earlier) in self.model.busy_times().into_iter().zip(earlier_inference) {
            result.times.inference.push(now.saturating_sub(earlier));
        }
        result.times.is_on_gpu = self.checks.is_on_gpu(&self.model);
        result
    }

    /// Returns why a runner has broken during the pass, given the `failure` of its batches.
    fn final_failure(&self, failure: Option<Failure>, quarantine: &Quarantine) -> Option<Failure> {
        let half_failure = self.checks.take_runner_failure();
        let failure = match failure {
            Some(failure) => failure,
            // The runner has died between two batches, and its test image says how.
            None if self.model.has_exited() => self.model.check_health().err()?.failure,
            None => return half_failure,
        };
        if !quarantine.is_model_at_fault() {
            return Some(failure);
        }
        let reason = format!("{failure}. Most images break its runner, so use another model");
        Some(Failure { fault: Fault::Model, reason })
    }

    fn context(&self) -> PassContext<'_> {
        PassContext { row_size: self.row_size, stop: &self.stop, checks: &self.checks }
    }

    /// Returns whether more work may begin: `time_slice` has not elapsed since the first tile or
    /// crop.
    fn has_time(&self) -> bool {
        self.first_region.get().is_none_or(|start| start.elapsed() < self.time_slice)
    }

    fn run_batch(&self, batch: Batch) -> PassResult {
        let mut result = PassResult::default();
        result.times.own_decoding = batch.iter().map(|(_, image)| image.decoding).sum();
        if self.spec.output.has_extra_columns() {
            self.run_all_models(batch, &mut result);
        } else {
            self.run_first_model(batch, &mut result);
        }
        result
    }

    /// Runs the first model on the whole images of `batch`, and then processes their tiles and
    /// crops.
    fn run_first_model(&self, batch: Batch, result: &mut PassResult) {
        let mut regions = Regions::new(&self.model, &self.spec, self.context());
        let mut indices = Vec::new();
        let mut views = Vec::new();
        for (index, image) in batch {
            regions.inputs.extend(image.regions.map(|input| (index, input)));
            let Some(view) = image.view else { continue };
            indices.push(index);
            views.push(view);
        }
        if !views.is_empty() && self.has_time() {
            match self.model.run(&views, &self.spec, self.context()) {
                Ok(outcomes) if regions.inputs.is_empty() => {
                    result.outcomes.extend(indices.into_iter().zip(outcomes));
                }
                Ok(outcomes) => regions.record(indices.into_iter().zip(outcomes)),
                Err(error) => regions.fail(indices, error),
            }
        }
        drop(views);
        while let Some(kind) = regions.next_kind()
            && !self.stop.is_raised()
            && regions.failed_batches.is_empty()
        {
            // The first step of the pass starts the clock and always runs, so each pass makes
            // progress.
            let is_first_step = self.first_region.set(Instant::now()).is_ok();
            if !is_first_step && !self.has_time() {
                break;
            }
            regions.step(kind);
        }
        result.add(regions);
    }
}

impl PassResult {
    /// Returns the result of an attempt that a broken runner has ended before its first image.
    pub(crate) fn failed(failure: Failure) -> PassResult {
        PassResult { runner_failure: Some(failure), ..PassResult::default() }
    }

    /// Returns whether another batch may begin: the runners work, and the rows leave room.
    fn can_take_more(&self, row_bytes_max: usize) -> bool {
        self.runner_failure.is_none() && self.row_bytes < row_bytes_max
    }

    /// Takes the outcomes, followed by the failures of the images that did not reach the model.
    pub fn take_results(&mut self) -> Vec<(u32, InputResult)> {
        let outcomes = self.outcomes.drain(..).map(|(index, outcome)| (index, outcome.into()));
        let failures = self.failures.drain(..).map(|(index, failure)| (index, Err(failure)));
        outcomes.chain(failures).collect()
    }

    /// Adds the result of one `batch`.
    fn merge(&mut self, batch: PassResult) {
        assert!(batch.failed_batches.is_empty(), "a failed batch was not quarantined");
        self.row_bytes += batch.outcomes.iter().map(|(_, outcome)| outcome.bytes()).sum::<usize>();
        self.outcomes.extend(batch.outcomes);
        // A concurrent batch that finds the runner gone must not hide the cause.
        let is_unexplained =
            self.runner_failure.as_ref().is_none_or(|failure| failure.fault == Fault::Transient);
        if is_unexplained && batch.runner_failure.is_some() {
            self.runner_failure = batch.runner_failure;
        }
        self.unfinished.extend(batch.unfinished);
        self.warnings.extend(batch.warnings);
        self.times.own_decoding += batch.times.own_decoding;
    }

    /// Adds the finished, failed and unfinished images of `regions`.
    fn add(&mut self, regions: Regions) {
        // `cutting` is wall-clock time, whereas `own_decoding` is summed over the threads.
        self.times.own_decoding += regions.cutting * compute_threads::count() as u32;
        self.failed_batches.extend(regions.failed_batches);
        for (index, input) in regions.inputs {
            if let Some(outcome) = input.outcome() {
                self.outcomes.push((index, outcome.clone()));
                self.warnings.extend(input.warning.map(|warning| (index, warning)));
            } else if input.has_begun() {
                self.unfinished
                    .push((index, Prepared { regions: Some(input), ..Prepared::default() }));
            }
        }
    }
}
