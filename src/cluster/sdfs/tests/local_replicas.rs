//! Tests of which replicas a node keeps, fetches, reports and deletes.
//!
//! The number in a release identifies the request that it answers.

use dlc_messages::sdfs::CatalogCommand;
use dlc_types::{BlobId, LocatedBlob};
use test_fixtures::{blob, change, content, name, put, server};

use crate::local_replicas::{FETCHES_MAX, MISSING_MAX};
use crate::{Catalog, LocalReplicas};

const ME: u64 = 1;

struct Node {
    replicas: LocalReplicas,
    catalog: Catalog,
}

impl Node {
    fn new(held: &[BlobId]) -> Node {
        Node {
            replicas: LocalReplicas::new(server(ME), held.to_vec()),
            catalog: Catalog::default(),
        }
    }

    /// Applies `command`, and returns the replicas to delete.
    fn apply(&mut self, command: &CatalogCommand) -> Vec<BlobId> {
        self.catalog.apply(command);
        let removed = self.replicas.reconcile(&self.catalog);
        self.replicas.check_invariants(&self.catalog);
        removed
    }

    /// Issues a pull command and completes the fetch.
    fn fetch(&mut self, id: BlobId) {
        let pulls = self.replicas.handle_pull(vec![located(id)]);
        assert_eq!(pulls.len(), 1);
        let report = self.replicas.handle_fetched(vec![(id, true)]);
        assert_eq!(report.stored, [id]);
    }
}

fn located(blob: BlobId) -> LocatedBlob {
    LocatedBlob { blob: content("f", blob), holders: Vec::new() }
}

#[test]
fn log_replay_deletes_only_replicas_of_deleted_files() {
    let id = blob(1, 0);
    let unknown = blob(1, 9);
    let mut node = Node::new(&[id, unknown]);
    // Before the restart, the replica was listed, removed and pulled again.
    assert_eq!(node.apply(&put("a", id, &[ME, 2])), []);
    assert_eq!(node.apply(&change(id, &[], &[ME])), []);
    assert_eq!(node.replicas.begin_release_request(1), [id, unknown]);
    assert_eq!(node.apply(&change(id, &[ME], &[])), []);
    assert_eq!(node.replicas.begin_release_request(2), [unknown]);
    assert_eq!(node.apply(&CatalogCommand::Delete(vec![name("a")])), [id]);
    assert_eq!(node.replicas.held().collect::<Vec<_>>(), [unknown]);
}

#[test]
fn pull_of_a_listed_replica_is_not_acknowledged() {
    let id = blob(2, 0);
    let mut node = Node::new(&[]);
    node.replicas.handle_stored(id);
    node.apply(&put("a", id, &[ME, 2]));
    assert_eq!(node.replicas.handle_pull(vec![located(id)]), []);
    node.apply(&change(id, &[], &[ME]));
    // Now that the replica is unlisted, a pull is accepted although the file is still on disk.
    node.fetch(id);
}

#[test]
fn orphan_is_deleted_when_the_leader_releases_it() {
    let id = blob(2, 0);
    let other = blob(2, 1);
    let mut node = Node::new(&[id, other]);
    node.apply(&put("a", id, &[ME, 2, 3]));
    assert_eq!(node.apply(&change(id, &[4], &[ME])), []);
    assert_eq!(node.replicas.begin_release_request(7), [id, other]);
    assert_eq!(node.replicas.handle_release(6, &[id]), []);
    assert_eq!(node.replicas.handle_release(7, &[id]), [id]);
    assert_eq!(node.replicas.begin_release_request(8), [other]);
    node.apply(&put("b", other, &[ME]));
    assert_eq!(node.replicas.handle_release(8, &[other]), []);
    assert!(!node.replicas.has_orphans() && node.replicas.holds(&other));
}

#[test]
fn replica_is_refetched_only_after_its_deletion() {
    let id = blob(2, 0);
    let mut node = Node::new(&[id]);
    node.apply(&put("a", id, &[2, 3]));
    assert_eq!(node.replicas.begin_release_request(7), [id]);
    assert_eq!(node.replicas.handle_release(7, &[id]), [id]);
    assert_eq!(node.replicas.handle_pull(vec![located(id)]), []);
    node.replicas.handle_removed(&[id]);
    node.fetch(id);
}

#[test]
fn pull_revokes_a_late_release() {
    let id = blob(2, 0);
    let mut node = Node::new(&[id]);
    node.apply(&put("a", id, &[ME, 2]));
    node.apply(&change(id, &[3], &[ME]));
    assert_eq!(node.replicas.begin_release_request(7), [id]);
    node.fetch(id);
    assert_eq!(node.replicas.handle_release(7, &[id]), []);
    assert_eq!(node.apply(&change(id, &[ME], &[])), []);
    assert!(node.replicas.holds(&id) && !node.replicas.has_orphans());
}

#[test]
fn release_requests_cycle_through_all_orphans() {
    let held: Vec<BlobId> = (0..MISSING_MAX as u64 + 1).map(|i| blob(2, i)).collect();
    let mut node = Node::new(&held);
    for id in &held {
        node.apply(&put(&id.to_string(), *id, &[2, 3]));
    }
    assert_eq!(node.replicas.begin_release_request(1), held[..MISSING_MAX]);
    let wrapped = [&held[MISSING_MAX..], &held[..MISSING_MAX - 1]].concat();
    assert_eq!(node.replicas.begin_release_request(2), wrapped);
    assert_eq!(node.replicas.begin_release_request(3), held[..MISSING_MAX]);
}

#[test]
fn fetches_are_bounded() {
    let mut replicas = LocalReplicas::new(server(ME), Vec::new());
    let pulls: Vec<LocatedBlob> =
        (0..FETCHES_MAX as u64 + 5).map(|i| located(blob(1, i))).collect();
    let accepted = replicas.handle_pull(pulls.clone());
    assert_eq!(accepted, pulls[..FETCHES_MAX]);
    let again = replicas.handle_pull(pulls);
    assert_eq!(again, [], "already in flight");
    let report =
        replicas.handle_fetched(vec![(blob(1, 0), true), (blob(1, 1), false), (blob(7, 7), true)]);
    assert_eq!((report.stored, report.missing), (vec![blob(1, 0)], vec![blob(1, 1)]));
    assert!(!replicas.holds(&blob(7, 7)), "never requested");
    replicas.check_invariants(&Catalog::default());
}

#[test]
fn reports_cycle_through_all_missing_replicas() {
    let mut node = Node::new(&[]);
    let count = MISSING_MAX as u64 + 20;
    for i in 0..count {
        node.apply(&put("a", blob(2, i), &[ME, 2]));
    }
    let first = node.replicas.next_missing();
    let second = node.replicas.next_missing();
    assert_eq!((first.len(), second.len()), (MISSING_MAX, MISSING_MAX));
    assert_eq!(
        (first[0], second[0]),
        (blob(2, 0), blob(2, MISSING_MAX as u64)),
        "the second report continues after the first"
    );
    // A replica that has been fetched is no longer reported.
    node.fetch(blob(2, 0));
    assert!(!node.replicas.next_missing().contains(&blob(2, 0)));
    assert_eq!(node.apply(&change(blob(2, 0), &[], &[ME])), []);
    assert_eq!(node.apply(&change(blob(2, 0), &[ME], &[])), []);
    assert!(node.replicas.holds(&blob(2, 0)));
}

/// Fetches are reported in batches, so a reader may detect corruption before the report.
#[test]
fn replica_found_corrupt_during_its_fetch_is_not_held() {
    let mut node = Node::new(&[]);
    let pulls = node.replicas.handle_pull(vec![located(blob(2, 0))]);
    assert_eq!(pulls.len(), 1);
    assert!(!node.replicas.handle_corrupt(blob(2, 0)));
    let report = node.replicas.handle_fetched(vec![(blob(2, 0), true)]);
    assert_eq!((report.stored, report.missing), (vec![], vec![blob(2, 0)]));
    assert_eq!(report.unwanted, [blob(2, 0)], "its file is deleted");
    assert!(!node.replicas.holds(&blob(2, 0)));
}

#[test]
fn replacing_the_catalog_deletes_nothing() {
    let kept = blob(2, 0);
    let lost = blob(3, 0);
    let mut node = Node::new(&[]);
    for (file_name, id) in [("a", kept), ("b", lost)] {
        node.replicas.handle_stored(id);
        node.apply(&put(file_name, id, &[ME, 2]));
    }
    assert_eq!(node.replicas.begin_release_request(1), []);
    // The new leader has a different log, in which `lost` was never put.
    node.catalog = Catalog::default();
    node.replicas.handle_restored();
    node.replicas.check_invariants(&node.catalog);
    assert_eq!(node.apply(&put("a", kept, &[ME, 2])), []);
    assert_eq!(node.replicas.begin_release_request(2), [lost]);
    assert!(node.replicas.holds(&kept) && node.replicas.holds(&lost));
}
