//! The `preprocess` thread: reads and decodes the images of each task for the `infer` thread.
//!
//! It reads local replicas first and falls back to other nodes. An image that cannot be read or
//! decoded gets an error row, and the rest of its task still runs. Between tasks the thread
//! prefetches the inputs that are likely to come next. Decoding runs on the compute threads.

use std::collections::BTreeMap;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, TryRecvError};
use dlc_model::manifest::Manifest;
use dlc_model::preprocess::{FILE_BYTES_MAX, preprocess_image};
use dlc_node::io::NodeEvent;
use dlc_protocol::scheduler::{AssignedInput, Assignment, Outcome, TaskResult};
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::types::Time;
use rayon::prelude::*;

use super::infer::DecodedTask;
use super::load::ModelCache;
use super::prefetch::{InputTensor, Prefetcher, locate};
use crate::shared::Shared;
use crate::storage::reader::{ReadError, ReplicaReader, read_local};

/// A task that this node has accepted.
pub(crate) struct AssignedTask {
    pub(crate) assignment: Assignment,
    /// When this node received it.
    pub(crate) assigned_at: Time,
}

pub(crate) struct PreprocessThread {
    pub(crate) reader: ReplicaReader,
    pub(crate) shared: Arc<Shared>,
    pub(crate) results: Sender<NodeEvent>,
    pub(crate) infer: Sender<DecodedTask>,
    pub(crate) models: ModelCache,
    pub(crate) prefetcher: Prefetcher,
}

impl PreprocessThread {
    /// Runs until `tasks` is closed.
    pub(crate) fn run(mut self, tasks: Receiver<AssignedTask>) {
        loop {
            let task = if self.prefetcher.is_idle() {
                tasks.recv().map_err(|_| TryRecvError::Disconnected)
            } else {
                tasks.try_recv()
            };
            let is_running = match task {
                Ok(AssignedTask { assignment, assigned_at }) => {
                    self.preprocess(assignment, assigned_at)
                }
                Err(TryRecvError::Empty) => {
                    self.prefetch(&tasks);
                    true
                }
                Err(TryRecvError::Disconnected) => false,
            };
            if !is_running {
                return;
            }
        }
    }

    /// Decodes the inputs of a task and sends them to `infer`. Returns `false` on shutdown.
    pub(crate) fn preprocess(&mut self, mut assignment: Assignment, assigned_at: Time) -> bool {
        let id = assignment.id;
        let model = assignment.model.clone();
        let inputs = std::mem::take(&mut assignment.inputs);
        let (rows, waited) = Default::default();
        let mut result = TaskResult { id, rows, waited };
        let Some(loaded) = self.models.get(&model, assigned_at) else {
            // The model's sandbox has just exited, or the model was evicted.
            let reason = format!("model {} is not loaded on this node", model.name);
            let row = |input: &AssignedInput| (input.index, Outcome::Unavailable(reason.clone()));
            result.rows.extend(inputs.iter().map(row));
            return self.results.send(NodeEvent::TaskDone(result)).is_ok();
        };
        let prefetched = self.prefetcher.take(&model, &inputs);
        let missing = inputs.iter().zip(&prefetched);
        let missing = missing.filter(|(_, prefetched)| prefetched.is_none());
        let missing: Vec<LocatedBlob> =
            missing.map(|(input, _)| locate(input, &assignment.holders)).collect();
        self.prefetcher.add_hints(&mut assignment);
        let mut decoded = self.read_and_decode(&missing, &loaded.manifest, || true).into_iter();
        result.waited = self.reader.waited_since(assigned_at);
        let mut indices = Vec::new();
        let mut pixels = Vec::with_capacity(inputs.len() * loaded.manifest.input.len());
        for (input, prefetched) in inputs.iter().zip(prefetched) {
            let mut next = || decoded.next().expect("one for each missing input");
            match prefetched.map_or_else(&mut next, Ok) {
                Ok(decoded) => {
                    indices.push(input.index);
                    pixels.extend(decoded);
                }
                Err(outcome) => result.rows.push((input.index, outcome)),
            }
        }
        if indices.is_empty() {
            return self.results.send(NodeEvent::TaskDone(result)).is_ok();
        }
        let task = DecodedTask {
            result,
            model,
            loaded,
            output_kind: assignment.output_kind,
            indices,
            pixels,
            assigned_at,
        };
        self.infer.send(task).is_ok()
    }

    /// Reads and decodes the next batch of hinted inputs. Stops early when a task arrives.
    pub(crate) fn prefetch(&mut self, tasks: &Receiver<AssignedTask>) {
        let started = self.shared.clock.now();
        let compute_threads = rayon::current_num_threads();
        let Some((model, mut files)) = self.prefetcher.next_batch(started, compute_threads) else {
            return;
        };
        let Some(loaded) = self.models.get(&model, started) else {
            return;
        };
        // If an input cannot be decoded, its task decodes it again and reports the error.
        let decoded = self.read_and_decode(&files, &loaded.manifest, || tasks.is_empty());
        self.prefetcher.requeue(&model, files.split_off(decoded.len()));
        for (file, decoded) in files.iter().zip(decoded) {
            if let Ok(decoded) = decoded {
                self.prefetcher.add_decoded(&model, file.blob.id, started, decoded);
            }
        }
    }

    /// Reads inputs, locally or from other nodes, and decodes them. Once `should_continue` returns
    /// `false`, the remaining inputs are left out of the result.
    ///
    /// Local reads run on the compute threads too, because reading a small file takes as long as
    /// decoding it.
    fn read_and_decode(
        &mut self,
        files: &[LocatedBlob],
        manifest: &Manifest,
        should_continue: impl Fn() -> bool + Sync,
    ) -> Vec<Result<InputTensor, Outcome>> {
        let scrubber = &self.reader.scrubber;
        // Hand out inputs dynamically, because decoding time varies widely with image size.
        let next = files.iter().enumerate().take_while(|_| should_continue());
        let local = next.par_bridge().map(|(index, file)| {
            let content = read_local(scrubber, file, FILE_BYTES_MAX);
            (index, content.map(|content| decode(&content, manifest)))
        });
        let mut decoded = BTreeMap::new();
        let mut unread = Vec::new();
        let mut local_errors = Vec::new();
        for (index, result) in local.collect::<BTreeMap<_, _>>() {
            match result {
                Ok(result) => drop(decoded.insert(index, result)),
                // This is permanent. Other reads may succeed once a holder is back.
                Err(error @ ReadError::TooLarge { .. }) => {
                    decoded.insert(index, Err(Outcome::Error(error.to_string())));
                }
                Err(error) => {
                    unread.push(index);
                    local_errors.push(error);
                }
            }
        }
        if !unread.is_empty() {
            let files: Vec<LocatedBlob> =
                unread.iter().map(|index| files[*index].clone()).collect();
            let contents = self.reader.read_remote(&files, local_errors);
            let remote = contents.into_par_iter().map(|content| match content {
                Ok(content) => decode(&content, manifest),
                Err(error) => Err(Outcome::Unavailable(error.to_string())),
            });
            decoded.extend(unread.into_iter().zip(remote.collect::<Vec<_>>()));
        }
        decoded.into_values().collect()
    }
}

fn decode(content: &[u8], manifest: &Manifest) -> Result<InputTensor, Outcome> {
    preprocess_image(content, manifest).map_err(|error| Outcome::Error(error.to_string()))
}
