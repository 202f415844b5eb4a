//! A task whose model is an endpoint. It queues a call for each image that it decodes, collects the
//! answers that have arrived, and ends without waiting for the server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use dlc_endpoint::{Caller, FinishedCall, Image};
use dlc_messages::scheduler::AssignmentId;
use dlc_messages::scheduler::task::{Task, TaskResult};
use dlc_os::compute_threads;
use dlc_predictor::Feed;
use dlc_predictor::decoder::Prepared;
use dlc_types::metrics::stages::Stage;
use parking_lot::Mutex;

/// The work of one task. Its decoded images arrive through [`CallPass::feed`].
pub(crate) struct CallPass {
    caller: Arc<Caller>,
    feed: Arc<Feed>,
    /// All inputs of the task, including those that have a call already.
    inputs: Vec<u32>,
    canary: Option<u32>,
    is_closing: bool,
}

/// What a [`CallPass`] has found.
pub(crate) struct CallResult {
    pub(crate) task: TaskResult,
    /// Whether the server is away or refuses the job, so that the model must be unloaded.
    pub(crate) must_unload: bool,
}

impl CallPass {
    /// Plans `task`, and removes the inputs from it that need not be read. `drained` is as for
    /// [`Feed::new`].
    pub(crate) fn new(caller: Arc<Caller>, task: &mut Task, drained: Sender<()>) -> CallPass {
        let Task { canary, is_closing, .. } = *task;
        let all = task.inputs.iter().map(|input| input.index);
        let inputs = Vec::from_iter(all.filter(|index| Some(*index) != canary));
        task.inputs.retain(|input| Some(input.index) == canary || !caller.has_call(input.index));
        // Each image is sent as soon as it is decoded.
        let feed = Arc::new(Feed::new(1, drained));
        CallPass { caller, feed, inputs, canary, is_closing }
    }

    pub(crate) fn feed(&self) -> &Arc<Feed> {
        &self.feed
    }

    /// Blocks until the feed is closed, and returns the result of the task `id`.
    pub(crate) fn run(&self, id: AssignmentId) -> CallResult {
        let started = Instant::now();
        let read = self.queue_calls();
        let collected = self.caller.collect(&self.inputs, self.is_closing);
        let mut task = TaskResult::new(id, Vec::new(), Duration::ZERO);
        for (input, failure) in self.feed.take_failures() {
            task.rows.push((input, Err(failure)));
        }
        for FinishedCall { input, outcome } in collected.finished {
            task.rows.push((input, outcome.into()));
        }
        task.unfinished = collected.unfinished;
        // The canary has no row, but the report must show that it was read.
        task.unfinished.extend(self.canary.filter(|canary| read.inputs.contains(canary)));
        task.calls = collected.report;
        let decoding = read.busy_time / compute_threads::count() as u32;
        task.stages.add(Stage::Decoding, decoding);
        if !read.inputs.is_empty() {
            task.stages.add(Stage::Reading, started.elapsed().saturating_sub(decoding));
        }
        CallResult { task, must_unload: collected.must_unload }
    }

    /// Encodes the images of the feed on all cores, and queues their calls.
    fn queue_calls(&self) -> ReadImages {
        let read = Mutex::new(ReadImages::default());
        let work = || {
            for (input, image) in std::iter::from_fn(|| self.feed.take()).flatten() {
                let busy_time = image.decoding_time() + self.queue_call(input, image);
                let mut read = read.lock();
                read.inputs.push(input);
                read.busy_time += busy_time;
            }
        };
        std::thread::scope(|scope| {
            // Most tasks only collect answers, or have a few images.
            for _ in 1..compute_threads::count().min(self.new_count()) {
                // If a thread cannot start, the other threads take its images.
                let _ = std::thread::Builder::new().name("infer".into()).spawn_scoped(scope, work);
            }
            work();
        });
        read.into_inner()
    }

    fn new_count(&self) -> usize {
        self.inputs.iter().filter(|input| !self.caller.has_call(**input)).count()
    }

    /// Queues the call of `input`, and returns how long the encoding has taken.
    fn queue_call(&self, input: u32, mut image: Prepared) -> Duration {
        let started = Instant::now();
        if Some(input) != self.canary {
            let view = image.view.take().expect("only an image with tiles has no view");
            self.caller.queue(input, Image::new(&view.image, image.take_metadata()));
        }
        started.elapsed()
    }
}

/// The images that a task has read.
#[derive(Default)]
struct ReadImages {
    inputs: Vec<u32>,
    /// The time of their decoding and encoding, summed over all threads.
    busy_time: Duration,
}
