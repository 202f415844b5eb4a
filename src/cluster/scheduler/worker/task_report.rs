//! Turns the result of a task into rows that the node holds, and into a report for the leader.
//!
//! The report names the computed inputs as ranges, so its size does not depend on the size of the
//! task. It has values only for the rows that go into the log, and descriptions only for failures.

use crate::worker::lease::OwnLease;
use crate::worker::row_store::RowStore;

use std::collections::BTreeMap;
use std::sync::Arc;

use dlc_messages::FRAME_MAX;
use dlc_messages::scheduler::leases::{Input, InputRef};
use dlc_messages::scheduler::task::TaskResult;
use dlc_messages::scheduler::{
    Assignment, Canary, ReadOutcomes, RunningTask, TaskReport, WarnedRows,
};
use dlc_types::InputSet;
use dlc_types::input_result::{InputFailure, InputResult, limit_size};
use dlc_types::model::ModelKey;
use dlc_types::outcome::{Outcome, RESULT_BYTES_MAX, TEXT_MAX};
use dlc_types::row::Row;

/// The approximate size limit of the failed inputs in one task report, in bytes. Failures beyond it
/// are left out, and their inputs are tried again.
const FAILURE_BYTES_MAX: usize = FRAME_MAX / 4;
// A report has rows and failures, and its last failure may exceed the limit.
const _: () = assert!(RESULT_BYTES_MAX + 2 * FAILURE_BYTES_MAX < FRAME_MAX);

/// What the node remembers about its running task.
#[derive(Clone, Debug)]
pub(super) struct AcceptedTask {
    pub(super) assigned: RunningTask,
    pub(super) model: ModelKey,
    /// The inputs of the task, by index. They may leave the lease while the task runs.
    inputs: BTreeMap<u32, Arc<Input>>,
    /// The URLs that had failed before a server got the request.
    out_of_reach: InputSet,
    /// Whether the rows stay in this node's memory, instead of going to the leader for the Raft
    /// log.
    holds_rows: bool,
    /// How many readable inputs the report should name. A retry reads such an input again, to tell
    /// a broken input from an outage of the dataset's storage.
    canaries_wanted: usize,
    pub(super) calls_endpoint: bool,
    /// The inputs whose answers the task only collects, without reading them.
    awaited: InputSet,
}

impl AcceptedTask {
    /// Records a task with these `inputs` of `lease`.
    pub(super) fn new(
        assignment: &Assignment,
        inputs: Vec<Arc<Input>>,
        lease: &OwnLease,
    ) -> AcceptedTask {
        let calls_endpoint = assignment.output.calls_endpoint();
        AcceptedTask {
            assigned: RunningTask {
                id: assignment.id,
                job: assignment.job,
                inputs: assignment.inputs.clone(),
            },
            model: assignment.model.clone(),
            inputs: inputs.into_iter().map(|input| (input.head.index, input)).collect(),
            out_of_reach: lease.out_of_reach().common(&assignment.inputs),
            holds_rows: assignment.hold.is_some(),
            canaries_wanted: assignment.canaries_wanted.into(),
            calls_endpoint,
            awaited: if calls_endpoint { lease.unfinished().clone() } else { InputSet::default() },
        }
    }

    /// Returns the assigned inputs that the node has had.
    pub(super) fn inputs(&self) -> InputSet {
        self.inputs.keys().copied().collect()
    }

    /// Returns the report on `result`, and moves the rows into `store` if the node must hold them.
    pub(super) fn report(&self, mut result: TaskResult, store: &mut RowStore) -> TaskReport {
        let reads = self.read_outcomes(&result);
        // Drop the canary's result, so that it does not count toward the size limit below.
        result.rows.retain(|(index, _)| self.inputs.contains_key(index));
        result.unfinished.retain(|index| self.inputs.contains_key(index));
        result.rows.sort_by_key(|(index, _)| *index);
        result.rows.dedup_by_key(|(index, _)| *index);
        result.rows.iter_mut().for_each(|(_, result)| limit_size(result));
        if !self.holds_rows {
            limit_logged_rows(&mut result.rows);
        }
        let computed = result.rows.iter().filter(|(_, result)| result.is_ok());
        let computed = InputSet::from_iter(computed.map(|(index, _)| *index));
        let mut report = TaskReport {
            id: result.id,
            canaries: self.canaries(&computed),
            computed,
            rows: Vec::new(),
            held_bytes: 0,
            failures: self.failures(&result.rows),
            unfinished: InputSet::from_iter(result.unfinished),
            regions_left: result.regions_left,
            reads,
            waited: result.waited,
            duration: result.duration,
            stages: result.stages,
            warnings: self.warnings(result.warnings),
            choice: result.choice,
            calls: result.calls,
        };
        let digests = BTreeMap::from_iter(result.digests);
        for (index, attempt) in result.rows {
            if !self.holds_rows {
                report.rows.extend(attempt.ok());
            } else if let Some(mut row) = held_row(&self.inputs[&index], attempt) {
                // Only the digest of the very bytes that were decoded may vouch for the result.
                if let Some(identity) = &mut row.identity {
                    identity.digest = digests.get(&index).copied();
                }
                report.held_bytes += row.bytes() as u64;
                store.hold(self.assigned.job, row);
            }
        }
        report
    }

    fn read_outcomes(&self, result: &TaskResult) -> ReadOutcomes {
        let mut reads = ReadOutcomes::default();
        let finished = result.rows.iter().map(|(index, attempt)| (index, Some(attempt)));
        for (index, attempt) in finished.chain(result.unfinished.iter().map(|index| (index, None)))
        {
            if self.awaited.contains(index) {
                continue;
            }
            // Only the canary is not among the inputs.
            let input = self.inputs.get(index);
            // One URL says nothing about whether this node can read the job's other inputs.
            if input.is_some_and(|input| input.content.url().is_some()) {
                continue;
            }
            match attempt {
                // `None` is an input that was read, but is only partly computed.
                None | Some(Ok(_)) => {
                    reads.has_read = true;
                    reads.has_read_canary |= input.is_none();
                }
                Some(Err(InputFailure::Unavailable(reason) | InputFailure::Postponed(reason))) => {
                    reads.failure = Some(reason[..reason.floor_char_boundary(TEXT_MAX)].into());
                }
                Some(_) => {}
            }
        }
        reads
    }

    fn failures(&self, results: &[(u32, InputResult)]) -> Vec<(Arc<Input>, InputFailure)> {
        let mut failures = Vec::new();
        let mut bytes = 0;
        for (index, result) in results {
            let Err(failure) = result else { continue };
            if bytes >= FAILURE_BYTES_MAX {
                break;
            }
            let input = &self.inputs[index];
            let failure = failure.to_report();
            bytes += input.bytes() + failure.reason().len();
            let failure = match failure {
                // Another node may have a route to the host.
                InputFailure::Unreadable(reason) if self.out_of_reach.contains(index) => {
                    InputFailure::Unavailable(reason)
                }
                failure => failure,
            };
            failures.push((input.clone(), failure));
        }
        failures
    }

    /// Returns the last `computed` inputs as candidates for canaries. URLs are left out, because
    /// reading one URL says nothing about the others.
    fn canaries(&self, computed: &InputSet) -> Vec<Canary> {
        let inputs = computed.indexes().rev().map(|index| &self.inputs[&index]);
        let mut canaries = Vec::new();
        for input in inputs.filter(|input| input.content.url().is_none()).take(self.canaries_wanted)
        {
            let mut content = input.content.clone();
            if let InputRef::Shared(file) = &mut content {
                file.is_canary = true;
            }
            canaries.push(Canary { index: input.head.index, content });
        }
        canaries
    }

    fn warnings(&self, by_input: BTreeMap<u32, String>) -> BTreeMap<String, WarnedRows> {
        let mut warnings: BTreeMap<String, WarnedRows> = BTreeMap::new();
        for (index, warning) in by_input {
            let Some(input) = self.inputs.get(&index) else { continue };
            let rows = warnings.entry(warning).or_default();
            if rows.inputs.is_empty() {
                rows.example.clone_from(&input.head.file);
            }
            rows.inputs.insert(index..index + 1);
        }
        warnings
    }
}

/// Drops the rows beyond [`RESULT_BYTES_MAX`], so that the report fits into a frame. This is only a
/// safeguard: a logged row is a label and its score, and even the largest task has 256 bytes for
/// each.
fn limit_logged_rows(results: &mut Vec<(u32, InputResult)>) {
    let mut bytes = 0;
    results.retain(|(_, result)| {
        let Ok(row) = result else { return true };
        bytes += row.0.len();
        bytes <= RESULT_BYTES_MAX
    });
}

/// Returns the row that `input` gets if the leader accepts `result`. Only the leader knows whether
/// a failure is final, so the node holds an error row for each failure.
fn held_row(input: &Input, result: InputResult) -> Option<Row> {
    let outcome = match result {
        Ok(row) => Outcome::Row(row),
        Err(InputFailure::Postponed(_)) => return None,
        // Reruns skip an undecodable input until it changes, which they cannot detect for a URL. A
        // plain error makes them try the URL again.
        Err(InputFailure::Undecodable(reason)) if input.content.url().is_none() => {
            Outcome::Undecodable(reason)
        }
        Err(failure @ InputFailure::BadAnswer(..)) => failure.into(),
        Err(failure) => Outcome::Error(failure.reason().into()),
    };
    Some(input.head.clone().complete(outcome))
}
