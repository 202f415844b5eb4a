//! Checks that repeated runs of a job lose no result (guarantee P20). A *night* is one such run.
//!
//! After every change to the destination, each result must still exist, unless its input was read
//! and is bad, or its input has vanished and the night prunes. With `--append`, no result changes
//! at all. Whenever the manifest is complete, each input has the row that a first run would write,
//! or else an earlier result. A night computes only what it must. A name never gets other content,
//! so a reader gets the whole file that it has listed.

use std::collections::{BTreeMap, BTreeSet};

use dlc_messages::client::JobStatus;
use dlc_scheduler::state::Job;
use dlc_types::FileName;
use dlc_types::outcome::Outcome;
use dlc_types::parts::{DestinationFile, Identity};
use dlc_types::row::Row;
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
    /// The numbers of the runs (nights) that have changed any file since the latest run completed.
    recent_writers: BTreeSet<u8>,
    /// The [lasting rows](MemoryStorage::lasting_rows) before the latest change.
    rows: Vec<Row>,
    /// The numbers of the nights that may not prune, because not their client's node has listed.
    listed_elsewhere: BTreeSet<u8>,
    /// Whether some run has pruned results.
    pub has_pruned: bool,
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
        check_losses(writer, &before, &self.rows)?;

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
        let is_lease = |file: &DestinationFile| matches!(file, DestinationFile::TableLease(_));
        let (_, lease) = files.iter().rfind(|(file, _)| is_lease(file)).unzip();
        let lease = String::from_utf8_lossy(lease.map_or(&[], |lease| lease));
        if writer == night && lease.contains("has listed the dataset") {
            self.listed_elsewhere.insert(night.number);
        }
        let is_pruning = may_prune(night) && !self.listed_elsewhere.contains(&night.number);
        check_surplus(night, is_pruning, &rows)?;
        // Many nights are refused, because the previous night still runs. They change nothing.
        let is_only_writer = self.recent_writers.iter().all(|number| *number == night.number);
        match self.completed.last() {
            Some((last, _)) if *last == night => return Ok(()),
            Some((last, before)) if night.number == last.number + 1 || is_only_writer => {
                self.coverage = Some(check_counts(night, is_pruning, before, &rows, &manifest)?);
            }
            _ if night.number == 0 || is_only_writer => {}
            // An unfinished night may have changed the table.
            _ => {
                self.coverage =
                    Some(Coverage::Skipped("skipped after a night that did not complete"));
            }
        }
        self.has_pruned |= manifest["removed"] != 0;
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

/// Returns whether `night` has `--prune`, and lists its whole dataset.
fn may_prune(night: Night) -> bool {
    night.is_pruning() && night.unread_paths().is_empty()
}

fn check_losses(night: Night, before: &[Row], rows: &[Row]) -> Result<(), String> {
    for old in before.iter().filter(is_result) {
        let name = &old.file;
        let is_same = |row: &Row| row.outcome == old.outcome && row.truth == old.truth;
        if night.is_appending() && !named(rows, name).any(is_same) {
            return Err(format!("a result of {name} was replaced in {night:?}"));
        }
        let is_pruned = may_prune(night) && !occurrences(night).contains_key(name);
        if !is_pruned && !named(rows, name).any(was_read) {
            return Err(format!("{name} has lost its result in {night:?}"));
        }
    }
    Ok(())
}

fn check_inputs(night: Night, rows: &[Row]) -> Result<(), String> {
    for (name, (input, wanted)) in occurrences(night) {
        let is_right = |row: &&Row| match row.outcome.row() {
            Ok(_) if night.is_appending() || !input.is_readable() => true,
            _ if row.truth != input.truth && !night.is_appending() => false,
            Ok(_) => row.outcome == input.prediction(),
            Err(BAD_IMAGE) => matches!(input.health, Health::Bad | Health::Undecodable),
            Err(OUTAGE) => !input.is_readable(),
            Err(_) => row.outcome == poison::crash_row(),
        };
        let right = named(rows, &name).filter(is_right).count();
        if right < wanted && !night.is_in_changed_shard(&name, rows) {
            return Err(format!("{name} has {right} right rows instead of {wanted}: {input:?}"));
        }
    }
    Ok(())
}

fn check_surplus(night: Night, is_pruning: bool, rows: &[Row]) -> Result<(), String> {
    let nights = Vec::from_iter(
        (0..=night.number).rev().map(|number| occurrences(Night { number, ..night })),
    );
    // A member that cannot be read stops the pruning, unless its shard is unchanged.
    let has_unreadable_member =
        night.shape() == Shape::Shards && !night.inputs().iter().all(Input::is_readable);
    let must_prune = is_pruning && !has_unreadable_member;
    let unread_paths = night.unread_paths();
    let most = |name: &String, nights: &[BTreeMap<String, (Input, usize)>]| {
        let most = nights.iter().filter_map(|inputs| Some(inputs.get(name)?.1)).max();
        most.unwrap_or(unread_paths.contains(name).into())
    };
    for name in rows.iter().map(|row| &row.file) {
        let count = named(rows, name).count();
        if count > most(name, if must_prune { &nights[..1] } else { &nights }) {
            return Err(format!("{name} has {count} rows in {night:?}"));
        }
        let errors = count - named(rows, name).filter(is_result).count();
        if errors > most(name, &nights[..1]) && !night.is_appending() {
            return Err(format!("{name} has {errors} error rows in {night:?}"));
        }
    }
    Ok(())
}

/// Returns whether the earlier result `row` is up to date for `input`.
fn is_current(night: Night, input: &Input, row: &Row) -> bool {
    let was_examined = row.identity.is_some_and(|old| old.content != Identity::UNKNOWN);
    if night.is_appending() && night.shape() == Shape::List && !was_examined {
        return input.is_examined;
    }
    let is_touched = row.identity.is_some_and(|old| {
        let has_other_time = old.change_time != old.changed_at(input.change_time).change_time;
        old.digest.is_some() && !night.is_appending() && (has_other_time || !was_examined)
    });
    let is_comparable = if is_touched { input.is_readable() } else { was_examined };
    let is_comparable = night.shape() == Shape::Shards || is_comparable && input.is_examined;
    is_comparable && row.outcome == input.prediction()
}

/// Checks the counts in the `manifest` of `night` against `before`, the rows that the previous run
/// left.
fn check_counts(
    night: Night,
    mut is_pruning: bool,
    before: &[Row],
    rows: &[Row],
    manifest: &Value,
) -> Result<Coverage, String> {
    let mut computed = rows.iter().filter(|row| night.unread_paths().contains(&row.file)).count();
    let mut unchanged = 0;
    let mut stale = 0;
    let mut results = Vec::from_iter(before.iter().filter(is_result));
    for input in night.inputs() {
        if night.is_in_changed_shard(&input.name, before) {
            continue;
        }
        let is_poison = named(rows, &input.name).any(|row| row.outcome == poison::crash_row());
        // An entry that a list repeats may have earlier rows of different revisions. The run may
        // reuse any of those rows, so the counts cannot be predicted.
        let namesakes = named(before, &input.name).filter(is_result);
        let states = BTreeSet::from_iter(namesakes.map(|row| is_current(night, &input, row)));
        if states.len() > 1 || is_poison && !input.is_readable() {
            return Ok(Coverage::Skipped("skipped for an ambiguous input"));
        }
        let earlier = results.iter().position(|row| row.file == input.name);
        match earlier.map(|at| results.remove(at)) {
            Some(row) if is_current(night, &input, row) => {
                unchanged += 1;
                continue;
            }
            Some(_) if night.is_appending() || !input.is_readable() => stale += 1,
            None if is_known_undecodable(night, before, &input.name) => unchanged += 1,
            _ => computed += 1,
        }
        is_pruning &= night.shape() != Shape::Shards || input.is_readable();
    }
    let mut vanished = 0;
    for row in results {
        if night.is_below_unread_path(&row.file) || night.is_in_changed_shard(&row.file, before) {
            stale += 1;
        } else {
            vanished += 1;
        }
    }
    let removed = if is_pruning { std::mem::take(&mut vanished) } else { 0 };
    let counts = [
        ("computed", computed),
        ("unchanged", unchanged),
        ("stale", stale),
        ("vanished", vanished),
        ("removed", removed),
    ];
    if counts.iter().any(|(name, count)| manifest[name] != *count) {
        return Err(format!("{night:?} should have {counts:?}, but the manifest is {manifest}"));
    }
    Ok(Coverage::Full)
}

/// Returns whether the previous run's rows, `before`, show that the input `name` in `night` is
/// undecodable.
fn is_known_undecodable(night: Night, before: &[Row], name: &str) -> bool {
    let version = |identity: Identity| {
        // With `--append`, another true label does not make a file count as changed.
        let ignores_label = night.is_appending() && night.shape() == Shape::Files;
        let change_time = if night.is_appending() { 0 } else { identity.change_time };
        (if ignores_label { identity.content } else { identity.revision }, change_time)
    };
    let listed = night.list_all().into_iter().find(|file| file.key == name);
    let listed = listed.and_then(|file| file.identity).map(version);
    named(before, name).any(|row| {
        matches!(row.outcome, Outcome::Undecodable(_)) && row.identity.map(version) == listed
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
            JobStatus::Failed if !self.shares.was_unusable => {
                Err(format!("job {id} has failed: {job:?}"))
            }
            _ => Ok(()),
        }
    }
}
