//! The `preprocess` thread: reads and decodes the images of each task for the `infer` thread.
//!
//! An image that cannot be read or decoded gets an error row, and the rest of its task still runs.
//! Between tasks the thread prefetches the inputs that are likely to come next.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError};
use dlc_node::io::NodeEvent;
use dlc_protocol::scheduler::{AssignedInput, Assignment, Outcome, TaskResult};
use dlc_protocol::types::Time;

use super::infer::DecodedTask;
use super::inputs::{LocatedInput, read_and_decode};
use super::load::ModelCache;
use super::prefetch::Prefetcher;
use crate::shared::Shared;
use crate::storage::reader::ReplicaReader;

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
        let mut result = TaskResult { id, rows: Vec::new(), waited: Duration::ZERO };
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
        let missing: Vec<LocatedInput> =
            missing.map(|(input, _)| LocatedInput::new(input, &assignment.holders)).collect();
        self.prefetcher.add_hints(&mut assignment);
        let decoded = read_and_decode(&mut self.reader, &missing, &loaded.manifest, || true);
        let mut decoded = decoded.into_values();
        result.waited = self.reader.waited_since(assigned_at);
        let mut indices = Vec::new();
        let mut images = Vec::new();
        for (input, prefetched) in inputs.iter().zip(prefetched) {
            let mut next = || decoded.next().expect("one for each missing input");
            match prefetched.map_or_else(&mut next, Ok) {
                Ok(decoded) => {
                    indices.push(input.index);
                    images.push(decoded);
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
            images,
            assigned_at,
        };
        self.infer.send(task).is_ok()
    }

    /// Reads and decodes the next batch of hinted inputs. Stops early when a task arrives.
    pub(crate) fn prefetch(&mut self, tasks: &Receiver<AssignedTask>) {
        let started = self.shared.clock.now();
        let compute_threads = rayon::current_num_threads();
        let Some((model, inputs)) = self.prefetcher.next_batch(started, compute_threads) else {
            return;
        };
        let Some(loaded) = self.models.get(&model, started) else {
            return;
        };
        let mut decoded =
            read_and_decode(&mut self.reader, &inputs, &loaded.manifest, || tasks.is_empty());
        let mut skipped = Vec::new();
        for (position, input) in inputs.into_iter().enumerate() {
            match decoded.remove(&position) {
                Some(Ok(tensor)) => {
                    self.prefetcher.add_decoded(&model, input.id(), started, tensor)
                }
                // Its task tries again, and reports the error.
                Some(Err(_)) => {}
                None => skipped.push(input),
            }
        }
        self.prefetcher.requeue(&model, skipped);
    }
}
