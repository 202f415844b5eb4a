//! Turns the result of a task into rows that the node holds, and into a report for the leader.
//!
//! The report names the computed inputs as ranges, so its size does not depend on the size of the
//! task. It has values only for the rows that go into the log, and descriptions only for failures.

use crate::worker::lease::LeasedInput;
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
use dlc_types::model::ModelKey;
use dlc_types::outcome::{Outcome, RESULT_BYTES_MAX, TEXT_MAX};
use dlc_types::row::Row;

/// The approximate size limit of the failed inputs in one task report, in bytes. Failures beyond it
/// are left out, and their inputs are tried again.
const FAILURE_BYTES_MAX: usize = FRAME_MAX / 4;

/// What the node remembers about its running task.
#[derive(Clone, Debug)]
pub(super) struct AcceptedTask {
    pub(super) assigned: RunningTask,
    pub(super) model: ModelKey,
    /// The inputs of the task, by index. They may leave the lease while the task runs.
    inputs: BTreeMap<u32, LeasedInput>,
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
    /// Records a task with these `inputs`. Earlier tasks have left some of them `unfinished`.
    pub(super) fn new(
        assignment: &Assignment,
        inputs: Vec<LeasedInput>,
        unfinished: &InputSet,
    ) -> AcceptedTask {
        let calls_endpoint = assignment.output.calls_endpoint();
        AcceptedTask {
            assigned: RunningTask {
                id: assignment.id,
                job: assignment.job,
                inputs: assignment.inputs.clone(),
            },
            model: assignment.model.clone(),
            inputs: inputs.into_iter().map(|leased| (leased.input.head.index, leased)).collect(),
            holds_rows: assignment.hold.is_some(),
            canaries_wanted: assignment.canaries_wanted.into(),
            calls_endpoint,
            awaited: if calls_endpoint { unfinished.clone() } else { InputSet::default() },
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
        result.rows.iter_mut().for_each(|(_, outcome)| outcome.limit());
        if !self.holds_rows {
            limit_logged_rows(&mut result.rows);
        }
        let computed = result.rows.iter().filter(|(_, outcome)| !outcome.is_error());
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
        for (index, outcome) in result.rows {
            if !self.holds_rows {
                report.rows.extend(outcome.row().cloned());
            } else if let Some(row) = held_row(&self.inputs[&index].input, outcome) {
                report.held_bytes += row.bytes() as u64;
                store.hold(self.assigned.job, row);
            }
        }
        report
    }

    fn read_outcomes(&self, result: &TaskResult) -> ReadOutcomes {
        let mut reads = ReadOutcomes::default();
        let finished = result.rows.iter().map(|(index, outcome)| (index, Some(outcome)));
        for (index, outcome) in finished.chain(result.unfinished.iter().map(|index| (index, None)))
        {
            if self.awaited.contains(index) {
                continue;
            }
            // Only the canary is not among the inputs.
            let leased = self.inputs.get(index);
            // One URL says nothing about whether this node can read the job's other inputs.
            if leased.is_some_and(|leased| leased.input.content.url().is_some()) {
                continue;
            }
            match outcome {
                // `None` is an input that was read, but is only partly computed.
                None | Some(Outcome::Row(_)) => {
                    reads.has_read = true;
                    reads.has_read_canary |= leased.is_none();
                }
                Some(Outcome::Unavailable(reason) | Outcome::Postponed(reason)) => {
                    reads.failure = Some(reason[..reason.floor_char_boundary(TEXT_MAX)].into());
                }
                Some(_) => {}
            }
        }
        reads
    }

    fn failures(&self, outcomes: &[(u32, Outcome)]) -> Vec<(Arc<Input>, Outcome)> {
        let mut failures = Vec::new();
        let mut bytes = 0;
        for (index, outcome) in outcomes.iter().filter(|(_, outcome)| outcome.is_error()) {
            if bytes >= FAILURE_BYTES_MAX {
                break;
            }
            let leased = &self.inputs[index];
            bytes += leased.input.bytes() + outcome.bytes();
            let outcome = match outcome.clone() {
                // Another node may have a route to the host.
                Outcome::Unreadable(reason) if leased.is_out_of_reach => {
                    Outcome::Unavailable(reason)
                }
                outcome => outcome,
            };
            failures.push((leased.input.clone(), outcome));
        }
        failures
    }

    /// Returns the last `computed` inputs as candidates for canaries. URLs are left out, because
    /// reading one URL says nothing about the others.
    fn canaries(&self, computed: &InputSet) -> Vec<Canary> {
        let inputs = computed.indexes().rev().map(|index| &self.inputs[&index].input);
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
            let Some(leased) = self.inputs.get(&index) else { continue };
            let rows = warnings.entry(warning).or_default();
            if rows.inputs.is_empty() {
                rows.example.clone_from(&leased.input.head.file);
            }
            rows.inputs.insert(index..index + 1);
        }
        warnings
    }
}

/// Drops the rows beyond [`RESULT_BYTES_MAX`], so that the report fits into a frame. This is only a
/// safeguard: a logged row is a label and its score, so those of the largest task fit easily.
fn limit_logged_rows(outcomes: &mut Vec<(u32, Outcome)>) {
    let mut bytes = 0;
    outcomes.retain(|(_, outcome)| {
        let Ok(row) = outcome.row() else { return true };
        bytes += row.0.len();
        bytes <= RESULT_BYTES_MAX
    });
}

/// Returns the row that `input` gets if the leader accepts `outcome`. Only the leader knows whether
/// a failure is final, so the node holds an error row for each failure.
fn held_row(input: &Input, outcome: Outcome) -> Option<Row> {
    let outcome = match outcome {
        Outcome::Postponed(_) | Outcome::Retired => return None,
        Outcome::Unavailable(reason) | Outcome::Unreadable(reason) => Outcome::Error(reason),
        // Reruns skip an undecodable input until it changes, which they cannot detect for a URL. A
        // plain error makes them try the URL again.
        Outcome::Undecodable(reason) if input.content.url().is_some() => Outcome::Error(reason),
        Outcome::Row(_) | Outcome::Error(_) | Outcome::Undecodable(_) => outcome,
    };
    Some(input.head.clone().complete(outcome))
}
