//! Uploads, replacements and deletions of datasets, and their effect on the catalog.

use dlc_messages::client::Refusal;
use dlc_messages::datasets::{DatasetEntry, DatasetRefusal, DatasetUpload};
use dlc_messages::sdfs::CatalogCommand;
use dlc_types::RequestId;
use dlc_types::source::patterns::{Pattern, PatternError};
use test_fixtures::{blob, name, put};

use crate::{Catalog, Datasets};

/// A catalog with its datasets. The tests identify a file version by the counter in its blob id.
/// Versions with an even counter get a ground-truth label.
#[derive(Default)]
struct State {
    catalog: Catalog,
    datasets: Datasets,
}

impl State {
    fn put(&mut self, file: &str, counter: u64) {
        self.catalog.apply(&put(file, blob(1, counter), &[]));
    }

    fn begin(&mut self, dataset: &str, client: u128) -> DatasetUpload {
        let upload = DatasetUpload { name: name(dataset), id: RequestId { client, sequence: 0 } };
        self.datasets.begin(&mut self.catalog, upload.clone(), String::new(), None).unwrap();
        upload
    }

    fn append(&mut self, to: &DatasetUpload, offset: usize, files: &[u64]) -> Result<(), Refusal> {
        let entry = |counter: &u64| DatasetEntry {
            original: None,
            blob: blob(1, *counter),
            truth: counter.is_multiple_of(2).then(|| "even".into()),
        };
        let files: Vec<DatasetEntry> = files.iter().map(entry).collect();
        self.datasets.append(&mut self.catalog, to, offset, &files)
    }

    fn commit(&mut self, upload: &DatasetUpload, total: usize) -> Result<usize, Refusal> {
        self.datasets.commit(&mut self.catalog, upload, total, 0, Default::default())
    }

    /// Runs a whole upload, and returns the number of deleted files.
    fn upload(&mut self, dataset: &str, client: u128, files: &[u64]) -> usize {
        let upload = self.begin(dataset, client);
        self.append(&upload, 0, files).unwrap();
        self.commit(&upload, files.len()).unwrap()
    }

    /// Checks all invariants, and returns the `counter` of the blob id of each file in `dataset`.
    fn dataset(&self, dataset: &str) -> Vec<u64> {
        self.catalog.check_invariants();
        self.datasets.check_invariants(&self.catalog);
        let dataset = self.datasets.find(dataset).unwrap().unwrap();
        dataset.blobs.iter().map(|blob| blob.counter).collect()
    }

    fn files(&self) -> Vec<&str> {
        let all = Pattern::new("*").unwrap();
        self.catalog.matching_after(&all, None).map(|record| record.blob.name.as_str()).collect()
    }
}

/// Returns a state with the files `f0` to `f5`.
fn state() -> State {
    let mut state = State::default();
    (0..6).for_each(|counter| state.put(&format!("f{counter}"), counter));
    state
}

#[test]
fn puts_deletes_and_retention_do_not_change_a_dataset() {
    let mut state = state();
    state.upload("d", 1, &[2, 1, 0]);
    state.catalog.apply(&CatalogCommand::SetRetention(Some(1)));
    state.put("f0", 10);
    state.catalog.apply(&CatalogCommand::Delete(vec![name("f1")]));
    assert_eq!(state.dataset("d/"), [2, 1, 0]);
    let truths = state.datasets.find("d").unwrap().unwrap().truths();
    assert_eq!(truths, [Some("even".into()), None, Some("even".into())]);
    // The newer version of `f0` is not the dataset's to delete.
    assert_eq!(state.datasets.delete(&mut state.catalog, "d"), Some(3));
    assert_eq!(state.files(), ["f0", "f3", "f4", "f5"]);
    assert!(state.catalog.records().all(|record| record.pins == 0 && !record.deleted));
}

#[test]
fn only_the_commit_replaces_a_dataset() {
    let mut state = state();
    let first = state.begin("d", 1);
    state.append(&first, 0, &[0, 1]).unwrap();
    assert_eq!(state.datasets.find("d").err(), Some(DatasetRefusal::Incomplete(name("d")).into()));
    assert_eq!(state.commit(&first, 3), Err(Refusal::ProtocolViolation));
    state.commit(&first, 2).unwrap();
    let interrupted = state.begin("d", 2);
    state.append(&interrupted, 0, &[2, 3]).unwrap();
    assert_eq!(state.dataset("d"), [0, 1]);
    assert_eq!(state.upload("d", 3, &[1, 3]), 2);
    assert_eq!(state.dataset("d"), [1, 3]);
    assert_eq!(state.files(), ["f1", "f3", "f4", "f5"]);
}

#[test]
fn the_later_of_two_concurrent_uploads_wins() {
    let mut state = state();
    let earlier = state.begin("d", 1);
    state.append(&earlier, 0, &[0]).unwrap();
    let later = state.begin("d", 2);
    let superseded = Refusal::from(DatasetRefusal::Superseded(name("d")));
    assert_eq!(state.append(&earlier, 1, &[1]), Err(superseded.clone()));
    state.append(&later, 0, &[4]).unwrap();
    assert_eq!(state.commit(&earlier, 1), Err(superseded));
    state.commit(&later, 1).unwrap();
    assert_eq!(state.dataset("d"), [4]);
}

#[test]
fn repeated_steps_have_no_effect_and_refused_ones_add_nothing() {
    let mut state = state();
    let upload = state.begin("d", 1);
    for _ in 0..2 {
        state.append(&upload, 0, &[0, 1]).unwrap();
        state.begin("d", 1);
    }
    assert_eq!(state.append(&upload, 3, &[3]), Err(Refusal::ProtocolViolation));
    let deleted = DatasetRefusal::FileDeleted(name("d"));
    assert_eq!(state.append(&upload, 2, &[2, 99]), Err(deleted.into()));
    state.commit(&upload, 2).unwrap();
    assert_eq!(state.upload("d", 1, &[0, 1]), 0);
    assert_eq!(state.dataset("d"), [0, 1]);
    assert_eq!(state.catalog.records().map(|record| record.pins).sum::<u32>(), 2);
    assert_eq!(state.datasets.describe()[0].unfinished, None);
}

#[test]
fn a_deletion_spares_the_files_of_other_datasets() {
    let mut state = state();
    state.upload("f", 1, &[0, 1, 2]);
    state.upload("g", 2, &[2, 3]);
    assert_eq!(state.datasets.delete(&mut state.catalog, "f"), Some(3));
    assert_eq!(state.files(), ["f2", "f3", "f4", "f5"]);
    assert_eq!(state.datasets.delete(&mut state.catalog, "f"), None);
    let matching = |pattern| state.datasets.files_to_delete(&state.catalog, &name(pattern));
    let overlap = DatasetRefusal::PatternOverlaps { pattern: name("f*"), dataset: name("g") };
    assert_eq!(matching("f*"), Err(overlap.into()));
    assert_eq!(matching("f4"), Err(PatternError::NotAPattern("f4".into()).into()));
    assert_eq!(matching("f4*"), Ok(vec![name("f4")]));
}

#[test]
fn a_deletion_spares_versions_that_the_dataset_did_not_upload() {
    let mut state = state();
    state.put("f0", 10);
    state.upload("d", 1, &[10, 1]);
    state.put("f1", 11);
    assert_eq!(state.upload("d", 2, &[11]), 0);
    assert!(state.catalog.record(&blob(1, 0)).is_some(), "the user has put this version");
    state.datasets.delete(&mut state.catalog, "d");
    assert_eq!(state.files(), ["f0", "f2", "f3", "f4", "f5"]);
    state.catalog.check_invariants();
}

#[test]
fn a_pattern_to_delete_matches_no_job_results() {
    let mut state = state();
    state.put("10.csv", 10);
    state.put("1a.csv", 11);
    let matching = state.datasets.files_to_delete(&state.catalog, &name("1.csv"));
    assert_eq!(matching, Ok(vec![name("1a.csv")]));
}
