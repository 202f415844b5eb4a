//! The `preprocess` thread: reads and decodes the images of each task for the `infer` thread.
//!
//! An image that cannot be read or decoded is reported with the reason, and the rest of its task
//! still runs. Between tasks the thread prefetches the inputs that are likely to come next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError, never};
use dlc_node::io::NodeEvent;
use dlc_protocol::model::ModelKey;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::{AssignedInput, Assignment, TaskResult};
use dlc_protocol::types::Time;

use super::decoder;
use super::in_place::{FinishedRead, InPlaceReader, ReadRequest};
use super::infer::DecodedTask;
use super::inputs::{Decoded, Fetched, InputId, InputKey, LocatedInput, Prepared, read_and_decode};
use super::label_sets::LabelSets;
use super::load::{LoadedModel, ModelCache};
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
    pub(crate) label_sets: LabelSets,
    pub(crate) prefetcher: Prefetcher,
    pub(crate) in_place: InPlaceReader,
}

impl PreprocessThread {
    /// Runs until `tasks` is closed.
    pub(crate) fn run(mut self, tasks: Receiver<AssignedTask>) {
        loop {
            self.cache_finished_reads();
            match tasks.try_recv() {
                Ok(AssignedTask { assignment, assigned_at }) => {
                    if !self.preprocess(assignment, assigned_at) {
                        return;
                    }
                }
                Err(TryRecvError::Disconnected) => return,
                Err(_) if self.prefetcher.is_idle() || self.in_place.has_backlog() => {
                    self.in_place.wait(&tasks);
                }
                Err(_) => self.prefetch(&tasks),
            }
        }
    }

    /// Decodes the inputs of a task and sends them to `infer`. Returns `false` on shutdown.
    pub(crate) fn preprocess(&mut self, mut assignment: Assignment, assigned_at: Time) -> bool {
        decoder::set_isolated(assignment.isolates_decoder);
        let mut result = TaskResult::new(assignment.id, Vec::new(), Duration::ZERO);
        let Some(loaded) = self.models.get(&assignment.model, assigned_at) else {
            // The model's runner has just exited, or the model was evicted.
            let reason = format!("model {} is not loaded on this node", assignment.model.name);
            return self.postpone(&assignment, &reason);
        };
        let labels = match self.label_sets.get(&mut self.reader, &assignment) {
            Ok(labels) => labels,
            Err(error) => return self.postpone(&assignment, &error.to_string()),
        };
        let Some(decoded) = self.decode_inputs(&mut assignment, &loaded) else {
            return false;
        };
        result.waited = self.reader.waited_since(assigned_at);
        let mut indices = Vec::new();
        let mut images = Vec::new();
        let mut geometries = Vec::new();
        for (position, decoded) in decoded {
            let index = assignment.inputs[position].index;
            match decoded {
                Ok(Prepared { tensor, geometry, digest }) => {
                    indices.push(index);
                    images.push(tensor);
                    geometries.push(geometry);
                    result.digests.extend(digest.map(|digest| (index, digest)));
                }
                Err(outcome) => result.rows.push((index, outcome)),
            }
        }
        if indices.is_empty() {
            return self.results.send(NodeEvent::TaskDone(result)).is_ok();
        }
        let Assignment { job, model, output, .. } = assignment;
        let task = DecodedTask {
            result,
            job,
            model,
            loaded,
            output,
            labels,
            indices,
            images,
            geometries,
            assigned_at,
        };
        self.infer.send(task).is_ok()
    }

    /// Returns all inputs of a task to the coordinator. Returns `false` on shutdown.
    fn postpone(&self, assignment: &Assignment, reason: &str) -> bool {
        let row = |input: &AssignedInput| (input.index, Outcome::Postponed(reason.into()));
        let rows = assignment.inputs.iter().map(row).collect();
        let result = TaskResult::new(assignment.id, rows, Duration::ZERO);
        self.results.send(NodeEvent::TaskDone(result)).is_ok()
    }

    /// Returns all inputs of a task by position, or `None` on shutdown.
    fn decode_inputs(
        &mut self,
        assignment: &mut Assignment,
        loaded: &Arc<LoadedModel>,
    ) -> Option<BTreeMap<usize, Decoded>> {
        let mut decoded = BTreeMap::new();
        let mut positions = Vec::new();
        let mut missing = Vec::new();
        let prefetched = self.prefetcher.take(&assignment.model, &assignment.inputs);
        for (position, prefetched) in prefetched.into_iter().enumerate() {
            if let Some(prepared) = prefetched {
                decoded.insert(position, Ok(prepared));
            } else {
                positions.push(position);
                missing.push(LocatedInput::new(&assignment.inputs[position], &assignment.holders));
            }
        }
        self.prefetcher.add_hints(assignment);
        let mut awaited = BTreeMap::new();
        let mut requests = Vec::new();
        let fetched = read_and_decode(&mut self.reader, &missing, &loaded.manifest, || true);
        for (offset, fetched) in fetched {
            match fetched {
                Fetched::Decoded(input) => drop(decoded.insert(positions[offset], input)),
                Fetched::InPlace(input) => {
                    let key = key_of(&missing[offset], &assignment.model);
                    awaited.insert(key.clone(), positions[offset]);
                    requests.push(ReadRequest { key, input, model: loaded.clone() });
                }
            }
        }
        if !requests.is_empty() {
            self.in_place.prioritize(requests);
            decoded.extend(self.await_reads(awaited)?);
        }
        Some(decoded)
    }

    /// Waits for the reads with these keys, and returns them by position, or `None` on shutdown.
    /// The reads for the next task start meanwhile.
    fn await_reads(
        &mut self,
        mut awaited: BTreeMap<InputKey, usize>,
    ) -> Option<BTreeMap<usize, Decoded>> {
        let mut decoded = BTreeMap::new();
        while !self.shared.supervisor.is_stopping() {
            for read in self.in_place.poll() {
                match awaited.remove(&read.key) {
                    Some(position) => drop(decoded.insert(position, self.decline_if_failed(read))),
                    None => self.cache(read),
                }
            }
            if awaited.is_empty() {
                return Some(decoded);
            } else if self.prefetcher.is_next_shared() && !self.in_place.has_backlog() {
                self.prefetch(&never());
            } else {
                self.in_place.wait(&never::<()>());
            }
        }
        None
    }

    /// Whatever is wrong with a reference, its client can stage the image instead.
    fn decline_if_failed(&self, FinishedRead { key, decoded }: FinishedRead) -> Decoded {
        let node = &self.shared.me.node;
        decoded.map_err(|outcome| match (key.id, outcome.row()) {
            (InputId::Staged(_), Err(reason)) => Outcome::Declined(format!("on {node}, {reason}")),
            _ => outcome,
        })
    }

    fn cache_finished_reads(&mut self) {
        self.in_place.poll().into_iter().for_each(|read| self.cache(read));
    }

    /// A failure is dropped: the input's task tries again, and reports it.
    fn cache(&mut self, FinishedRead { key, decoded }: FinishedRead) {
        if let Ok(prepared) = decoded {
            self.prefetcher.add_decoded(key, self.shared.clock.now(), prepared);
        }
    }

    /// Reads and decodes the next batch of hinted inputs, or only queues those that are on a share.
    /// Stops early when a task arrives.
    pub(crate) fn prefetch(&mut self, tasks: &Receiver<AssignedTask>) {
        let now = self.shared.clock.now();
        let compute_threads = rayon::current_num_threads();
        let Some((model, inputs)) = self.prefetcher.next_batch(now, compute_threads) else {
            return;
        };
        let Some(loaded) = self.models.get(&model, now) else {
            return;
        };
        let mut fetched =
            read_and_decode(&mut self.reader, &inputs, &loaded.manifest, || tasks.is_empty());
        let mut skipped = Vec::new();
        for (position, located) in inputs.into_iter().enumerate() {
            let key = key_of(&located, &model);
            match fetched.remove(&position) {
                Some(Fetched::Decoded(decoded)) => self.cache(FinishedRead { key, decoded }),
                Some(Fetched::InPlace(input)) => {
                    self.in_place.prefetch(ReadRequest { key, input, model: loaded.clone() });
                }
                None => skipped.push(located),
            }
        }
        self.prefetcher.requeue(&model, skipped);
    }
}

fn key_of(input: &LocatedInput, model: &ModelKey) -> InputKey {
    InputKey { id: input.id(), model: model.digest }
}
