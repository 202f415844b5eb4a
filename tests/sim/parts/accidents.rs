//! What can happen to a table and its writer, but no random night causes.

use dlc_tables::{Site, WriterOrders, recorded_commits};
use dlc_types::job::{BoxField, JobSpec, SelectedOutput};
use dlc_types::model::{HubCommit, ModelSlot, OutputKind};
use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::part_format::{PART_BYTES, PartKind};
use dlc_types::parts::{
    DestinationFile, Identity, IdentityKind, InspectionRequest, MarkerId, RunId, Sight,
    WriterActivity,
};
use dlc_types::source::kept::KeptType;
use dlc_types::source::listing::ListedFile;
use dlc_types::{BlobId, Digest, JobId, Term, Time};
use serde_json::Value;

use super::ROOT;
use super::dataset::{Health, image, images, members};
use super::lone_writer::{Coordinator, PART_ROWS, Run};
use super::storage::{Defect, MemoryStorage};

/// More steps than a run over a few images takes.
const STEPS_MAX: usize = 500;

fn job(run: u64, names: &str) -> Coordinator {
    Coordinator::of_files(RunId(run), images(names))
}

fn table_of(first: Coordinator) -> MemoryStorage {
    let storage = MemoryStorage::default();
    assert_completes(Run::new(first), &storage);
    storage
}

#[track_caller]
fn assert_completes(run: Run, storage: &MemoryStorage) {
    let end = run.finish(storage);
    assert!(matches!(end, WriterActivity::Closed(Some(_))), "{end:?}");
}

/// Checks that `run` stops with a message that contains `reason`, and changes no row.
#[track_caller]
fn assert_stops(mut run: Run, storage: &MemoryStorage, reason: &str) {
    let rows = storage.rows();
    step_until(&mut run, storage, |run| run.activity != WriterActivity::Working);
    assert!(format!("{:?}", run.activity).contains(reason), "{:?}", run.activity);
    assert_eq!(storage.rows(), rows);
}

#[track_caller]
fn step_until(run: &mut Run, storage: &MemoryStorage, is_done: impl Fn(&Run) -> bool) {
    for _ in 0..STEPS_MAX {
        if is_done(run) {
            return;
        }
        run.step_unchecked(storage);
    }
    panic!("the writer is still {:?}", run.activity);
}

/// Returns a run that has opened the table, and has no part yet.
fn opened(coordinator: Coordinator, storage: &MemoryStorage) -> Run {
    let mut run = Run::new(coordinator);
    step_until(&mut run, storage, |run| run.coordinator.orders.first_epoch.is_some());
    run
}

fn successor(run: &Run) -> Coordinator {
    let orders = WriterOrders { generation: 2, ..run.coordinator.orders.clone() };
    Coordinator { orders, ..run.coordinator.clone() }
}

fn edit_manifest(storage: &MemoryStorage, edit: impl FnOnce(&mut Value)) {
    let mut files = storage.files.write();
    let content = files.get_mut(&DestinationFile::Manifest).expect("the table is complete");
    let mut manifest = serde_json::from_slice(content).unwrap();
    edit(&mut manifest);
    *content = serde_json::to_vec(&manifest).unwrap();
}

#[test]
fn a_refusal_names_the_option_that_would_change_the_table() {
    type Change = fn(&mut WriterOrders);
    fn raw(spec: &mut JobSpec, is_integer: bool) {
        spec.output.kind = OutputKind::Raw;
        spec.output.outputs = vec![SelectedOutput { name: "y".into(), rank: 1, is_integer }];
    }
    let plain: Change = |_| {};
    let answer: Change = |orders| orders.spec.output.answer = vec![("a".into(), KeptType::Text)];
    let cases: [(Change, Change, &str); 6] = [
        (plain, answer, "no --endpoint"),
        (answer, plain, "an --endpoint"),
        (plain, |orders| orders.spec.output.kind = OutputKind::Depth, "for the task"),
        (plain, |orders| orders.spec.output.box_field = Some(BoxField::Mask), "have no masks"),
        (|orders| orders.parts.labels = Some(Digest::of(b"cat")), plain, "other --labels"),
        (
            |orders| raw(&mut orders.spec, false),
            |orders| raw(&mut orders.spec, true),
            "outputs have other types",
        ),
    ];
    for (first, second, reason) in cases {
        let changed = |mut job: Coordinator, change: Change| {
            change(&mut job.orders);
            job
        };
        let storage = table_of(changed(job(1, "ab"), first));
        assert_stops(Run::new(changed(job(2, "abc"), second)), &storage, reason);
    }
}

#[test]
fn a_table_of_an_old_release_is_continued() {
    let storage = table_of(job(1, "ab"));
    edit_manifest(&storage, |manifest| manifest["version"] = 3.into());
    assert_completes(Run::new(job(2, "abc")), &storage);
    assert_eq!(storage.rows().len(), 3);
}

#[test]
fn parts_without_a_manifest_and_a_lease_are_not_continued_with_other_options() {
    let storage = table_of(job(1, "ab"));
    storage.files.write().retain(|file, _| matches!(file, DestinationFile::Part(_)));
    let mut other = job(2, "abc");
    other.orders.spec.output.threshold = Some(0.5);
    assert_stops(Run::new(other), &storage, "which no manifest describes");
}

#[test]
fn leftovers_do_not_stop_a_run() {
    let storage = table_of(job(1, "ab"));
    edit_manifest(&storage, |manifest| manifest["parts"][0]["name"] = "not a part".into());
    let mut files = storage.files.write();
    // A writer has died while it created its lease.
    files.insert(DestinationFile::TableLease(0), b"{".into());
    // One step of a listing has fewer files.
    for number in 0..2_000 {
        files.insert(MarkerId(number).file(RunId(9)), Vec::new());
    }
    drop(files);
    assert_completes(Run::new(job(2, "abc")), &storage);
    assert_eq!(storage.rows().len(), 3);
}

#[test]
fn a_successor_that_sees_an_old_copy_of_the_table_writes_nothing() {
    let storage = table_of(job(1, "ab"));
    let copy = storage.copy();
    let run = opened(job(2, "abc"), &storage);
    assert_stops(Run::new(successor(&run)), &copy, "lacks the lease of this job");
}

/// The job has matched its inputs with the rows that it found under another table lease.
#[test]
fn a_writer_stops_if_the_log_names_another_first_lease() {
    for is_successor in [false, true] {
        let storage = table_of(job(1, "ab"));
        let mut run = opened(job(2, "abc"), &storage);
        run.coordinator.orders.first_epoch = Some(1);
        let run = if is_successor { Run::new(successor(&run)) } else { run };
        assert_stops(run, &storage, "another job has taken it over");
    }
}

#[test]
fn an_inspection_tells_a_later_run_from_another_directory() {
    let inspect = |storage: &MemoryStorage, first_epoch| {
        let site = Site { storage, is_destination: true, find_client_marker: &|_| unreachable!() };
        let request = InspectionRequest {
            job: JobId(0),
            generation: 1,
            asked_at: Time(0),
            root: ROOT.into(),
            run: RunId(7),
            landmark: None,
            first_epoch: Some(first_epoch),
            marker: None,
        };
        site.inspect(&request).unwrap().sight
    };
    let storage = table_of(job(1, "ab"));
    assert_completes(Run::new(job(2, "abc")), &storage);
    // An incomplete lease file does not count.
    storage.files.write().insert(DestinationFile::TableLease(9), b"{".into());
    assert_eq!(inspect(&storage, 1), Sight::Superseded);
    assert_eq!(inspect(&storage, 5), Sight::Different);
}

#[test]
fn prune_removes_nothing_if_the_dataset_has_no_images() {
    let storage = table_of(job(1, "ab"));
    let end = Run::new(job(2, "").pruning()).finish(&storage);
    assert!(format!("{end:?}").contains("the dataset has no images"), "{end:?}");
    assert_eq!(storage.rows().len(), 2);
}

#[test]
fn with_append_a_broken_link_gets_no_row() {
    let identity = Some(Identity::new(IdentityKind::Unusable, b"link"));
    let link = ListedFile { identity, ..ListedFile::new("link".into(), Err("broken".into())) };
    let mut appending = job(1, "ab");
    appending.orders.parts.is_appending = true;
    appending.files.push(link);
    assert_eq!(table_of(appending).rows().len(), 2);
}

/// Returns a run whose first part is in SDFS, and that part's id.
fn with_stored_part(files: Vec<ListedFile>, storage: &MemoryStorage) -> (Run, BlobId) {
    let mut run = opened(Coordinator::of_files(RunId(1), files), storage);
    // The coordinator has every third part stored in SDFS.
    run.coordinator.part_count = 2;
    run.coordinator.update_orders(storage, run.staging_epoch);
    (run, BlobId { term: Term(1), counter: 2 })
}

#[test]
fn a_writer_waits_for_a_part_that_sdfs_cannot_serve() {
    let storage = MemoryStorage::default();
    let (mut run, id) = with_stored_part(images("ab"), &storage);
    let content = run.coordinator.stored.remove(&id).unwrap();
    for _ in 0..50 {
        run.step_unchecked(&storage);
    }
    assert!(!run.has_ended() && storage.rows().is_empty());
    run.coordinator.stored.insert(id, content);
    assert_completes(run, &storage);
    assert_eq!(storage.rows().len(), 2);
}

#[test]
fn a_malformed_part_from_sdfs_never_enters_the_table() {
    for (health, reason) in [(Health::Good, "is damaged"), (Health::Denied, "cannot be encoded")] {
        let storage = MemoryStorage::default();
        let (mut run, id) = with_stored_part(vec![image("a", 0, health)], &storage);
        run.coordinator.stored.insert(id, b"garbage"[..].into());
        assert_stops(run, &storage, reason);
    }
}

#[test]
fn a_staged_part_with_a_changed_index_is_written_again() {
    let storage = MemoryStorage::default();
    let mut run = opened(job(1, "ab"), &storage);
    step_until(&mut run, &storage, |run| run.staging_epoch.is_some());
    run.coordinator.update_orders(&storage, run.staging_epoch);
    let mut files = storage.files.write();
    let mut staged = files.iter_mut();
    let (_, part) =
        staged.rfind(|(file, _)| matches!(file, DestinationFile::StagedPart { .. })).unwrap();
    part[100] ^= 1;
    drop(files);
    step_until(&mut run, &storage, Run::has_ended);
    assert_eq!((run.coordinator.part_count, storage.rows().len()), (2, 2));
}

/// Both runs append, and the second has the subdirectory of the first as its dataset.
#[test]
fn a_shard_keeps_the_name_under_which_the_table_knows_it() {
    let run = |id, dataset: &str, shard: &str, second_member| {
        let identity = Identity::of_shard(shard.as_bytes(), 0);
        let members =
            [(IdentityKind::Member, Health::Good), (IdentityKind::LastMember, second_member)];
        let files = (0..).zip(members).map(|(position, (kind, health))| ListedFile {
            identity: Some(identity.member(kind, position)),
            ..image(&format!("{shard}/{position}"), 0, health)
        });
        let mut job = Coordinator::of_files(RunId(id), files.collect());
        job.orders.parts.is_appending = true;
        job.orders.spec.dataset = dataset.into();
        job
    };
    let storage = table_of(run(1, "/share", "photos/shard", Health::Bad));
    assert_completes(Run::new(run(2, "/share/photos", "shard", Health::Good)), &storage);
    let mut rows =
        Vec::from_iter(storage.rows().into_iter().map(|row| (row.file, row.outcome.is_error())));
    rows.sort();
    assert_eq!(rows, [("photos/shard/0".into(), false), ("photos/shard/1".into(), false)]);
}

#[test]
fn a_part_that_is_damaged_while_a_run_goes_on_is_never_rewritten() {
    let storage = table_of(job(1, "abc"));
    let part = DestinationFile::Part(storage.part_names()[0]);
    let run = opened(job(2, "ab").pruning(), &storage);
    storage.files.write().get_mut(&part).unwrap()[100] ^= 1;
    assert_stops(run, &storage, "is damaged");
}

#[test]
fn a_failed_write_of_a_staged_file_is_repeated() {
    for defect in [Defect::CutsNextWrite, Defect::ConflictsOnce] {
        let storage = table_of(job(1, "abc"));
        let mut run = opened(job(2, "ab").pruning(), &storage);
        // From here on, only the part that loses a row and the manifest are new.
        step_until(&mut run, &storage, |run| run.staging_epoch.is_some());
        storage.set_defect(Some(defect));
        assert_completes(run, &storage);
        assert!(!storage.has_defect(defect) && !storage.has_staged_files());
        assert_eq!(storage.rows().len(), 2);
        assert_eq!(storage.part_names()[0].latest_epoch(), 2, "the writer has begun anew");
    }
}

#[test]
fn a_table_records_the_commit_of_the_model_for_its_boxes() {
    let commit = HubCommit { repository: "owner/name".into(), commit: "abc".into() };
    let mut first = job(1, "a");
    first.orders.parts.model.each_box_commit = Some(commit.clone());
    assert_eq!(recorded_commits(&table_of(first)).unwrap(), [(ModelSlot::EachBox, commit)]);
}

#[test]
fn a_successor_without_the_mount_writes_nothing() {
    let storage = table_of(job(1, "ab"));
    let run = opened(job(2, "abc"), &storage);
    storage.set_defect(Some(Defect::Unmounted));
    assert_stops(Run::new(successor(&run)), &storage, "lacks the lease of this job");
}

#[test]
fn a_forbidden_part_fails_the_job_only_if_no_other_writer_has_read_it() {
    let storage = table_of(job(1, "ab"));
    storage.set_defect(Some(Defect::MayNotReadParts));
    assert_stops(Run::new(job(2, "abc")), &storage, "make it readable");

    let storage = table_of(job(1, "ab"));
    let run = opened(job(2, "abc"), &storage);
    storage.set_defect(Some(Defect::MayNotReadParts));
    assert_stops(Run::new(successor(&run)), &storage, "Failing(\"cannot write");
}

#[test]
fn a_part_that_cannot_be_decoded_is_never_rewritten() {
    let storage = table_of(job(1, "abc"));
    storage.set_defect(Some(Defect::CannotDecode));
    assert_stops(Run::new(job(2, "ab").pruning()), &storage, "cannot be decoded");
}

#[test]
fn a_damaged_part_stops_the_comparison_of_a_changed_shard() {
    let storage = table_of(Coordinator::of_files(RunId(1), members(3, 0)));
    let part = DestinationFile::Part(storage.part_names()[0]);
    let run = opened(Coordinator::of_files(RunId(2), members(3, 1)), &storage);
    storage.files.write().get_mut(&part).unwrap()[100] ^= 1;
    let end = run.finish(&storage);
    assert!(format!("{end:?}").contains("is damaged"), "{end:?}");
}

#[test]
fn a_part_that_a_worker_has_staged_with_a_malformed_index_never_enters_the_table() {
    let storage = MemoryStorage::default();
    let mut run = opened(job(1, "ab"), &storage);
    step_until(&mut run, &storage, |run| run.staging_epoch.is_some());
    run.coordinator.update_orders(&storage, run.staging_epoch);
    let pending = &mut run.coordinator.orders.pending[0];
    let PartKind::Staged { epoch, head_bytes } = pending.kind else { panic!("it is not staged") };
    let mut files = storage.files.write();
    let part =
        files.get_mut(&DestinationFile::StagedPart { epoch, id: pending.file.blob.id }).unwrap();
    part[100] ^= 1;
    pending.file.blob.digest = Digest::of(&part[..head_bytes as usize]);
    drop(files);
    assert_stops(run, &storage, "is damaged");
}

#[test]
fn a_name_that_is_not_ascii_is_found_below_an_unreadable_directory() {
    let [ascii, other] = ["d/e", "d/é"].map(|name| {
        let storage = table_of(Coordinator::of_files(RunId(1), vec![image(name, 0, Health::Good)]));
        let identity = Some(Identity::new(IdentityKind::Unread, b"d"));
        let mut second = job(2, "a");
        second
            .files
            .push(ListedFile { identity, ..ListedFile::new("d".into(), Err("denied".into())) });
        let WriterActivity::Closed(Some(summary)) = Run::new(second).finish(&storage) else {
            panic!("the run has not completed");
        };
        (summary.run.map(|run| run.vanished), storage.rows().len())
    });
    assert_eq!(ascii, other);
    assert_eq!(other.0, Some(0), "the image counts as deleted");
}

/// Returns a job whose rows fill this many small parts.
fn job_with_parts(parts: usize) -> Coordinator {
    let files = (0..parts * PART_ROWS).map(|number| image(&number.to_string(), 0, Health::Good));
    Coordinator::of_files(RunId(1), files.collect())
}

#[test]
fn a_merged_part_is_no_larger_than_a_full_part() {
    let storage = MemoryStorage::default();
    let mut run = opened(job_with_parts(12), &storage);
    // Six parts have the bytes of a full part.
    let bytes = PART_BYTES as usize / (6 * PART_ROWS) + 1;
    for row in run.coordinator.unwritten.iter_mut().flatten() {
        row.outcome = Outcome::Row(RowBytes(vec![0; bytes].into()));
    }
    assert_completes(run, &storage);
    assert_eq!(storage.part_names().len(), 2);
    edit_manifest(&storage, |manifest| assert_eq!(manifest["rows"], 12 * PART_ROWS));
}

#[test]
fn the_manifest_has_more_parts_than_one_step_of_a_listing() {
    let mut job = job_with_parts(1_001);
    // With so many nodes, these parts are too few to be merged.
    job.orders.node_count = 200;
    let storage = table_of(job);
    edit_manifest(&storage, |manifest| {
        assert_eq!(manifest["parts"].as_array().unwrap().len(), 1_001)
    });
}
