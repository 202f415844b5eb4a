//! Decides whether an input that has failed gets an error row, or which node tries it next.
//!
//! The node returns such an input with its description. So the next node gets just this input, and
//! need not read the rest of its shard. Between two attempts, the input is *set aside*: no node
//! owns it.
//!
//! | the input | is tried again | until |
//! |---|---|---|
//! | cannot be decoded, or fails in the model | at once, on another node | it has failed twice |
//! | cannot be read | once a second at most | [`blame`](super::blame) finds it at fault |
//! | is a URL whose host is out of reach | at once, on another node | all nodes have tried |
//! | is a URL that its server refuses | never | |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dlc_messages::scheduler::leases::{Input, InputRef};
use dlc_types::input_result::InputFailure;
use dlc_types::{InputSet, NodeId, Time};

use super::blame::{Attempt, Blame, NODES_MAX, RETRY_INTERVAL};
use super::context::Context;
use super::readers::Readers;
use super::source_health::SourceHealth;
use crate::Retransmitter;

/// The history of an input that has failed.
#[derive(Clone, Debug)]
struct Retry {
    input: Arc<Input>,
    first_failure: Time,
    /// The last node on which the input was read, but then failed in the decoder or the model.
    error_on: Option<NodeId>,
    /// If the input is a URL, the nodes that cannot reach its host, or lack a decoder for its image
    /// format.
    out_of_reach: BTreeSet<NodeId>,
}

/// The inputs of one job that have failed, and have no row yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Retries {
    inputs: BTreeMap<u32, Retry>,
    /// The evidence on whether each unreadable input is itself at fault, by input index.
    blame: Blame<u32>,
    /// When to look for retries that have become due. `None` while no input has failed.
    rounds: Option<Retransmitter>,
    /// The round-robin counter with which [`Retries::choose_for_probe`] chooses an input.
    probe_count: usize,
}

impl Retries {
    pub(crate) fn is_empty(&self) -> bool {
        self.inputs.is_empty()
    }

    /// Returns whether the retry of `input` must also read a canary, because the last attempt could
    /// not read `input`.
    pub(crate) fn needs_canary(&self, input: u32) -> bool {
        self.blame.has_failed(input)
    }

    /// Records that `node` has read `inputs`.
    pub(crate) fn handle_read(&mut self, node: &NodeId, inputs: &InputSet) {
        for range in inputs.iter() {
            for (input, _) in self.inputs.range(range.clone()) {
                self.blame.handle_read(node, *input);
            }
        }
    }

    /// Forgets the histories of `inputs`, which have rows.
    pub(crate) fn forget(&mut self, inputs: &InputSet) {
        if self.is_empty() {
            return;
        }
        for range in inputs.iter() {
            for (input, _) in self.inputs.extract_if(range.clone(), |_, _| true) {
                self.blame.forget(input);
            }
        }
    }

    /// Records that `input` has failed with this `failure`. Returns whether the input gets an
    /// error row, instead of another attempt.
    pub(crate) fn handle_failure(
        &mut self,
        attempt: &Attempt,
        source: &SourceHealth,
        input: &Arc<Input>,
        failure: &InputFailure,
    ) -> bool {
        let index = input.head.index;
        let retry = self.inputs.entry(index).or_insert_with(|| Retry {
            input: input.clone(),
            first_failure: attempt.now,
            error_on: None,
            out_of_reach: BTreeSet::new(),
        });
        match failure {
            // A retry would not help, as with a URL that its server refuses.
            InputFailure::Unreadable(_) => true,
            InputFailure::Error(_) | InputFailure::Undecodable(_) | InputFailure::BadAnswer(..) => {
                // The bytes were read, so the source is not at fault.
                self.blame.handle_read(attempt.node, index);
                // Any node would repeat an error that the listing has found.
                if matches!(&input.content, InputRef::Shared(file) if file.locator.is_err()) {
                    return true;
                }
                // The node's runner has passed its test image. But the first error may still be the
                // node's fault, for example if it was short of memory.
                retry.error_on.replace(attempt.node.clone()).is_some()
            }
            InputFailure::Unavailable(_) if input.content.url().is_some() => {
                self.blame.forget(index);
                retry.out_of_reach.insert(attempt.node.clone());
                retry.is_out_of_all_reach(attempt, source)
            }
            InputFailure::Unavailable(_) => self.blame.handle_failure(attempt, index),
            // The node was not ready or is still reading, which is no evidence against the input.
            InputFailure::Postponed(_) => {
                self.blame.handle_postponed(index);
                false
            }
        }
    }

    /// Returns whether the inputs that are set aside should be looked at now, which is so once per
    /// [`RETRY_INTERVAL`] while some inputs have `failed`.
    pub(crate) fn poll_round(&mut self, ctx: &mut Context, failed: &InputSet) -> bool {
        if failed.is_empty() {
            self.rounds = None;
            return false;
        }
        let rounds = self.rounds.get_or_insert(Retransmitter::at(ctx.now + RETRY_INTERVAL));
        ctx.outbox.must_send(ctx.now, rounds, RETRY_INTERVAL)
    }

    /// Returns the failed `inputs` whose retries are due, by the node that tries next.
    pub(crate) fn due(
        &self,
        now: Time,
        readers: &Readers,
        inputs: &InputSet,
    ) -> BTreeMap<NodeId, Vec<Arc<Input>>> {
        let mut due: BTreeMap<NodeId, Vec<Arc<Input>>> = BTreeMap::new();
        for input in inputs.indexes() {
            if let Some(node) = self.next_node(now, readers, input) {
                due.entry(node).or_default().push(self.inputs[&input].input.clone());
            }
        }
        due
    }

    /// Returns an input for a source probe. The inputs that are `set_aside` take turns.
    pub(crate) fn choose_for_probe(
        &mut self,
        now: Time,
        set_aside: &InputSet,
        is_outage: bool,
    ) -> Option<Arc<Input>> {
        self.probe_count += 1;
        let input = set_aside.indexes().nth(self.probe_count.checked_rem(set_aside.count())?)?;
        // If the input's retry is due, leave it to a node that is known to read the source.
        if !is_outage && !self.blame.is_waiting(now, input) {
            return None;
        }
        Some(self.inputs[&input].input.clone())
    }

    /// Returns the node that should retry the failed `input` now, or `None` if the retry must wait.
    fn next_node(&self, now: Time, readers: &Readers, input: u32) -> Option<NodeId> {
        if self.needs_canary(input) {
            return self.blame.next_reader(now, readers, input);
        }
        let retry = &self.inputs[&input];
        let mut nodes = Vec::from_iter(
            readers.nodes().iter().filter(|node| !retry.out_of_reach.contains(node)),
        );
        if nodes.len() > 1 {
            nodes.retain(|node| Some(*node) != retry.error_on.as_ref());
        }
        // All remaining nodes have failed on this URL. Only a task's result can make the error row,
        // so one of them tries again.
        if nodes.is_empty() && !readers.is_one_awaited(now, retry.first_failure) {
            nodes.extend(readers.nodes());
        }
        // The index spreads the inputs over the nodes.
        Some(nodes[(input as usize).checked_rem(nodes.len())?].clone())
    }
}

impl Retry {
    /// Returns whether enough nodes have failed to reach this URL to give up on it.
    fn is_out_of_all_reach(
        &self,
        Attempt { now, readers, .. }: &Attempt,
        source: &SourceHealth,
    ) -> bool {
        // A node that is still starting may be the only node with a route to the URL.
        if readers.is_one_awaited(*now, self.first_failure) {
            return false;
        }
        // The failure of a node that has no route to any host says nothing about the URL.
        if self.out_of_reach.iter().filter(|node| source.has_read(node)).count() >= NODES_MAX {
            return true;
        }
        readers.nodes().iter().all(|node| self.out_of_reach.contains(node))
    }
}

#[cfg(test)]
mod tests;
