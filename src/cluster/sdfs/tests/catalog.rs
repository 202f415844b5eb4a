//! Example-based tests of the catalog, and a property test against a reference model.

use std::collections::{BTreeMap, BTreeSet};

use dlc_messages::sdfs::CatalogCommand;
use dlc_types::{BlobId, ServerId, Version};
use proptest::prelude::*;
use test_fixtures::{blob, change, name, put, server};

use crate::Catalog;

/// The `rebuild` command adds the blobs on disk that are newer than the catalog's newest blob. If
/// the catalog forgot a deleted blob, that would resurrect its file.
#[test]
fn the_newest_blob_is_remembered_after_its_file_is_deleted() {
    let mut catalog = Catalog::default();
    catalog.apply(&put("a", blob(1, 7), &[1]));
    catalog.apply(&CatalogCommand::Delete(vec![name("a")]));
    let decoded: Catalog = dlc_types::decode(&dlc_types::encode(&catalog)).expect("decoded");
    assert_eq!([catalog, decoded].map(|catalog| catalog.newest_blob()), [Some(blob(1, 7)); 2]);
}

/// Two catalogs diverge from a common prefix, as after `rebuild` on one side of a partition.
#[test]
fn deleted_versions_are_distinguished_from_unknown_ones() {
    let mut ours = Catalog::default();
    ours.apply(&put("deleted", blob(1, 0), &[1]));
    ours.apply(&put("kept", blob(1, 1), &[1]));
    let mut theirs = ours.clone();
    theirs.apply(&put("both", blob(1, 2), &[1]));
    theirs.apply(&put("new", blob(1, 3), &[1]));
    theirs.apply(&put("kept", blob(1, 4), &[1]));
    ours.apply(&CatalogCommand::Delete(vec![name("deleted")]));
    ours.apply(&put("both", blob(9, 0), &[1]));
    let unknown = theirs.records();
    let unknown = unknown.filter(|other| !ours.has_ever_contained(other.version, &other.blob));
    let unknown: Vec<BlobId> = unknown.map(|other| other.blob.id).collect();
    assert_eq!(unknown, [blob(1, 2), blob(1, 3), blob(1, 4)]);
}

#[test]
fn retention_limits_the_versions_of_each_file() {
    let mut catalog = Catalog::default();
    for number in 0..4 {
        catalog.apply(&put("a", blob(1, number), &[1]));
    }
    catalog.pin(&[blob(1, 1)]);
    catalog.apply(&CatalogCommand::SetRetention(Some(2)));
    let retained = |catalog: &Catalog| -> Vec<u64> {
        let versions = catalog.versions(&name("a"), 9).into_iter();
        versions.map(|record| record.version.0).collect()
    };
    assert_eq!((retained(&catalog), catalog.retention()), (vec![3, 2], Some(2)));
    assert_eq!(catalog.record(&blob(1, 0)), None);
    assert!(catalog.record(&blob(1, 1)).is_some(), "a job has pinned it");
    assert_eq!(catalog.apply(&put("a", blob(1, 9), &[1])), [Version(4)]);
    assert_eq!(retained(&catalog), [4, 3]);
    catalog.check_invariants();
    let decoded = dlc_types::decode_large::<Catalog>(&dlc_types::encode(&catalog));
    assert_eq!(decoded.expect("the catalog decodes").retention(), Some(2));
    catalog.apply(&CatalogCommand::SetRetention(None));
    catalog.apply(&put("a", blob(1, 10), &[1]));
    assert_eq!(retained(&catalog), [5, 4, 3]);
    catalog.unpin(&[blob(1, 1)]);
    assert_eq!(catalog.record(&blob(1, 1)), None);
}

#[test]
fn pin_reaches_each_blob_once_in_any_order() {
    let mut catalog = Catalog::default();
    let counters = [3, 4, 5, 9, 0, 1, 7, 6, 20, 2];
    for number in counters.iter().filter(|number| **number != 7) {
        catalog.apply(&put(&format!("x{number}"), blob(1, *number), &[1]));
    }
    catalog.apply(&put("y", blob(1, 8), &[1]));
    let blobs = counters.map(|number| blob(1, number));
    catalog.pin(&blobs);
    let pins =
        |catalog: &Catalog| -> Vec<u32> { catalog.records().map(|record| record.pins).collect() };
    // In the order of the blob ids: blob 7 does not exist, and blob 8 was not pinned.
    assert_eq!(pins(&catalog), [1, 1, 1, 1, 1, 1, 1, 0, 1, 1]);
    catalog.apply(&CatalogCommand::Delete(vec![name("x4")]));
    catalog.unpin(&blobs);
    assert_eq!(catalog.record(&blob(1, 4)), None);
    assert_eq!(pins(&catalog), [0; 9]);
    catalog.check_invariants();
}

#[test]
fn dataset_lists_newest_versions_in_natural_order() {
    let mut catalog = Catalog::default();
    let files = ["lenet10.png", "lenet2.png", "lenet.jpg", "len.png", "3.csv", "30.csv", "3x.csv"];
    for (i, file) in files.iter().enumerate() {
        catalog.apply(&put(file, blob(1, i as u64), &[1]));
    }
    catalog.apply(&put("lenet2.png", blob(2, 0), &[1]));
    catalog.apply(&put("lenet3.png", blob(2, 1), &[1]));
    catalog.apply(&CatalogCommand::Delete(vec![name("lenet3.png")]));
    let found = |pattern: &str| -> Vec<(String, BlobId)> {
        let blobs = catalog.matching(pattern).unwrap_or_default();
        let name = |blob: &BlobId| catalog.record(blob).expect("known").blob.name.to_string();
        blobs.iter().map(|blob| (name(blob), *blob)).collect()
    };
    let expected =
        [("lenet2.png".to_string(), blob(2, 0)), ("lenet10.png".to_string(), blob(1, 0))];
    assert_eq!(found("lenet.png"), expected);
    // The pattern means `3*.csv`. `3.csv` and `30.csv` are result files of jobs, which never match.
    assert_eq!(found("3.csv"), [("3x.csv".to_string(), blob(1, 6))]);
    assert_eq!(found(".png").len(), 3);
    assert_eq!(found("*").len(), 5);
    assert_eq!(found("lenet\n.png"), []);
    assert_eq!(found(&"x/".repeat(1000)), []);
}

#[test]
fn change_history_is_bounded() {
    let mut catalog = Catalog::default();
    catalog.apply(&put("a", blob(1, 0), &[1]));
    let revision = catalog.revision();
    catalog.apply(&put("b", blob(1, 1), &[1]));
    catalog.apply(&change(blob(1, 0), &[2], &[]));
    // These two commands are no-ops.
    catalog.apply(&change(blob(9, 9), &[1], &[]));
    catalog.apply(&change(blob(1, 0), &[1], &[7]));
    let changed: Vec<BlobId> = catalog.changed_since(revision).expect("recent").collect();
    assert_eq!(changed, [blob(1, 1), blob(1, 0)]);
    for i in 0..10_000 {
        catalog.apply(&put("c", blob(2, i), &[1]));
    }
    assert!(catalog.changed_since(revision).is_none(), "too long ago");
    assert!(catalog.changed_since(catalog.revision() + 1).is_none());
    assert_eq!(catalog.changed_since(catalog.revision()).map(Iterator::count), Some(0));
    catalog.check_invariants();
}

/// Reference model of the catalog, without indexes or interning.
#[derive(Default)]
struct ReferenceCatalog {
    next: BTreeMap<String, u64>,
    /// Name, version, blob, holders, deleted, pins.
    rows: Vec<(String, u64, BlobId, BTreeSet<ServerId>, bool, u32)>,
}

#[derive(Clone, Debug)]
enum Step {
    /// An index into `NAMES`, a blob, and the server that holds it.
    Put(u8, u8, u8),
    Delete(u8),
    /// A blob, a server that gains a replica of it, and a server that loses one.
    Change(u8, u8, u8),
    Pin(u8),
    Unpin(u8),
}

const NAMES: [&str; 4] = ["a", "b", "5.csv", "c.png"];

impl ReferenceCatalog {
    /// Applies `step`. Returns the equivalent command, and the versions that it puts or deletes.
    /// Returns `None` for `Pin` and `Unpin`, which are not commands.
    fn step(&mut self, step: &Step) -> Option<(CatalogCommand, Vec<Version>)> {
        match *step {
            Step::Put(file, id, holder) => {
                let file = NAMES[usize::from(file)];
                let id = blob(1, u64::from(id));
                let known = self.rows.iter().find(|row| row.2 == id).map(|row| row.1);
                let next = self.next.entry(file.into()).or_default();
                let version = match known {
                    Some(version) => version,
                    // This is the result file of job 5, which never gets a second version.
                    None if file == "5.csv" && *next > 0 => 0,
                    None => {
                        let holders = [server(holder.into())].into();
                        self.rows.push((file.into(), *next, id, holders, false, 0));
                        *next += 1;
                        *next - 1
                    }
                };
                Some((put(file, id, &[holder.into()]), vec![Version(version)]))
            }
            Step::Delete(file) => {
                let file = NAMES[usize::from(file)];
                let mut versions = Vec::new();
                for row in self.rows.iter_mut().filter(|row| row.0 == file && !row.4) {
                    row.4 = true;
                    versions.push(Version(row.1));
                }
                self.rows.retain(|row| !row.4 || row.5 > 0);
                Some((CatalogCommand::Delete(vec![name(file)]), versions))
            }
            Step::Change(id, add, remove) => {
                let id = blob(1, id.into());
                for row in self.rows.iter_mut().filter(|row| row.2 == id) {
                    row.3.remove(&server(remove.into()));
                    row.3.insert(server(add.into()));
                }
                Some((change(id, &[add.into()], &[remove.into()]), Vec::new()))
            }
            Step::Pin(id) | Step::Unpin(id) => {
                let pin = matches!(step, Step::Pin(_));
                let id = blob(1, id.into());
                for row in self.rows.iter_mut().filter(|row| row.2 == id) {
                    row.5 = if pin { row.5 + 1 } else { row.5.saturating_sub(1) };
                }
                if !pin {
                    self.rows.retain(|row| row.2 != id || !row.4 || row.5 > 0);
                }
                None
            }
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0u8..4, 0u8..12, 0u8..5).prop_map(|(f, b, s)| Step::Put(f, b, s)),
        1 => (0u8..4).prop_map(Step::Delete),
        2 => (0u8..12, 0u8..5, 0u8..5).prop_map(|(b, a, r)| Step::Change(b, a, r)),
        1 => (0u8..12).prop_map(Step::Pin),
        1 => (0u8..12).prop_map(Step::Unpin),
    ]
}

proptest! {
    #[test]
    fn agrees_with_a_naive_model(steps in prop::collection::vec(step(), 0..80)) {
        let mut catalog = Catalog::default();
        let mut model = ReferenceCatalog::default();
        for step in &steps {
            match (step, model.step(step)) {
                (_, Some((command, versions))) => {
                    prop_assert_eq!(catalog.apply(&command), versions);
                }
                (Step::Pin(id), None) => catalog.pin(&[blob(1, u64::from(*id))]),
                (Step::Unpin(id), None) => catalog.unpin(&[blob(1, u64::from(*id))]),
                _ => unreachable!("every step except pin and unpin is a command"),
            }
            catalog.check_invariants();
            prop_assert_eq!(catalog.records().count(), model.rows.len());
            for (file, version, id, holders, deleted, pins) in &model.rows {
                let record = catalog.record(id).expect("known to the model");
                prop_assert_eq!((record.blob.name.as_str(), record.version.0), (file.as_str(), *version));
                prop_assert_eq!((record.deleted, record.pins), (*deleted, *pins));
                prop_assert!(record.replicas.iter().eq(holders));
            }
            for holder in (0..5).map(server) {
                let held = model.rows.iter().filter(|row| row.3.contains(&holder));
                prop_assert_eq!(catalog.held_by(&holder).count(), held.count());
            }
            for file in NAMES {
                let listed = model.rows.iter().rev().filter(|row| row.0 == file && !row.4);
                let blobs: Vec<BlobId> = listed.map(|row| row.2).collect();
                let records = catalog.versions(&name(file), u64::MAX);
                prop_assert!(records.iter().map(|record| &record.blob.id).eq(&blobs));
                prop_assert_eq!(catalog.newest(&name(file)), records.first().copied());
                let two = &records[..records.len().min(2)];
                prop_assert_eq!(&catalog.versions(&name(file), 2), two);
            }
        }
    }
}
