//! The `preprocess` thread: reads and decodes the images of each task for the `infer` thread.
//!
//! It reads local replicas first and falls back to other nodes. An image that cannot be read or
//! decoded gets an error row, and the rest of its task still runs. Between tasks the thread
//! prefetches the inputs that are likely to come next. Decoding runs on the compute threads.

use std::collections::BTreeMap;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, TryRecvError};
use dlc_model::manifest::Manifest;
use dlc_model::preprocess::{FILE_BYTES_MAX, prepare};
use dlc_node::io::NodeEvent;
use dlc_protocol::scheduler::{AssignedInput, Assignment, Outcome, TaskResult};
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::Time;
use rayon::prelude::*;

use super::infer::Task;
use super::load::Networks;
use super::prefetch::{Decoded, Prefetcher, want};
use crate::Shared;
use crate::storage::reader::{Reader, read_here};

pub(crate) struct PrepareThread {
    pub(crate) reader: Reader,
    pub(crate) shared: Arc<Shared>,
    pub(crate) results: Sender<NodeEvent>,
    pub(crate) infer: Sender<Task>,
    pub(crate) networks: Networks,
    pub(crate) prefetcher: Prefetcher,
}

impl PrepareThread {
    /// Runs until `tasks` is closed. Each task is paired with the time at which it was assigned.
    pub(crate) fn run(mut self, tasks: Receiver<(Assignment, Time)>) -> Result<(), String> {
        loop {
            let task = if self.prefetcher.is_idle() {
                tasks.recv().map_err(|_| TryRecvError::Disconnected)
            } else {
                tasks.try_recv()
            };
            let is_running = match task {
                Ok((assignment, assigned)) => self.prepare(assignment, assigned),
                Err(TryRecvError::Empty) => {
                    self.prefetch(&tasks);
                    true
                }
                Err(TryRecvError::Disconnected) => false,
            };
            if !is_running {
                return Ok(());
            }
        }
    }

    /// Decodes the inputs of a task and sends them to `infer`. Returns `false` on shutdown.
    pub(crate) fn prepare(&mut self, mut assignment: Assignment, assigned: Time) -> bool {
        let (id, model) = (assignment.id, assignment.model.clone());
        let inputs = std::mem::take(&mut assignment.inputs);
        let (rows, waited) = Default::default();
        let mut result = TaskResult { id, rows, waited };
        let Some(loaded) = self.networks.get(&model, assigned) else {
            // The model's sandbox has just exited, or the model was evicted.
            let why = format!("model {} is not loaded on this node", model.0);
            let row = |input: &AssignedInput| (input.index, Outcome::Unread(why.clone()));
            result.rows.extend(inputs.iter().map(row));
            return self.results.send(NodeEvent::TaskDone(result)).is_ok();
        };
        let prefetched = self.prefetcher.take(&model, &inputs);
        let missing = inputs.iter().zip(&prefetched);
        let missing = missing.filter(|(_, prefetched)| prefetched.is_none());
        let missing: Vec<Located> =
            missing.map(|(input, _)| want(input, &assignment.holders)).collect();
        self.prefetcher.add_hints(&mut assignment);
        let mut decoded = self.decode(&missing, &loaded.manifest, || true).into_iter();
        result.waited = self.reader.waited_since(assigned);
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
        let task =
            Task { result, model, loaded, wanted: assignment.wanted, indices, pixels, assigned };
        self.infer.send(task).is_ok()
    }

    /// Reads and decodes the next batch of hinted inputs. Stops early when a task arrives.
    pub(crate) fn prefetch(&mut self, tasks: &Receiver<(Assignment, Time)>) {
        let begun = self.shared.clock.now();
        let lanes = rayon::current_num_threads();
        let Some((model, mut wants)) = self.prefetcher.next_step(begun, lanes) else {
            return;
        };
        let Some(loaded) = self.networks.get(&model, begun) else {
            return;
        };
        // If an input cannot be decoded, its task decodes it again and reports the error.
        let decoded = self.decode(&wants, &loaded.manifest, || tasks.is_empty());
        self.prefetcher.postpone(&model, wants.split_off(decoded.len()));
        for (want, decoded) in wants.iter().zip(decoded) {
            if let Ok(decoded) = decoded {
                self.prefetcher.add_decoded(&model, want.blob.id, begun, decoded);
            }
        }
    }

    /// Reads inputs, locally or from other nodes, and decodes them. Once `should_continue` returns
    /// `false`, the remaining inputs are left out of the result.
    ///
    /// Local reads run on the compute threads too, because reading a small file takes as long as
    /// decoding it.
    fn decode(
        &mut self,
        wants: &[Located],
        manifest: &Manifest,
        goes_on: impl Fn() -> bool + Sync,
    ) -> Vec<Result<Decoded, Outcome>> {
        let copies = &self.reader.copies;
        // Hand out inputs dynamically, because decoding time varies widely with image size.
        let next = wants.iter().enumerate().take_while(|_| goes_on());
        let here = next.par_bridge().map(|(number, want)| {
            let content = read_here(copies, want, FILE_BYTES_MAX);
            (number, decode(want, content, manifest))
        });
        let here: BTreeMap<usize, Result<Decoded, Outcome>> = here.collect();
        let mut decoded: Vec<_> = here.into_values().collect();
        let unread = decoded.iter().enumerate();
        let unread = unread.filter_map(|(number, decoded)| match decoded {
            Err(Outcome::Unread(why)) => Some((number, why.clone())),
            _ => None,
        });
        let (unread, reasons): (Vec<usize>, Vec<String>) = unread.unzip();
        if !unread.is_empty() {
            let wants: Vec<Located> = unread.iter().map(|number| wants[*number].clone()).collect();
            let contents = self.reader.read_elsewhere(&wants, reasons);
            let found = wants.par_iter().zip(contents);
            let found = found.map(|(want, content)| decode(want, content, manifest));
            for (number, found) in unread.into_iter().zip(found.collect::<Vec<_>>()) {
                decoded[number] = found;
            }
        }
        decoded
    }
}

fn decode(
    want: &Located,
    content: Result<Vec<u8>, String>,
    manifest: &Manifest,
) -> Result<Decoded, Outcome> {
    // An oversized file fails permanently. Other reads may succeed once a holder is back.
    let content = content.map_err(|why| {
        if want.blob.bytes > FILE_BYTES_MAX { Outcome::Error(why) } else { Outcome::Unread(why) }
    })?;
    prepare(&content, manifest).map_err(|error| Outcome::Error(error.to_string()))
}
