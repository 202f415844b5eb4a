//! A damaged part is replaced if all its rows can be computed again. Otherwise nothing changes.

use std::collections::BTreeMap;

use dlc_protocol::parts::{DestinationFile, PartName, RunId, WriterActivity};
use dlc_protocol::source::listing::ListedFile;

use super::dataset::{Health, image, images, members};
use super::lone_writer::{Coordinator, Run};
use super::storage::MemoryStorage;

type Damage = fn(&mut Vec<u8>);

const FLIPPED_FOOTER: Damage = |content| *content.iter_mut().nth_back(20).expect("a footer") ^= 1;
const TRUNCATED: Damage = |content| content.truncate(content.len() - 20);
const ONLY_MAGIC: Damage = |content| *content = b"PAR1".to_vec();
const ZEROED: Damage = |content| content.fill(0);

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Mirror,
    Append,
}

/// A table of two parts, of which the newer part is damaged. That part has the first three rows.
struct Case {
    storage: MemoryStorage,
    damaged: PartName,
    mode: Mode,
}

impl Case {
    fn new(files: Vec<ListedFile>, damage: Damage, mode: Mode) -> Case {
        let storage = MemoryStorage::new(2);
        Run::new(job(1, files, mode)).finish(&storage);
        let damaged = storage.part_names()[1];
        damage(storage.files.write().get_mut(&DestinationFile::Part(damaged)).expect("a part"));
        Case { storage, damaged, mode }
    }

    /// Calls `check` with the end of a run over `files`, and with its storage. The run is repeated
    /// with a takeover at each step.
    fn run_with_takeovers(
        &self,
        files: &[ListedFile],
        check: impl Fn(WriterActivity, &MemoryStorage),
    ) {
        for steps in 0.. {
            let storage = self.storage.copy();
            let mut first = Run::new(job(2, files.to_vec(), self.mode));
            for _ in 0..steps {
                first.coordinator.update_orders(&storage, first.staging_epoch);
                first.step_writer(&storage);
            }
            if first.has_ended() {
                return check(first.activity, &storage);
            }
            first.coordinator.orders.generation += 1;
            check(Run::new(first.coordinator).finish(&storage), &storage);
        }
    }

    fn assert_replaced(&self, files: &[ListedFile]) {
        self.run_with_takeovers(files, |end, storage| {
            let WriterActivity::Closed(Some(table)) = end else { panic!("{end:?}") };
            assert_eq!(table.run.expect("the run has completed").damaged_parts, 1);
            let mut names = Vec::from_iter(storage.rows().into_iter().map(|row| row.file));
            names.sort();
            assert!(names.iter().eq(files.iter().map(|file| &file.key)), "{names:?}");
            assert!(storage.files.read().contains_key(&DestinationFile::Damaged(self.damaged)));
        });
    }

    fn assert_refused(&self, files: &[ListedFile]) {
        let before = data_files(&self.storage);
        self.run_with_takeovers(files, |end, storage| {
            let WriterActivity::Refused(reason) = end else { panic!("{end:?}") };
            assert!(reason.contains(&self.damaged.to_string()), "{reason}");
            assert!(data_files(storage) == before, "the table has changed");
        });
        // Without a takeover, the manifest is restored too.
        let manifest =
            |storage: &MemoryStorage| storage.files.read()[&DestinationFile::Manifest].clone();
        let storage = self.storage.copy();
        Run::new(job(2, files.to_vec(), self.mode)).finish(&storage);
        assert_eq!(manifest(&storage), manifest(&self.storage));
    }
}

fn job(id: u64, files: Vec<ListedFile>, mode: Mode) -> Coordinator {
    let mut coordinator = Coordinator::of_files(RunId(id), files);
    coordinator.orders.parts.is_appending = mode == Mode::Append;
    coordinator
}

/// Returns all files but the table leases and the manifest.
fn data_files(storage: &MemoryStorage) -> BTreeMap<DestinationFile, Vec<u8>> {
    let mut files = storage.files.read().clone();
    files.retain(|file, _| {
        !matches!(file, DestinationFile::TableLease(_) | DestinationFile::Manifest)
    });
    files
}

#[test]
fn the_rows_of_a_damaged_part_are_computed_again() {
    for files in [images("abcdef"), members(6, 0)] {
        for damage in [FLIPPED_FOOTER, TRUNCATED, ONLY_MAGIC, ZEROED] {
            Case::new(files.clone(), damage, Mode::Mirror).assert_replaced(&files);
        }
        Case::new(files.clone(), FLIPPED_FOOTER, Mode::Append).assert_replaced(&files);
    }
}

#[test]
fn the_rows_of_vanished_inputs_are_needed_only_with_append() {
    let case = |mode| Case::new(images("abcdef"), FLIPPED_FOOTER, mode);
    case(Mode::Mirror).assert_replaced(&images("bcdefg"));
    case(Mode::Append).assert_refused(&images("bcdefg"));
    Case::new(members(6, 0), TRUNCATED, Mode::Append).assert_refused(&members(6, 1));
    // The index is lost, so nothing shows whether any input has vanished.
    Case::new(images("abcdef"), ZEROED, Mode::Append).assert_refused(&images("abcdef"));
}

#[test]
fn a_damaged_result_of_an_unreadable_input_fails_the_run() {
    let case = Case::new(images("abcdef"), FLIPPED_FOOTER, Mode::Mirror);
    case.assert_refused(&[vec![image("a", 0, Health::Denied)], images("bcdefg")].concat());
    // An unreadable input that had no row in the damaged part does not matter.
    case.assert_replaced(&[images("abcdef"), vec![image("g", 0, Health::Denied)]].concat());
}

#[test]
fn a_refused_run_leaves_the_settings_as_they_were() {
    for (damage, files) in [(ZEROED, images("abcdef")), (FLIPPED_FOOTER, images("bcdef"))] {
        let storage = Case::new(images("abcdef"), damage, Mode::Mirror).storage;
        let end = Run::new(job(2, files.clone(), Mode::Append)).finish(&storage);
        assert!(matches!(end, WriterActivity::Refused(_)), "{end:?}");
        let end = Run::new(job(3, files, Mode::Mirror)).finish(&storage);
        assert!(matches!(end, WriterActivity::Closed(Some(_))), "{end:?}");
    }
}

/// A run is paused at each step in turn. The user then restores the part and runs the job again,
/// and finally the first writer wakes up.
#[test]
fn a_restored_part_neither_duplicates_nor_loses_rows() {
    let case = Case::new(images("abcdef"), FLIPPED_FOOTER, Mode::Append);
    let file = DestinationFile::Part(case.damaged);
    let mut backup = case.storage.files.read()[&file].clone();
    FLIPPED_FOOTER(&mut backup);
    for steps in 0.. {
        let storage = case.storage.copy();
        let mut paused = Run::new(job(2, images("abcdef"), Mode::Append));
        for _ in 0..steps {
            paused.coordinator.update_orders(&storage, paused.staging_epoch);
            paused.step_writer(&storage);
        }
        storage.files.write().insert(file, backup.clone());
        Run::new(job(3, images("abcdef"), Mode::Append)).finish(&storage);
        for _ in 0..10 {
            paused.step_writer(&storage);
        }
        assert_eq!(storage.rows().len(), 6, "step {steps}");
        if matches!(paused.activity, WriterActivity::Closed(_)) {
            break;
        }
    }
}

#[test]
fn a_staged_part_with_a_damaged_footer_is_not_adopted() {
    let storage = MemoryStorage::default();
    let mut run = Run::new(job(1, images("abc"), Mode::Mirror));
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
