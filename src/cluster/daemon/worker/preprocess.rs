//! The `preprocess` thread: schedules the reading and decoding of each task's inputs, and streams
//! the decoded images to the `infer` thread through a queue, the [`Feed`].
//!
//! ```text
//! the task's inputs ──┐                    ┌──► Feed ──► infer
//!                     ├──► read ─► decode ─┤      ▲
//! the next inputs ────┘                    └──► Prefetcher
//! ```
//!
//! The task's inputs go first, and each stage stops while the next one is full. An image that
//! cannot be read or decoded is reported with the reason, and the rest of its task still runs.
//!
//! The `InPlaceReader` reads from shares in the background.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam_channel::{Receiver, Select, Sender, TryRecvError, bounded};
use dlc_messages::scheduler::task::{Task, TaskInput, TaskResult};
use dlc_messages::timeouts::TASK_DEADLINE_MIN;
use dlc_model::postprocess::StopSignal;
use dlc_node::io::NodeEvent;
use dlc_predictor::decoder::{DecodeSpec, Decoded, Prepared};
use dlc_predictor::{Feed, Pass, RowSpec, decoder};
use dlc_types::input_result::InputFailure;
use dlc_types::{Time, is_shorter};

use super::calls::CallPass;
use super::in_place::{FinishedRead, InPlaceReader, ReadRequest};
use super::infer::{Digests, InferenceTask, LocalPass, Work};
use super::inputs::{Fetched, InputKey, Preparation, batch_length, read_and_decode};
use super::label_sets::LabelSets;
use super::load::{ModelCache, ReadyModel};
use super::prefetch::Prefetcher;
use crate::shared::{Resumption, Shared};
use crate::storage::reader::ReplicaReader;

/// How long after its first read a task gives up the inputs whose reads have not begun. A task
/// should take less than a second, so this limit is reached only if the storage hangs, or the
/// images are far larger than earlier images.
const READ_TIME_MAX: Duration = Duration::from_secs(3);
const _: () = assert!(is_shorter(READ_TIME_MAX.saturating_mul(2), TASK_DEADLINE_MIN));

/// A task that this node has accepted.
pub(crate) struct AssignedTask {
    pub(crate) assignment: Task,
    /// When this node received the task.
    pub(crate) assigned_at: Time,
    /// The signal that stops the task early, raised by the `node` thread when the job has ended.
    pub(crate) stop: StopSignal,
}

impl AssignedTask {
    pub(crate) fn new(assignment: Task, assigned_at: Time) -> AssignedTask {
        AssignedTask { assignment, assigned_at, stop: StopSignal::default() }
    }
}

/// A task whose inputs have not all been decoded yet. Dropping it closes its [`Feed`].
struct OpenTask {
    preparation: Preparation,
    spec: Arc<DecodeSpec>,
    /// The job-wide index of each input that is not decoded yet. If two inputs have the same key,
    /// the earlier input gets no result, and the coordinator assigns it again.
    awaited: BTreeMap<InputKey, u32>,
    /// The task's inputs whose reads have not begun.
    unread: VecDeque<TaskInput>,
    /// When the task's first read began.
    first_read: Option<Time>,
    /// How long the task has waited so far for files from other nodes.
    waited: Duration,
    /// Where `infer` finds the final value of `waited`.
    total_waited: Arc<OnceLock<Duration>>,
    digests: Digests,
    feed: Arc<Feed>,
}

impl OpenTask {
    /// Passes the input with this `index` to the model.
    fn push(&self, index: u32, decoded: Decoded) {
        if let Ok(Prepared { digest: Some(digest), .. }) = decoded {
            self.digests.lock().push((index, digest));
        }
        self.feed.push(index, decoded);
    }

    /// Pushes the prefetched `inputs` to the model's queue, and queues the other inputs for
    /// reading.
    fn add(&mut self, inputs: &[TaskInput], prefetcher: &mut Prefetcher) {
        for input in inputs {
            let key = self.preparation.key(input);
            if let Some(prepared) = prefetcher.take(&key) {
                self.push(input.index, Ok(prepared));
            } else {
                self.awaited.insert(key, input.index);
                self.unread.push_back(input.clone());
            }
        }
    }
}

impl Drop for OpenTask {
    fn drop(&mut self) {
        self.total_waited.get_or_init(|| self.waited);
        self.feed.close();
    }
}

pub(crate) struct PreprocessThread {
    reader: ReplicaReader,
    shared: Arc<Shared>,
    results: Sender<NodeEvent>,
    infer: Sender<InferenceTask>,
    models: ModelCache,
    label_sets: LabelSets,
    prefetcher: Prefetcher,
    in_place: InPlaceReader,
    task: Option<OpenTask>,
    /// The most recent task's queue of decoded images. The images that it still holds reduce the
    /// prefetch budget.
    feed: Option<Arc<Feed>>,
    /// The channel on which the model's queue signals that it may have room for more images.
    drained: (Sender<()>, Receiver<()>),
}

impl PreprocessThread {
    pub(crate) fn new(
        reader: ReplicaReader,
        in_place: InPlaceReader,
        models: ModelCache,
        infer: Sender<InferenceTask>,
        results: Sender<NodeEvent>,
    ) -> PreprocessThread {
        PreprocessThread {
            shared: reader.scrubber.shared.clone(),
            reader,
            results,
            infer,
            models,
            label_sets: LabelSets::default(),
            prefetcher: Prefetcher::default(),
            in_place,
            task: None,
            feed: None,
            drained: bounded(1),
        }
    }

    /// Runs until `tasks` is closed.
    pub(crate) fn run(mut self, tasks: Receiver<AssignedTask>) {
        loop {
            match tasks.try_recv() {
                Ok(task) => self.begin(task),
                Err(TryRecvError::Disconnected) => return,
                Err(TryRecvError::Empty) => {}
            }
            if !self.advance(&tasks) {
                self.wait(&tasks);
            }
        }
    }

    /// Collects finished reads, and begins one batch of new reads. Returns `false` if no batch
    /// could begin, so that the caller should wait.
    pub(crate) fn advance(&mut self, tasks: &Receiver<AssignedTask>) -> bool {
        let _ = self.drained.1.try_recv();
        for read in self.in_place.poll() {
            self.deliver(read);
        }
        // Dropping a task that has all its inputs closes its feed.
        self.task.take_if(|task| task.awaited.is_empty());
        match &self.task {
            Some(task) if !task.unread.is_empty() => self.read_for_task(),
            // Prefetching from SDFS would block this thread, and delay the inputs of the task.
            Some(_) if !self.prefetcher.is_next_shared() => false,
            _ if self.in_place.has_backlog() => false,
            _ => self.prefetch(tasks),
        }
    }

    fn wait(&self, tasks: &Receiver<AssignedTask>) {
        let mut select = Select::new();
        select.recv(tasks);
        let has_unread = self.task.as_ref().is_some_and(|task| !task.unread.is_empty());
        if has_unread || !self.prefetcher.is_idle() {
            select.recv(&self.drained.1);
        }
        self.in_place.wait(select);
    }

    /// Hands a task and its prefetched inputs to `infer`, and queues the other inputs for reading.
    /// Failed sends are ignored: they occur only during shutdown, which ends this thread too.
    pub(crate) fn begin(&mut self, task: AssignedTask) {
        let AssignedTask { mut assignment, assigned_at, stop } = task;
        decoder::set_isolated(assignment.isolates_decoder);
        let Some(loaded) = self.models.get(&assignment.model, assigned_at) else {
            // The model's subprocess has just exited, or the model was evicted.
            let reason = format!("model {} is not loaded on this node", assignment.model.name);
            return self.postpone(&assignment, &reason);
        };
        let work = match self.plan(&loaded, &mut assignment, stop) {
            Ok(work) => work,
            Err(reason) => return self.postpone(&assignment, &reason),
        };
        let feed = work.feed().clone();
        let inference = InferenceTask {
            id: assignment.id,
            job: assignment.job,
            model: assignment.model.clone(),
            work,
            assigned_at,
            waited: Arc::default(),
            digests: Digests::default(),
        };
        self.feed = Some(feed.clone());
        let decoding = assignment.output.decoding();
        let mut task = OpenTask {
            preparation: Preparation { model: assignment.model.clone(), decoding },
            spec: loaded.decode_spec(decoding).into(),
            awaited: BTreeMap::new(),
            unread: VecDeque::new(),
            first_read: None,
            waited: self.reader.waited_since(assigned_at),
            total_waited: inference.waited.clone(),
            digests: inference.digests.clone(),
            feed,
        };
        for (index, image) in self.shared.unfinished.resume(&mut assignment) {
            task.feed.push(index, Ok(image));
        }
        // The model starts on the first batch while the other inputs are looked up.
        let first_count = task.feed.batch_size().min(assignment.inputs.len());
        let (first, others) = assignment.inputs.split_at(first_count);
        task.add(first, &mut self.prefetcher);
        let _ = self.infer.send(inference);
        task.add(others, &mut self.prefetcher);
        if !task.awaited.is_empty() {
            self.prefetcher.cancel(|key| task.awaited.contains_key(key));
            self.task = Some(task);
        }
        self.prefetcher.enqueue(&mut assignment, assigned_at);
    }

    /// Returns what `infer` does with the images of `task`, or why the task cannot run now.
    fn plan(
        &mut self,
        model: &ReadyModel,
        task: &mut Task,
        stop: StopSignal,
    ) -> Result<Work, String> {
        let drained = self.drained.0.clone();
        let model = match model {
            ReadyModel::Local(model) => model.clone(),
            ReadyModel::Endpoint { caller, .. } => {
                return Ok(Work::Calls(CallPass::new(caller.clone(), task, drained)));
            }
        };
        let labels =
            self.label_sets.get(&mut self.reader, task).map_err(|error| error.to_string())?;
        let spec = RowSpec { output: task.output.clone(), labels };
        let mut pass = Pass::new(model, spec, task.inputs.len(), drained);
        pass.stop = stop;
        Ok(Work::Local(LocalPass { pass, resumption: Resumption::of(task) }.into()))
    }

    /// Reports all inputs of a task as postponed, so that the coordinator assigns them again.
    fn postpone(&self, assignment: &Task, reason: &str) {
        let row = |input: &TaskInput| (input.index, Err(InputFailure::Postponed(reason.into())));
        let rows = assignment.inputs.iter().map(row).collect();
        let result = TaskResult::new(assignment.id, rows, Duration::ZERO);
        let _ = self.results.send(NodeEvent::TaskDone(result));
    }

    /// Begins the next batch of reads for the current task. Returns `false` if there is no task,
    /// its earlier reads are still queued, or its queue of decoded images is full.
    fn read_for_task(&mut self) -> bool {
        let now = self.shared.clock.now();
        let Some(task) = &mut self.task else { return false };
        let is_queued = self.in_place.next_key().is_some_and(|key| task.awaited.contains_key(key));
        // Wait while the next queued read is for one of this task's inputs. Before the task's first
        // batch, such a read is left over from prefetching or an earlier task, so do not wait for
        // it.
        if task.first_read.is_some() && is_queued || task.feed.room() == 0 {
            return false;
        }
        let first_read = *task.first_read.get_or_insert(now);
        if now.since(first_read) >= READ_TIME_MAX {
            // These inputs get no result, so the coordinator assigns them again.
            for input in task.unread.drain(..) {
                task.awaited.remove(&task.preparation.key(&input));
            }
        }
        let count = batch_length(task.unread.iter());
        let mut inputs = Vec::from_iter(task.unread.drain(..count));
        // Skip the inputs that a prefetch has delivered since they were queued.
        inputs.retain(|input| task.awaited.contains_key(&task.preparation.key(input)));
        let fetched = read_and_decode(&mut self.reader, &inputs, &task.spec, || true);
        task.waited += self.reader.waited_since(now);
        let spec = task.spec.clone();
        let preparation = task.preparation.clone();
        let requests = self.deliver_decoded(&inputs, fetched, &preparation, &spec);
        self.in_place.prioritize(requests);
        true
    }

    /// Prefetches the next batch of upcoming inputs, and returns whether there was a batch. SDFS
    /// files are read synchronously, which stops early if a new task arrives in `tasks`. Reads from
    /// shared directories and buckets are only queued.
    fn prefetch(&mut self, tasks: &Receiver<AssignedTask>) -> bool {
        let now = self.shared.clock.now();
        // Prefetches come with a task, so there are none before the first feed.
        let Some(feed) = &self.feed else { return false };
        let Some((preparation, inputs)) = self.prefetcher.next_batch(now, feed.room()) else {
            return false;
        };
        // If the model is not loaded, the batch is dropped, and its task reads the inputs later.
        let Some(loaded) = self.models.get(&preparation.model, now) else {
            return true;
        };
        let spec = Arc::new(loaded.decode_spec(preparation.decoding));
        let tasks = tasks.clone();
        let fetched = read_and_decode(&mut self.reader, &inputs, &spec, move || tasks.is_empty());
        let is_skipped = Vec::from_iter((0..inputs.len()).map(|at| !fetched.contains_key(&at)));
        for request in self.deliver_decoded(&inputs, fetched, &preparation, &spec) {
            self.in_place.prefetch(request);
        }
        let skipped = inputs.into_iter().zip(is_skipped).filter(|(_, is_skipped)| *is_skipped);
        self.prefetcher.requeue(&preparation, skipped.map(|(input, _)| input).collect(), now);
        true
    }

    /// Delivers the decoded inputs, and returns requests for the inputs to be read from shared
    /// directories or buckets.
    fn deliver_decoded(
        &mut self,
        inputs: &[TaskInput],
        fetched: BTreeMap<usize, Fetched>,
        preparation: &Preparation,
        spec: &Arc<DecodeSpec>,
    ) -> Vec<ReadRequest> {
        let mut requests = Vec::new();
        for (position, fetched) in fetched {
            let key = preparation.key(&inputs[position]);
            match fetched {
                Fetched::Decoded(decoded) => self.deliver(FinishedRead { key, decoded }),
                Fetched::InPlace(file) => {
                    let TaskInput { version, needs_digest, ref image, .. } = inputs[position];
                    let image = image.clone();
                    let spec = spec.clone();
                    requests.push(ReadRequest { key, file, image, version, needs_digest, spec })
                }
            }
        }
        requests
    }

    /// Passes a finished read to the task that awaits it, or else to the prefetch cache. A failed
    /// prefetch is dropped: the input's task will read it again, and report the failure.
    fn deliver(&mut self, FinishedRead { key, decoded }: FinishedRead) {
        if let Some(task) = &mut self.task
            && let Some(index) = task.awaited.remove(&key)
        {
            task.push(index, decoded);
        } else if let Ok(image) = decoded {
            self.prefetcher.add_decoded(key, self.shared.clock.now(), image);
        }
    }
}
