//! Decides what a completed run does with the rows of its table, and counts them. The survey
//! changes no file.
//!
//! | a row that nothing replaces | is | and |
//! |---|---|---|
//! | a result with an [update](super::updating) | unchanged | stays, and the update leaves |
//! | a result whose input has another unread row, or is below an [unread path](super::unread_paths) | stale | stays, and the unread row leaves |
//! | any other result that no input has claimed | vanished | stays, unless the run prunes |
//! | an error row that no input has claimed | | leaves, unless the table has `--append` |
//!
//! A writer that takes over during the removal surveys the table again, and finds the rest of the
//! surplus. The counts, the decision to prune, and the fate of each unread path depend on rows that
//! may have left by then. So the table lease records them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use dlc_types::failpoints::Failpoint;
use dlc_types::outcome::Outcome;
use dlc_types::parts::{CHANGED_INPUT, IdentityKind, PartName, RunSummary};
use dlc_types::row::Row;
use dlc_types::{NodeId, failpoints};
use rangemap::RangeSet;

use crate::error::WriteError;
use crate::maintenance::removal::Surplus;
use crate::maintenance::unread_paths::UnreadPaths;
use crate::orders::Completion;
use crate::part::index::{Span, identity_of};
use crate::table::destination::{DECODED_PARTS_MAX, Destination, Editor};
use crate::table::{Part, count, covers, range_set, result_serials, serials_of, within, without};

/// The stages of a survey, in the order in which they run. Each stage decodes only those parts
/// whose indexes do not have the answer, so most runs decode no part.
#[derive(Clone, Copy)]
enum Stage {
    /// Reads the run's unread rows.
    UnreadRows,
    /// Compares the names of the unclaimed results with the unread paths.
    UnclaimedResults,
    /// Counts the error rows of the run's inputs.
    Errors,
}

/// What a survey has found.
pub(crate) struct Findings {
    pub(crate) summary: RunSummary,
    /// The serials of those error rows of unread paths that leave the table.
    pub(crate) path_rows: Vec<Range<u64>>,
    /// All rows that leave the table.
    pub(crate) surplus: Surplus,
}

/// The progress of a survey.
pub(crate) struct Survey {
    stage: Stage,
    /// The parts that the stage has yet to decode, each with the serials of the rows that it needs.
    queue: VecDeque<(PartName, RangeSet<u64>)>,
    /// The serials of the earlier rows that the run's inputs have claimed.
    claimed: RangeSet<u64>,
    /// The serials of the earlier results for which the run has an unread row and no other row.
    unread_results: RangeSet<u64>,
    unread_paths: UnreadPaths,
    /// The earlier results that no input has claimed and no row replaces, by their parts.
    unclaimed: BTreeMap<PartName, RangeSet<u64>>,
    /// See [`Completion::other_lister`].
    other_lister: Option<NodeId>,
    path_rows: RangeSet<u64>,
    surplus: Surplus,
    summary: RunSummary,
}

impl Survey {
    /// Begins the survey of a table in which the rows `replaced` are surplus.
    ///
    /// # Errors
    /// Someone has deleted a part during the run.
    pub(crate) fn new(
        editor: &Editor,
        completion: &Completion,
        replaced: Surplus,
    ) -> Result<Survey, WriteError> {
        let destination = &*editor.destination;
        let record = &destination.lease.record;
        if record.summary.is_none() {
            check_rows(destination, completion)?;
        }
        let mut survey = Survey {
            stage: Stage::UnreadRows,
            queue: VecDeque::new(),
            claimed: completion.claimed.clone(),
            unread_results: find_unread_results(destination),
            unread_paths: UnreadPaths::new(editor),
            unclaimed: BTreeMap::new(),
            other_lister: completion.other_lister.clone(),
            path_rows: RangeSet::new(),
            surplus: replaced,
            summary: RunSummary {
                computed: completion.rows,
                unchanged: completion.unchanged,
                is_appending: record.settings.append,
                missing_parts: record.missing_parts.clone(),
                ..RunSummary::default()
            },
        };
        for part in destination.earlier_parts() {
            survey.add_unclaimed_rows(part);
        }
        for part in destination.own_parts().filter(|part| !part.unread_serials.is_empty()) {
            let updates = part.update_serials();
            survey.count_updates(&updates);
            let others = without(&part.unread_serials, &updates);
            if !others.is_empty() {
                survey.queue.push_back((part.file.name, others));
            }
        }
        Ok(survey)
    }

    pub(crate) fn parts_left(&self) -> usize {
        self.queue.len()
    }

    /// Decodes one batch of parts, or moves on to the next stage. Returns the findings after the
    /// last stage.
    pub(crate) fn step(&mut self, editor: &Editor) -> Result<Option<Findings>, WriteError> {
        if !self.queue.is_empty() {
            self.read_batch(editor)?;
            return Ok(None);
        }
        match self.stage {
            Stage::UnreadRows => {
                self.stage = Stage::UnclaimedResults;
                if !self.unread_paths.is_empty() {
                    self.queue = self.unclaimed.clone().into_iter().collect();
                }
            }
            Stage::UnclaimedResults => {
                self.drop_rows_of_paths(editor.destination);
                self.decide_pruning(editor);
                self.begin_counting_errors(editor.destination);
            }
            Stage::Errors => {
                return Ok(Some(Findings {
                    summary: std::mem::take(&mut self.summary),
                    path_rows: self.path_rows.iter().cloned().collect(),
                    surplus: std::mem::take(&mut self.surplus),
                }));
            }
        }
        Ok(None)
    }

    /// Counts the results with these `updates` as unchanged instead of computed.
    fn count_updates(&mut self, updates: &RangeSet<u64>) {
        let updated = count(&within(updates, &self.unread_results));
        // After a failover, an input may have two updates, and must count only once.
        for serials in updates.iter() {
            self.unread_results.remove(serials.clone());
        }
        self.summary.computed = self.summary.computed.saturating_sub(updated);
        self.summary.unchanged += updated;
        self.summary.updated += updated;
    }

    /// Sorts the rows of an earlier `part` that no input has claimed and no row replaces.
    fn add_unclaimed_rows(&mut self, part: &Part) {
        let name = part.file.name;
        let unclaimed = without(&without(&part.serials, &self.claimed), &self.surplus.of(name));
        if unclaimed.is_empty() {
            return;
        }
        // Each run writes the error rows of its listing's faults anew, even with `--append`.
        let is_appending = self.summary.is_appending;
        let leaves = |span: &&Span| span.is_error && (!is_appending || span.first.kind.is_fault());
        let errors = range_set(part.index.spans.iter().filter(leaves).map(Span::serials));
        self.surplus.add(name, &errors & &unclaimed);
        let results = &result_serials([part].into_iter()) & &unclaimed;
        if !results.is_empty() {
            self.summary.vanished += count(&results);
            self.unclaimed.insert(name, results);
        }
    }

    fn read_batch(&mut self, editor: &Editor) -> Result<(), WriteError> {
        let mut read = Vec::new();
        let batches = editor.batches.limit(DECODED_PARTS_MAX);
        let result = batches.run(&mut self.queue, &mut read, |(name, serials)| {
            let mut rows = editor.read_rows(*name)?;
            rows.retain(|row| serials.contains(&identity_of(row).serial()));
            Ok(rows)
        });
        // These parts have left the queue, even if another part of the batch has failed.
        for row in read.iter().flat_map(|(_, rows)| rows) {
            match (self.stage, &row.outcome) {
                (Stage::UnreadRows, Outcome::Unread(reason)) => self.add_unread(row, reason),
                (Stage::UnreadRows, _) => {}
                (Stage::UnclaimedResults, _) => self.check_unclaimed(row),
                (Stage::Errors, outcome) => {
                    self.summary.errors.add(outcome.row().err().unwrap_or_default(), &row.file);
                }
            }
        }
        result
    }

    fn add_unread(&mut self, row: &Row, reason: &str) {
        let identity = identity_of(row);
        let serial = identity.serial();
        if self.unread_results.contains(&serial) {
            // After a failover, an input may have two unread rows, and must count only once.
            self.unread_results.remove(serial..serial + 1);
            self.summary.stale.add(reason, &row.file);
            self.summary.computed = self.summary.computed.saturating_sub(1);
        } else if !matches!(identity.kind, IdentityKind::File | IdentityKind::Entry) {
            // The earlier results of a path or a member have other serials.
            self.unread_paths.add(row, reason);
        }
        let changed = &mut self.summary.changed;
        if reason == CHANGED_INPUT
            && changed.len() < RunSummary::NAMES_MAX
            && !changed.contains(&row.file)
        {
            changed.push(row.file.clone());
        }
    }

    /// Counts an unclaimed `result` as stale instead of vanished, if its input may still exist.
    fn check_unclaimed(&mut self, result: &Row) {
        if let Some(path) = self.unread_paths.attribute(result)
            && path.kind != IdentityKind::EmptyDirectory
        {
            self.summary.stale.add(&path.reason, &path.file);
            self.summary.vanished -= 1;
        }
    }

    /// Adds the error rows that the unread paths do not keep to the surplus.
    fn drop_rows_of_paths(&mut self, destination: &Destination) {
        let record = &destination.lease.record;
        self.path_rows = match record.summary {
            // Anyone may have written the lease file, and a set must not have an empty range.
            Some(_) => record.path_rows.iter().filter(|range| !range.is_empty()).cloned().collect(),
            None => self.unread_paths.surplus_serials(),
        };
        self.summary.computed = self.summary.computed.saturating_sub(count(&self.path_rows));
        for part in destination.own_parts() {
            self.surplus.add(part.file.name, within(&part.unread_serials, &self.path_rows));
        }
    }

    /// Adds the unclaimed results to the surplus, if the run may remove them.
    fn decide_pruning(&mut self, editor: &Editor) {
        let is_asked =
            editor.orders.parts.is_pruning || failpoints::is_active(Failpoint::PrunedUnasked);
        if !is_asked || self.unclaimed.is_empty() {
            return;
        }
        self.summary.prune_refusal = self.describe_obstacle(editor.destination);
        let is_pruning = match &editor.destination.lease.record.summary {
            // The previous writer may have removed the rows that show the obstacle.
            Some(recorded) => recorded.removed > 0,
            None => self.summary.prune_refusal.is_none(),
        };
        if is_pruning {
            self.summary.removed = std::mem::take(&mut self.summary.vanished);
            for (name, results) in std::mem::take(&mut self.unclaimed) {
                self.surplus.add(name, results);
            }
        }
    }

    /// Says why the run may have missed inputs that still exist, if it has any reason.
    fn describe_obstacle(&self, destination: &Destination) -> Option<String> {
        if failpoints::is_active(Failpoint::UnreadPathIgnored) {
            return None;
        }
        if let Some(obstacle) = self.unread_paths.describe_obstacle() {
            return Some(obstacle);
        }
        if let Some(node) = &self.other_lister {
            return Some(format!(
                "node {node} has listed the dataset, and its copy may differ from yours (send the \
                 command to a node that shares the dataset, with --node)"
            ));
        }
        let has_inputs = !self.claimed.is_empty() || destination.own_parts().any(Part::has_inputs);
        if has_inputs { None } else { Some("the dataset has no images".into()) }
    }

    fn begin_counting_errors(&mut self, destination: &Destination) {
        self.stage = Stage::Errors;
        let first_epoch = destination.lease.record.first_epoch;
        for part in destination.table.parts().filter(|part| part.index.errors.total() > 0) {
            let spans = part.index.spans.iter().filter(|span| span.is_error);
            let errors = range_set(spans.map(Span::serials));
            let mut counted = without(&errors, &self.surplus.of(part.file.name));
            // `--append` also keeps the error rows of vanished inputs, which are not this run's.
            if part.file.name.epoch < first_epoch {
                counted = within(&counted, &self.claimed);
            }
            // The index has only the totals for each cause.
            if counted == errors {
                self.summary.errors.merge(&part.index.errors);
            } else if !counted.is_empty() {
                self.queue.push_back((part.file.name, counted));
            }
        }
    }
}

/// Fails if the table lacks a row that the run has written or claimed.
fn check_rows(destination: &Destination, completion: &Completion) -> Result<(), WriteError> {
    let all = serials_of(destination.table.parts());
    let is_intact = count(&serials_of(destination.own_parts())) >= completion.rows
        && completion.claimed.iter().all(|serials| covers(&all, serials));
    if is_intact { Ok(()) } else { Err(WriteError::PartsChanged) }
}

/// Returns the serials of the earlier results for which the run has only unread rows.
fn find_unread_results(destination: &Destination) -> RangeSet<u64> {
    let own = destination.own_parts();
    let unread = RangeSet::from_iter(own.clone().flat_map(|part| part.unread_serials.clone()));
    if unread.is_empty() {
        return unread;
    }
    // A task whose rows were thought to be lost may have read the input after all.
    let read =
        RangeSet::from_iter(own.flat_map(|part| without(&part.serials, &part.unread_serials)));
    &without(&unread, &read) & &result_serials(destination.earlier_parts())
}
