//! Makes the table match the dataset, once a run has listed all inputs and written all its rows.
//!
//! Inputs with [deferred rows](crate::table::deferred) get their earlier results, and the rows of
//! vanished inputs are removed.
//!
//! Reconciling is idempotent: no stage deletes the deferred rows, and a row that is appended twice
//! replaces its first copy. So the successor of a failed writer simply begins again.

use std::collections::{BTreeMap, VecDeque};

use dlc_protocol::model::ModelRecord;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::{DestinationFile, Identity, PartName, RunSummary};
use dlc_protocol::results::Row;
use dlc_protocol::scheduler::held::is_full;
use dlc_protocol::source::omissions::Tally;
use rangemap::RangeSet;

use crate::error::WriteError;
use crate::maintenance::pruning::Pruning;
use crate::maintenance::shrinking::{count_confirmed_results, is_too_few};
use crate::maintenance::unclaimed::{Unclaimed, VanishedResults};
use crate::orders::Completion;
use crate::part::index::identity_of;
use crate::table::deferred::{DeferredRows, carry};
use crate::table::destination::{Destination, Editor};
use crate::table::{count, count_results, covers, serials_of};

/// The stages of making a table match its dataset, in the order in which they run.
enum Stage {
    /// Loads the rows that were set aside because they may keep an earlier result. Holds the files
    /// that are not read yet.
    ReadingDeferred(Vec<DestinationFile>),
    /// Copies the earlier results that inputs keep into new rows, which have the inputs' current
    /// names, true labels and kept values. Holds the parts that remain to be searched for these
    /// results. This run's parts come first, because their rows are newer.
    Carrying(VecDeque<PartName>),
    /// Removes the rows that are replaced, and those whose inputs have vanished.
    Removing(Box<Pruning>, Box<Unclaimed>),
    /// Removes replaced rows a second time. `Removing` ends by queuing error rows for unreadable
    /// paths, and an input that still has an error row from an earlier run would otherwise have two
    /// rows. Holds `None` until the new error rows are written.
    Tidying(Option<Box<Pruning>>),
    /// Counts the undecodable images that have kept their error rows. Holds the earlier parts that
    /// have errors and are not counted yet.
    CountingErrors(Vec<PartName>),
}

/// The progress of making a table match the dataset of a completed run.
pub(crate) struct Reconciling {
    stage: Stage,
    /// The serials of the earlier rows that the run's inputs have claimed.
    claimed: RangeSet<u64>,
    /// The serials of the rows that the run has written.
    written: RangeSet<u64>,
    /// The serials of the deferred rows. After a failover, an input may have several rows, both
    /// written and deferred.
    deferred_serials: RangeSet<u64>,
    /// The number of inputs that must have a row from this job. Each row is either in the table, or
    /// was set aside because its input may keep an earlier result.
    input_count: u64,
    /// The rows that wait for a copy of an earlier result, by the serial of that result.
    carried: BTreeMap<u64, Vec<Row>>,
    /// One row for each path that the job could not examine or read. These rows were set aside,
    /// because they become error rows only if the path has no earlier result.
    unread_paths: Vec<Row>,
    /// The rows that must be appended to the table before the work of `stage` continues.
    unwritten: VecDeque<Row>,
    /// The model that has computed the rows in `unwritten`, if it is known.
    unwritten_model: Option<ModelRecord>,
    summary: RunSummary,
}

impl Reconciling {
    pub(crate) fn new(destination: &Destination, completion: &Completion) -> Reconciling {
        let own = destination.table.own(destination.lease.record.first_epoch);
        Reconciling {
            stage: Stage::ReadingDeferred(destination.deferred.iter().copied().collect()),
            claimed: completion.claimed.clone(),
            written: serials_of(own),
            deferred_serials: RangeSet::new(),
            input_count: completion.rows,
            carried: BTreeMap::new(),
            unread_paths: Vec::new(),
            unwritten: VecDeque::new(),
            unwritten_model: None,
            summary: RunSummary {
                computed: completion.rows,
                unchanged: completion.unchanged,
                ..RunSummary::default()
            },
        }
    }

    /// Returns how many parts the current stage has yet to search or to rewrite, if it may be long.
    pub(crate) fn parts_left(&self) -> usize {
        match &self.stage {
            Stage::Carrying(names) if !self.carried.is_empty() => names.len(),
            Stage::Removing(pruning, _) => pruning.parts_left(),
            _ => 0,
        }
    }

    /// Advances the current stage by about one file's worth of work. Returns the summary once
    /// nothing is left to do. A file leaves its stage only once it has been read, so that a step
    /// can be repeated.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<Option<RunSummary>, WriteError> {
        if !self.unwritten.is_empty() {
            editor.append(self.unwritten_model.as_ref(), &take_part(&mut self.unwritten))?;
            return Ok(None);
        }
        match &mut self.stage {
            Stage::ReadingDeferred(files) => match files.last() {
                Some(file) => {
                    let deferred = editor.read_deferred(*file)?;
                    files.pop();
                    self.add_deferred(deferred);
                }
                None => self.begin_carrying(editor.destination)?,
            },
            Stage::Carrying(names) => match names.front() {
                Some(&name) => {
                    let sources = read_sources(editor, name, &self.carried)?;
                    names.pop_front();
                    self.unwritten_model = editor.model_of(name);
                    self.carry_from(sources);
                }
                // A deferred row needs a result that no part has any more.
                None if !self.carried.is_empty() => return Err(WriteError::PartsChanged),
                // The table would shrink suspiciously, so the results of vanished inputs stay.
                None if is_too_few(editor, count_confirmed_results(editor, &self.claimed)) => {
                    self.begin_removing(editor, VanishedResults::Protect);
                }
                None => self.begin_removing(editor, VanishedResults::Remove),
            },
            Stage::Removing(pruning, unclaimed) if pruning.is_done() => {
                // The size check at the end of `Carrying` did not count the results that stay
                // because their paths were unread. With these results, the table may be large
                // enough to remove the results of vanished inputs (`protected`) after all.
                let results = count_results(editor.destination.table.parts());
                let others = results.saturating_sub(unclaimed.protected);
                if unclaimed.protected > 0 && !is_too_few(editor, others) {
                    self.begin_removing(editor, VanishedResults::Remove);
                    return Ok(None);
                }
                self.summary.protected = unclaimed.protected;
                self.summary.stale.merge(&unclaimed.stale);
                // Only now is it known which unread paths have kept no result, and need error rows.
                self.unwritten.extend(unclaimed.error_rows());
                self.unwritten_model = editor.own_model();
                self.summary.computed += self.unwritten.len() as u64;
                self.stage = Stage::Tidying(None);
            }
            Stage::Removing(pruning, unclaimed) => pruning.step(editor, Some(unclaimed))?,
            Stage::Tidying(Some(pruning)) if pruning.is_done() => {
                self.begin_counting_errors(editor.destination);
            }
            Stage::CountingErrors(names) => match names.last() {
                Some(&name) => {
                    self.summary.errors.merge(&count_errors(editor, name, &self.claimed)?);
                    names.pop();
                }
                None => return Ok(Some(self.finish(editor.destination))),
            },
            Stage::Tidying(pruning) => {
                let pruning = pruning.get_or_insert_with(|| Pruning::of_all_parts(editor).into());
                pruning.step(editor, None)?;
            }
        }
        Ok(None)
    }

    fn begin_carrying(&mut self, destination: &Destination) -> Result<(), WriteError> {
        self.check_rows(destination)?;
        let Destination { lease, table, .. } = destination;
        let first_epoch = lease.record.first_epoch;
        let parts = table.own(first_epoch).rev().chain(table.earlier(first_epoch));
        self.stage = Stage::Carrying(parts.map(|part| part.file.name).collect());
        Ok(())
    }

    fn begin_removing(&mut self, editor: &Editor, vanished: VanishedResults) {
        let unclaimed =
            Unclaimed::new(editor, self.claimed.clone(), self.unread_paths.clone(), vanished);
        self.stage = Stage::Removing(Pruning::of_all_parts(editor).into(), unclaimed.into());
    }

    fn begin_counting_errors(&mut self, Destination { lease, table, .. }: &Destination) {
        let earlier = table.earlier(lease.record.first_epoch);
        let with_errors = earlier.rev().filter(|part| part.index.errors.total() > 0);
        self.stage = Stage::CountingErrors(with_errors.map(|part| part.file.name).collect());
    }

    fn add_deferred(&mut self, DeferredRows { carried, unread_paths }: DeferredRows) {
        for (source, deferred) in carried {
            if !self.is_recorded(&deferred) {
                self.record_deferred(&deferred);
                self.carried.entry(source).or_default().push(deferred);
            }
        }
        for unread in unread_paths {
            // A written row takes precedence: another task has read the input, or a previous writer
            // has written the error row.
            if !self.written.contains(&identity_of(&unread).serial()) && !self.is_recorded(&unread)
            {
                self.record_deferred(&unread);
                self.unread_paths.push(unread);
            }
        }
    }

    /// Returns whether a deferred row for the same input as `row` has been loaded already.
    fn is_recorded(&self, row: &Row) -> bool {
        self.deferred_serials.contains(&identity_of(row).serial())
    }

    /// Records that the input of `row` was set aside to keep an earlier result, and was not
    /// computed.
    fn record_deferred(&mut self, row: &Row) {
        let serial = identity_of(row).serial();
        self.deferred_serials.insert(serial..serial + 1);
        // The job has counted the row as computed, but no model has run for it.
        self.summary.computed = self.summary.computed.saturating_sub(1);
    }

    /// Fails if someone has deleted a part of the table, or a file of `DeferredRows`. Otherwise the
    /// inputs of the lost rows could appear to have been removed from the dataset.
    fn check_rows(&self, destination: &Destination) -> Result<(), WriteError> {
        let all = serials_of(destination.table.parts());
        let is_intact = count(&(&self.written | &self.deferred_serials)) >= self.input_count
            && self.claimed.iter().all(|serials| covers(&all, serials));
        if is_intact { Ok(()) } else { Err(WriteError::PartsChanged) }
    }

    /// Copies the results in `sources` to the rows of this job that reuse them.
    fn carry_from(&mut self, sources: Vec<Row>) {
        for source in sources {
            let old = identity_of(&source);
            for deferred in self.carried.remove(&old.serial()).unwrap_or_default() {
                // A task whose rows were thought to be lost may have read the input after all. Its
                // row has the serial of the earlier result that it replaces, and is found first. So
                // the input counts as computed, not as stale, if `source` is an error (and thus not
                // the earlier result), or was made from the input's current version.
                let is_computed = source.outcome.is_error()
                    || old.revision != Identity::UNKNOWN && old == identity_of(&deferred);
                match &deferred.outcome {
                    Outcome::Unavailable(_) if is_computed => self.summary.computed += 1,
                    Outcome::Unavailable(reason) => self.summary.stale.add(reason, &deferred.file),
                    _ => self.summary.unchanged += 1,
                }
                // A writer that keeps failing in a later stage must not add these rows each time.
                if !self.written.contains(&identity_of(&deferred).serial()) {
                    self.unwritten.extend(carry(&source, deferred));
                }
            }
        }
    }

    fn finish(&mut self, Destination { lease, table, .. }: &Destination) -> RunSummary {
        let mut summary = std::mem::take(&mut self.summary);
        for part in table.own(lease.record.first_epoch) {
            summary.errors.merge(&part.index.errors);
        }
        RunSummary {
            removed: lease.record.removed.results,
            is_appending: lease.record.settings.append,
            damaged_parts: lease.record.damaged.len() as u64,
            ..summary
        }
    }
}

/// Returns the rows of the part `name` if any of the `carried` rows needs a result from it.
fn read_sources(
    editor: &Editor,
    name: PartName,
    carried: &BTreeMap<u64, Vec<Row>>,
) -> Result<Vec<Row>, WriteError> {
    let mut serials = editor.destination.table.part(name).serials.iter();
    let is_needed = serials.any(|serials| carried.range(serials.clone()).next().is_some());
    if is_needed { editor.read_rows(name) } else { Ok(Vec::new()) }
}

/// Counts the error rows of an earlier part whose inputs the dataset still has.
fn count_errors(
    editor: &Editor,
    name: PartName,
    claimed: &RangeSet<u64>,
) -> Result<Tally, WriteError> {
    let index = &editor.destination.table.part(name).index;
    let errors =
        Vec::from_iter(index.spans.iter().filter(|span| span.is_error).map(|span| span.serials()));
    if errors.iter().all(|serials| covers(claimed, serials)) {
        return Ok(index.errors.clone());
    }
    let mut tally = Tally::default();
    if !errors.iter().any(|serials| claimed.overlaps(serials)) {
        return Ok(tally);
    }
    // `--append` has also kept the errors of vanished inputs, which must not be counted. The index
    // has only totals for each cause, so the rows must be read.
    for row in editor.read_rows(name)? {
        if let Err(cause) = row.outcome.row()
            && claimed.contains(&identity_of(&row).serial())
        {
            tally.add(cause, &row.file);
        }
    }
    Ok(tally)
}

/// Takes as many of `rows` as fit into one part.
fn take_part(rows: &mut VecDeque<Row>) -> Vec<Row> {
    let mut taken = Vec::new();
    let mut bytes = 0;
    while !is_full(taken.len() as u64, bytes)
        && let Some(row) = rows.pop_front()
    {
        bytes += row.bytes() as u64;
        taken.push(row);
    }
    taken
}
