//! Checks that repeated runs of a job leave the table that a first run would write (guarantee P20).
//! A *night* is one such run. After every change to the destination, each result must still exist,
//! unless its input was read and is bad, or its input has vanished and a copy of the result was
//! saved. Whenever the manifest is complete, each input has the row that a first run would write,
//! or else an earlier result. A night computes only what it must. A table shrinks by more than a
//! tenth only with permission, and `--append` loses no result. A name never gets other content, so
//! a reader gets the whole file that it has listed.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::client::JobStatus;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::{DestinationFile, Identity};
use dlc_protocol::results::Row;
use dlc_protocol::types::FileName;
use dlc_scheduler::state::Job;
use serde_json::Value;

use super::dataset::{BAD_IMAGE, Health, Input, Night, OUTAGE, Shape};
use super::storage::MemoryStorage;
use crate::event_loop::Sim;
use crate::network::HostId;
use crate::poison;
use crate::skipped_checks::Coverage;

/// The earlier states of the table, with which the checks compare each change.
#[derive(Clone, Default)]
pub struct History {
    /// The runs (nights) that have written a complete manifest, each with the table's rows then.
    completed: Vec<(Night, Vec<Row>)>,
    /// The completed runs (nights) after which every result in the table was stale.
    outages: Vec<Night>,
    /// The numbers of the runs (nights) that have changed any file since the latest run completed.
    recent_writers: BTreeSet<u8>,
    /// The [lasting rows](MemoryStorage::lasting_rows) before the latest change.
    rows: Vec<Row>,
    /// The number of results against which the next run's shrinking of the table is measured.
    baseline: usize,
    /// Whether some run has kept the results of vanished inputs, because the table would otherwise
    /// have shrunk too much.
    pub has_protected: bool,
    /// How the counts of the latest repeated run were checked. The simulator takes this value.
    pub coverage: Option<Coverage>,
}

fn named<'a>(rows: &'a [Row], name: &'a str) -> impl Iterator<Item = &'a Row> {
    rows.iter().filter(move |row| row.file == name)
}

fn is_result(row: &&Row) -> bool {
    !row.outcome.is_error()
}

fn was_read(row: &Row) -> bool {
    is_result(&row) || row.outcome.row() == Err(BAD_IMAGE) || row.outcome == poison::crash_row()
}

impl History {
    pub fn completed_count(&self) -> usize {
        self.completed.len()
    }

    pub fn has_completed(&self, night: Night) -> bool {
        self.completed.iter().any(|(completed, _)| *completed == night)
    }

    /// Checks the destination after a `change`. `writer` is the run (night) that made the change.
    pub fn check(
        &mut self,
        storage: &MemoryStorage,
        writer: Night,
        change: &str,
    ) -> Result<(), String> {
        if !self.has_completed(writer) {
            self.recent_writers.insert(writer.number);
        }
        if !change.contains(".parquet") && !change.contains("_manifest") {
            return Ok(());
        }
        if let Some(part) = storage.changed_part() {
            return Err(format!("{part} has got other content"));
        }
        let before = std::mem::replace(&mut self.rows, storage.lasting_rows());
        check_losses(writer, &before, &self.rows, storage)?;

        let rows = storage.rows();
        let files = storage.files.read();
        let Some(manifest) = files.get(&DestinationFile::Manifest) else { return Ok(()) };
        let manifest: Value = serde_json::from_slice(manifest).expect("a manifest is JSON");
        if manifest["complete"] != true {
            return Ok(());
        }
        let night = manifest["dataset"].as_str().and_then(Night::of_dataset).expect("a night");
        if manifest["rows"] != rows.len() {
            return Err(format!(
                "the parts have {} rows, but the manifest is {manifest}",
                rows.len()
            ));
        }
        check_inputs(night, &rows)?;
        // Many nights are refused, because the previous night still runs. They change nothing.
        let is_only_writer = self.recent_writers.iter().all(|number| *number == night.number);
        let is_protected = match self.completed.last() {
            Some((last, _)) if *last == night => return check_surplus(night, &rows, true),
            Some((last, before)) if night.number == last.number + 1 || is_only_writer => {
                let is_protected = must_protect(night, self.baseline, &rows);
                if is_protected && manifest["removed"] != 0 {
                    return Err(format!("{night:?} has made the table shrink: {manifest}"));
                }
                self.coverage = Some(check_counts(night, before, &rows, &manifest, is_protected)?);
                self.has_protected |= is_protected;
                is_protected
            }
            _ if night.number == 0 || is_only_writer => false,
            // An unfinished night may have changed the table, and with it the baseline.
            _ => {
                self.coverage =
                    Some(Coverage::Skipped("skipped after a night that did not complete"));
                must_protect(night, usize::MAX, &rows)
            }
        };
        check_surplus(night, &rows, is_protected)?;
        self.baseline = check_baseline(&rows, &manifest, is_protected)?;
        if manifest["stale"] == rows.iter().filter(is_result).count() {
            self.outages.push(night);
        }
        self.completed.push((night, rows));
        self.recent_writers.clear();
        Ok(())
    }
}

/// Groups the inputs of `night` by name, with the number of their occurrences.
fn occurrences(night: Night) -> BTreeMap<String, (Input, usize)> {
    let mut groups: BTreeMap<String, (Input, usize)> = BTreeMap::new();
    for input in night.inputs() {
        groups.entry(input.name.clone()).or_insert((input, 0)).1 += 1;
    }
    groups
}

/// Returns whether `night` must keep the results of its vanished inputs, because removing them
/// would leave too few of the `baseline` results. The answer is the same whether or not `rows`
/// still has those inputs.
fn must_protect(night: Night, baseline: usize, rows: &[Row]) -> bool {
    let inputs = occurrences(night);
    let mut left = 0;
    for name in BTreeSet::from_iter(rows.iter().map(|row| &row.file)) {
        let results = named(rows, name).filter(is_result).count();
        let errors = named(rows, name).count() - results;
        let wanted = inputs.get(name).map_or(0, |(_, count)| count.saturating_sub(errors));
        left += if night.is_below_unread_path(name) { results } else { results.min(wanted) };
    }
    let is_too_few = left + 10 < baseline && (left as f64) < 0.9 * baseline as f64;
    is_too_few && !night.may_shrink() && !night.is_appending()
}

/// Checks and returns `baseline_results` of the `manifest`. It must equal the number of results,
/// unless the table was protected from shrinking and so keeps an earlier baseline.
fn check_baseline(rows: &[Row], manifest: &Value, is_protected: bool) -> Result<usize, String> {
    let results = rows.iter().filter(is_result).count();
    let baseline = manifest["baseline_results"].as_u64().unwrap_or_default() as usize;
    if baseline != results && !is_protected {
        return Err(format!("the parts have {results} results, but the manifest is {manifest}"));
    }
    Ok(baseline)
}

fn check_losses(
    night: Night,
    before: &[Row],
    rows: &[Row],
    storage: &MemoryStorage,
) -> Result<(), String> {
    for old in before.iter().filter(is_result) {
        let name = &old.file;
        let is_same = |row: &Row| row.file == *name && row.outcome == old.outcome;
        if night.is_appending()
            && !rows.iter().any(is_same)
            && !storage.removed_rows().iter().any(is_same)
        {
            return Err(format!("a result of {name} was replaced without a copy in {night:?}"));
        }
        if named(rows, name).any(was_read) {
            continue;
        }
        if occurrences(night).contains_key(name)
            || night.is_below_unread_path(name)
            || night.is_appending()
        {
            return Err(format!("{name} has lost its result in {night:?}"));
        }
        if !named(&storage.removed_rows(), name).any(was_read) {
            return Err(format!("the result of {name} was removed without a copy"));
        }
    }
    Ok(())
}

fn check_inputs(night: Night, rows: &[Row]) -> Result<(), String> {
    for (name, (input, wanted)) in occurrences(night) {
        let is_right = |row: &&Row| match row.outcome.row() {
            _ if row.truth != input.truth => false,
            Ok(_) => row.outcome == input.prediction() || !input.is_readable(),
            Err(BAD_IMAGE) => matches!(input.health, Health::Bad | Health::Undecodable),
            Err(OUTAGE) => !input.is_readable(),
            Err(_) => row.outcome == poison::crash_row(),
        };
        let right = named(rows, &name).filter(is_right).count();
        if right < wanted {
            return Err(format!("{name} has {right} right rows instead of {wanted}: {input:?}"));
        }
    }
    Ok(())
}

fn check_surplus(night: Night, rows: &[Row], is_protected: bool) -> Result<(), String> {
    let nights = Vec::from_iter(
        (0..=night.number).rev().map(|number| occurrences(Night { number, ..night })),
    );
    let unread_paths = night.unread_paths();
    for name in rows.iter().map(|row| &row.file) {
        let may_be_earlier =
            is_protected || night.is_appending() || night.is_below_unread_path(name);
        let nights = if may_be_earlier { &nights[..] } else { &nights[..1] };
        let most = nights.iter().filter_map(|inputs| Some(inputs.get(name)?.1)).max();
        let count = named(rows, name).count();
        if count > most.unwrap_or(unread_paths.contains(name).into()) {
            return Err(format!("{name} has {count} rows in {night:?}"));
        }
    }
    Ok(())
}

/// Checks the counts in the `manifest` of `night` against `before`, the rows that the previous run
/// left.
fn check_counts(
    night: Night,
    before: &[Row],
    rows: &[Row],
    manifest: &Value,
    is_protected: bool,
) -> Result<Coverage, String> {
    let mut computed = rows.iter().filter(|row| night.unread_paths().contains(&row.file)).count();
    let mut unchanged = 0;
    let mut stale = 0;
    let mut removed = 0;
    let mut results = Vec::from_iter(before.iter().filter(is_result));
    for input in night.inputs() {
        let earlier = results.iter().position(|row| row.file == input.name);
        let is_current = |row: &Row| {
            let was_examined = row.identity.is_some_and(|old| old.content != Identity::UNKNOWN);
            let is_comparable = night.shape() != Shape::List || was_examined && input.is_examined;
            is_comparable && row.outcome == input.prediction()
        };
        let is_poison = named(rows, &input.name).any(|row| row.outcome == poison::crash_row());
        // An entry that a list repeats may have earlier rows of different revisions. The run may
        // reuse any of those rows, so the counts cannot be predicted.
        let mut namesakes = named(before, &input.name).filter(is_result).map(is_current);
        let first = namesakes.next();
        let is_ambiguous = namesakes.any(|other| Some(other) != first)
            || night.is_appending() && first.is_some() && earlier.is_none();
        match earlier.map(|at| results.remove(at)) {
            _ if is_ambiguous || is_poison && !input.is_readable() => {
                return Ok(Coverage::Skipped("skipped for an ambiguous input"));
            }
            Some(row) if is_current(row) => unchanged += 1,
            Some(row) if !input.is_readable() => {
                stale += 1;
                // The row is written again with its new label. If the version of its image is not
                // known, nothing shows that the result is the same, so `--append` saves a copy.
                let is_unknown = row.identity.is_some_and(|old| old.content == Identity::UNKNOWN);
                removed +=
                    usize::from(night.is_appending() && is_unknown && row.truth != input.truth);
            }
            Some(_) => {
                computed += 1;
                removed += usize::from(night.is_appending());
            }
            None if is_known_undecodable(night, before, &input.name) => unchanged += 1,
            None => computed += 1,
        }
    }
    for row in results {
        if is_protected || night.is_below_unread_path(&row.file) {
            stale += 1;
        } else if !night.is_appending() {
            removed += 1;
        }
    }
    let counts =
        [("computed", computed), ("unchanged", unchanged), ("stale", stale), ("removed", removed)];
    if counts.iter().any(|(name, count)| manifest[name] != *count) {
        return Err(format!("{night:?} should have {counts:?}, but the manifest is {manifest}"));
    }
    Ok(Coverage::Full)
}

/// Returns whether the previous run's rows, `before`, show that the revision of the input `name` in
/// `night` is undecodable.
fn is_known_undecodable(night: Night, before: &[Row], name: &str) -> bool {
    let listed = night.list_all().into_iter().find(|file| file.key == name);
    let revision = listed.and_then(|file| file.identity).map(|identity| identity.revision);
    named(before, name).any(|row| {
        matches!(row.outcome, Outcome::Undecodable(_))
            && row.identity.map(|identity| identity.revision) == revision
    })
}

/// Checks that no input has two rows in the parts of the run with this `first_epoch` (guarantee
/// P7).
pub fn check_written_once(storage: &MemoryStorage, first_epoch: u32) -> Result<(), String> {
    let mut inputs = BTreeSet::new();
    for row in storage.rows_of_epoch(first_epoch) {
        if !inputs.insert(row.index) {
            return Err(format!("two parts of one run have the row of {}", row.file));
        }
    }
    Ok(())
}

impl Sim {
    /// Checks an ended job that writes a table (`--out DIR/`), according to the state of `leader`.
    pub fn find_parts_error(&self, leader: HostId, job: &Job) -> Result<(), String> {
        let id = job.id;
        let catalog = &self.hosts[leader].process().expect("the leader runs").node.state().catalog;
        let prefix = FileName::new(&format!("{id}.csv/pending-")).expect("a name");
        if let Some(name) = catalog.names_with_prefix(&prefix, None).next() {
            return Err(format!("{name} stays in SDFS, although job {id} writes parts"));
        }
        let night = Night::of_dataset(&job.spec.dataset).expect("a night");
        match job.status(true) {
            JobStatus::Completed if !self.parts.history.has_completed(night) => {
                Err(format!("job {id} has completed without a manifest"))
            }
            // The tests in `mounts` check which of their jobs fail, and why.
            JobStatus::Failed if !self.parts.own_disks.is_empty() && job.row_count == 0 => Ok(()),
            JobStatus::Failed
                if !self.shares.was_unusable && !self.parts.history.outages.contains(&night) =>
            {
                Err(format!("job {id} has failed: {job:?}"))
            }
            _ => Ok(()),
        }
    }
}
