//! A damaged or unreadable part stops a run, and a missing part is named once.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_types::Time;
use dlc_types::parts::{DestinationFile, PartName, RunId, RunSummary, WriterActivity};
use serde_json::Value;

use super::dataset::images;
use super::lone_writer::{Coordinator, Run};
use super::storage::MemoryStorage;

type Damage = fn(&mut Vec<u8>);

const FLIPPED_FOOTER: Damage = |content| *content.iter_mut().nth_back(20).expect("a footer") ^= 1;
const FLIPPED_INDEX: Damage = |content| content[100] ^= 1;
const TRUNCATED: Damage = |content| content.truncate(content.len() - 20);
const EXTENDED: Damage = |content| content.extend(content.clone());
const ONLY_MAGIC: Damage = |content| *content = b"PAR1".to_vec();
const ZEROED: Damage = |content| content.fill(0);

fn start(id: u64, names: &str) -> Run {
    Run::new(Coordinator::of_files(RunId(id), images(names)))
}

/// Returns a table with two parts of three rows, and the name of its newer part.
fn table() -> (MemoryStorage, PartName) {
    let storage = MemoryStorage::new(2);
    start(1, "abcdef").finish(&storage);
    let name = storage.part_names()[1];
    (storage, name)
}

fn summary_of(end: WriterActivity) -> RunSummary {
    let WriterActivity::Closed(Some(table)) = end else { panic!("{end:?}") };
    *table.run.expect("the run has completed")
}

/// Returns all files but the table leases.
fn data_files(storage: &MemoryStorage) -> BTreeMap<DestinationFile, Vec<u8>> {
    let mut files = storage.files.read().clone();
    files.retain(|file, _| !matches!(file, DestinationFile::TableLease(_)));
    files
}

/// Checks that a run with a new image is refused for the part `name`, and changes nothing.
fn assert_refused(storage: &MemoryStorage, name: PartName) {
    let before = data_files(storage);
    let end = start(2, "abcdefg").finish(storage);
    let WriterActivity::Refused(reason) = end else { panic!("{end:?}") };
    assert!(reason.contains(&name.to_string()) && reason.contains("restore"), "{reason}");
    assert!(data_files(storage) == before, "the table has changed");
}

#[test]
fn a_damaged_part_stops_the_run_until_it_is_deleted() {
    for damage in [FLIPPED_FOOTER, FLIPPED_INDEX, TRUNCATED, EXTENDED, ONLY_MAGIC, ZEROED] {
        let (storage, name) = table();
        damage(storage.files.write().get_mut(&DestinationFile::Part(name)).expect("a part"));
        assert_refused(&storage, name);

        storage.files.write().remove(&DestinationFile::Part(name));
        let run = summary_of(start(3, "abcdef").finish(&storage));
        assert_eq!((run.computed, run.missing_parts.names), (3, vec![name.to_string()]));
        assert_eq!(summary_of(start(4, "abcdef").finish(&storage)).missing_parts.count, 0);
    }
}

#[test]
fn parts_that_are_restored_after_a_run_give_each_file_one_row() {
    for (is_appending, missing_count) in [(false, 1), (false, 2), (true, 1), (true, 2)] {
        let storage = MemoryStorage::new(2);
        let mut first = Coordinator::of_files(RunId(1), images("abcdef"));
        first.orders.parts.is_appending = is_appending;
        Run::new(first).finish(&storage);
        let mut backup = BTreeMap::new();
        for name in storage.part_names().into_iter().take(missing_count) {
            backup.extend(storage.files.write().remove_entry(&DestinationFile::Part(name)));
        }
        // Only the backup has the result of `f`.
        assert_eq!(summary_of(start(2, "abcde").finish(&storage)).is_appending, is_appending);

        storage.files.write().extend(backup);
        let run = summary_of(start(3, "abcde").finish(&storage));
        assert_eq!((run.computed, run.vanished, storage.rows().len()), (0, 1, 6));
    }
}

#[test]
fn a_part_with_a_bad_sector_stops_the_run() {
    let (storage, name) = table();
    storage.set_faulty_part(Some(name));
    assert_refused(&storage, name);
}

#[test]
fn an_outage_is_no_damage() {
    let (storage, name) = table();
    storage.set_faulty_part(Some(name));
    let mut run = start(2, "abcdefg");
    while !matches!(run.activity, WriterActivity::Stalled { .. }) {
        run.step_unchecked(&storage);
    }
    storage.throttle(100, 0);
    while run.now < Time(0) + Duration::from_secs(600) {
        run.step_unchecked(&storage);
    }
    storage.throttle(0, 0);
    storage.set_faulty_part(None);
    assert_eq!(summary_of(run.finish(&storage)).computed, 1);
}

/// The run that finds the part missing is killed at each step in turn.
#[test]
fn a_missing_part_is_named_although_the_run_is_killed() {
    let (earlier, name) = table();
    earlier.files.write().remove(&DestinationFile::Part(name));
    for steps in 0.. {
        let storage = earlier.copy();
        let mut killed = start(2, "defg");
        for _ in 0..steps {
            killed.step_unchecked(&storage);
        }
        let manifest = storage.files.read()[&DestinationFile::Manifest].clone();
        let manifest: Value = serde_json::from_slice(&manifest).expect("a manifest is JSON");
        // The run has completed its table, and reports the part itself.
        if manifest["computed"] == 1 {
            break;
        }
        let run = summary_of(start(3, "defg").finish(&storage));
        assert_eq!(run.missing_parts.names, [name.to_string()], "step {steps}");
    }
}

#[test]
fn a_staged_part_with_a_damaged_footer_is_not_adopted() {
    let storage = MemoryStorage::default();
    let mut run = start(1, "abc");
    loop {
        run.coordinator.update_orders(&storage, run.staging_epoch);
        let mut files = storage.files.write();
        let mut staged = files.iter_mut();
        if let Some((_, content)) =
            staged.find(|(file, _)| matches!(file, DestinationFile::StagedPart { .. }))
        {
            FLIPPED_FOOTER(content);
            break;
        }
        drop(files);
        run.step_writer(&storage);
    }
    run.finish(&storage);
    // The part with the number 0 was the damaged part.
    assert_eq!(Vec::from_iter(storage.part_names().iter().map(|name| name.sequence)), [1]);
    assert_eq!(storage.rows().len(), 3);
}
