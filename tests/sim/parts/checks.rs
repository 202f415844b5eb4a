//! Whenever the manifest is complete, the parts have exactly one right row for each input of its
//! night, and still have those of earlier nights (P20). A night computes nothing that it need not.

use std::collections::BTreeMap;

use dlc_protocol::client::JobStatus;
use dlc_protocol::parts::DestinationFile;
use dlc_protocol::results::{Row, segments_prefix};
use dlc_scheduler::jobs::Job;
use serde_json::Value;

use super::dataset::{Input, Night, Shape};
use super::storage::MemoryStorage;
use crate::event_loop::Sim;
use crate::network::HostId;

/// What the checks remember.
#[derive(Default)]
pub struct History {
    /// The nights that have had a complete manifest, each with its rows.
    completed: Vec<(Night, Vec<Row>)>,
}

fn count(rows: &[Row], name: &str) -> usize {
    rows.iter().filter(|row| row.file == name).count()
}

impl History {
    pub fn completed_count(&self) -> usize {
        self.completed.len()
    }

    pub fn has_completed(&self, night: Night) -> bool {
        self.completed.iter().any(|(completed, _)| *completed == night)
    }

    /// Checks the destination after a change.
    pub fn check(&mut self, storage: &MemoryStorage) -> Result<(), String> {
        let files = storage.files.borrow();
        let Some(manifest) = files.get(&DestinationFile::Manifest) else { return Ok(()) };
        let manifest: Value = serde_json::from_slice(manifest).expect("a manifest is JSON");
        if manifest["complete"] != true {
            return Ok(());
        }
        let night = manifest["dataset"].as_str().and_then(Night::of_dataset).expect("a night");
        let rows = storage.rows();
        if manifest["rows"] != rows.len() {
            return Err(format!(
                "the parts have {} rows, but the manifest is {manifest}",
                rows.len()
            ));
        }
        check_inputs(night, &rows)?;
        match self.completed.last() {
            Some((last, _)) if *last == night => return Ok(()),
            Some((last, before)) => {
                check_vanished(*last, night, before, &rows)?;
                if night.number == last.number + 1 {
                    check_computed(night, before, &manifest)?;
                }
            }
            None => {}
        }
        self.completed.push((night, rows));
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

/// Returns the most occurrences that each name has had in one night so far.
fn occurrences_max(night: Night) -> BTreeMap<String, usize> {
    let mut most: BTreeMap<String, usize> = BTreeMap::new();
    for number in 0..=night.number {
        for (name, (_, count)) in occurrences(Night { number, ..night }) {
            most.entry(name).and_modify(|most| *most = count.max(*most)).or_insert(count);
        }
    }
    most
}

fn check_inputs(night: Night, rows: &[Row]) -> Result<(), String> {
    for (name, (input, wanted)) in occurrences(night) {
        let is_right = |row: &&Row| match row.outcome.row() {
            Ok(_) => row.outcome == input.prediction(),
            // The simulator's poison is an error too.
            Err(reason) => input.fails || !reason.contains("damaged"),
        };
        let right = rows.iter().filter(|row| row.file == name).filter(is_right).count();
        if right < wanted {
            return Err(format!("{name} has {right} right rows instead of {wanted}: {input:?}"));
        }
    }
    let most = occurrences_max(night);
    if let Some(row) = rows.iter().find(|row| count(rows, &row.file) > most[&row.file]) {
        return Err(format!("{} has {} rows", row.file, count(rows, &row.file)));
    }
    let inputs = night.inputs();
    let is_in_read_shard = |row: &&Row| {
        let unit = Night::shard_of(&row.file);
        night.shape() == Shape::Shards && inputs.iter().any(|input| input.unit == unit)
    };
    match rows
        .iter()
        .filter(is_in_read_shard)
        .find(|row| inputs.iter().all(|input| input.name != row.file))
    {
        Some(row) => Err(format!("{} is no longer in its shard, but has a row", row.file)),
        None => Ok(()),
    }
}

/// Only a changed shard may lose rows: those that it no longer has, or, if it has vanished since, those
/// that a cancelled job did not compute again (seed 14845).
fn check_vanished(last: Night, night: Night, before: &[Row], rows: &[Row]) -> Result<(), String> {
    let is_lost = |row: &&Row| count(rows, &row.file) < count(before, &row.file);
    let must_stay = |row: &&Row| {
        !night.may_leave_shard(&row.file) && !night.has_shard_changed_and_vanished(last, &row.file)
    };
    match before.iter().filter(must_stay).find(is_lost) {
        Some(row) => Err(format!("a row of {} is lost", row.file)),
        None => Ok(()),
    }
}

fn check_computed(night: Night, before: &[Row], manifest: &Value) -> Result<(), String> {
    let missing = |(input, wanted): &(Input, usize)| {
        wanted.saturating_sub(before.iter().filter(|row| row.outcome == input.prediction()).count())
    };
    let needed: usize = occurrences(night).values().map(missing).sum();
    let computed = manifest["computed"].as_u64().unwrap_or_default() as usize;
    let unchanged = night.inputs().len() - computed;
    if computed != needed || manifest["unchanged"] != unchanged {
        return Err(format!("{needed} inputs had no row, but the manifest is {manifest}"));
    }
    Ok(())
}

impl Sim {
    /// Checks an ended job with parts, as the `leader` has it.
    pub fn find_parts_error(&self, leader: HostId, job: &Job) -> Result<(), String> {
        let id = job.id;
        let catalog = &self.hosts[leader].process().expect("the leader runs").node.state().catalog;
        if let Some(name) = catalog.names_with_prefix(&segments_prefix(id), None).next() {
            return Err(format!("{name} stays in SDFS, although job {id} writes parts"));
        }
        let night = Night::of_dataset(&job.spec.dataset).expect("a night");
        match job.status(true) {
            JobStatus::Completed if !self.parts.history.has_completed(night) => {
                Err(format!("job {id} has completed without a manifest"))
            }
            JobStatus::Failed if !self.shares.was_unusable => {
                Err(format!("job {id} has failed: {job:?}"))
            }
            _ => Ok(()),
        }
    }
}
