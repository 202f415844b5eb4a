//! Tests of which replicas a node keeps, fetches, reports and deletes.

use dlc_protocol::sdfs::{CatalogCommand, Located};
use dlc_protocol::types::BlobId;
use test_fixtures::{blob, change, content, name, put, server};

use crate::local_replicas::{FETCHES_MAX, MISSING_MAX};
use crate::{Catalog, LocalCopies};

const ME: u64 = 1;

struct Node {
    replica: LocalCopies,
    catalog: Catalog,
}

impl Node {
    fn new(held: &[BlobId]) -> Node {
        Node { replica: LocalCopies::new(server(ME), held.to_vec()), catalog: Catalog::default() }
    }

    /// Applies `command`, and returns the replicas to delete.
    fn apply(&mut self, command: &CatalogCommand) -> Vec<BlobId> {
        self.catalog.apply(command);
        let removed = self.replica.sweep(&self.catalog);
        self.replica.check_invariants(&self.catalog);
        removed
    }

    /// Issues a pull command and completes the fetch.
    fn fetch(&mut self, id: BlobId) {
        let orders = self.replica.handle_pull(vec![located(id)]);
        assert_eq!(orders.len(), 1);
        let report = self.replica.handle_fetched(vec![(id, true)]);
        assert_eq!(report.stored, [id]);
    }
}

fn located(blob: BlobId) -> Located {
    Located { blob: content("f", blob), sources: Vec::new() }
}

#[test]
fn a_replay_of_the_log_deletes_only_copies_of_deleted_files() {
    let (id, unknown) = (blob(1, 0), blob(1, 9));
    let mut node = Node::new(&[id, unknown]);
    // Before the restart, the replica was listed, removed and pulled again.
    assert_eq!(node.apply(&put("a", id, &[ME, 2])), []);
    assert_eq!(node.apply(&change(id, &[], &[ME])), []);
    assert_eq!(node.replica.ask_of_unlisted(1), [id, unknown]);
    assert_eq!(node.apply(&change(id, &[ME], &[])), []);
    assert_eq!(node.replica.ask_of_unlisted(2), [unknown]);
    assert_eq!(node.apply(&CatalogCommand::Delete(vec![name("a")])), [id]);
    assert_eq!(node.replica.held().collect::<Vec<_>>(), [unknown]);
}

#[test]
fn an_order_for_a_named_copy_promises_nothing() {
    let id = blob(2, 0);
    let mut node = Node::new(&[]);
    node.replica.handle_stored(id);
    node.apply(&put("a", id, &[ME, 2]));
    assert_eq!(node.replica.handle_pull(vec![located(id)]), []);
    node.apply(&change(id, &[], &[ME]));
    // The driver finds the replica on disk.
    node.fetch(id);
}

#[test]
fn an_unlisted_copy_is_deleted_when_the_leader_permits_it() {
    let (id, other) = (blob(2, 0), blob(2, 1));
    let mut node = Node::new(&[id, other]);
    node.apply(&put("a", id, &[ME, 2, 3]));
    assert_eq!(node.apply(&change(id, &[4], &[ME])), []);
    assert_eq!(node.replica.ask_of_unlisted(7), [id, other]);
    assert_eq!(node.replica.handle_release(6, &[id]), []);
    assert_eq!(node.replica.handle_release(7, &[id]), [id]);
    assert_eq!(node.replica.ask_of_unlisted(8), [other]);
    node.apply(&put("b", other, &[ME]));
    assert_eq!(node.replica.handle_release(8, &[other]), []);
    assert!(!node.replica.has_unlisted() && node.replica.holds(&other));
}

#[test]
fn a_copy_is_fetched_again_only_after_the_old_one_is_deleted() {
    let id = blob(2, 0);
    let mut node = Node::new(&[id]);
    node.apply(&put("a", id, &[2, 3]));
    assert_eq!(node.replica.ask_of_unlisted(7), [id]);
    assert_eq!(node.replica.handle_release(7, &[id]), [id]);
    assert_eq!(node.replica.handle_pull(vec![located(id)]), []);
    node.replica.handle_removed(&[id]);
    node.fetch(id);
}

#[test]
fn an_order_cancels_a_permission_that_arrives_late() {
    let id = blob(2, 0);
    let mut node = Node::new(&[id]);
    node.apply(&put("a", id, &[ME, 2]));
    node.apply(&change(id, &[3], &[ME]));
    assert_eq!(node.replica.ask_of_unlisted(7), [id]);
    node.fetch(id);
    assert_eq!(node.replica.handle_release(7, &[id]), []);
    assert_eq!(node.apply(&change(id, &[ME], &[])), []);
    assert!(node.replica.holds(&id) && !node.replica.has_unlisted());
}

#[test]
fn all_unlisted_copies_are_asked_about_in_turn() {
    let held: Vec<BlobId> = (0..MISSING_MAX as u64 + 1).map(|i| blob(2, i)).collect();
    let mut node = Node::new(&held);
    for id in &held {
        node.apply(&put(&id.to_string(), *id, &[2, 3]));
    }
    assert_eq!(node.replica.ask_of_unlisted(1), held[..MISSING_MAX]);
    let round = [&held[MISSING_MAX..], &held[..MISSING_MAX - 1]].concat();
    assert_eq!(node.replica.ask_of_unlisted(2), round);
    assert_eq!(node.replica.ask_of_unlisted(3), held[..MISSING_MAX]);
}

#[test]
fn orders_are_bounded() {
    let mut replica = LocalCopies::new(server(ME), Vec::new());
    let orders: Vec<Located> = (0..FETCHES_MAX as u64 + 5).map(|i| located(blob(1, i))).collect();
    let taken = replica.handle_pull(orders.clone());
    assert_eq!(taken, orders[..FETCHES_MAX]);
    let again = replica.handle_pull(orders);
    assert_eq!(again, [], "already in flight");
    let report =
        replica.handle_fetched(vec![(blob(1, 0), true), (blob(1, 1), false), (blob(7, 7), true)]);
    assert_eq!((report.stored, report.missing), (vec![blob(1, 0)], vec![blob(1, 1)]));
    assert!(!replica.holds(&blob(7, 7)), "never requested");
    replica.check_invariants(&Catalog::default());
}

#[test]
fn missing_copies_are_reported_in_turn() {
    let mut node = Node::new(&[]);
    let count = MISSING_MAX as u64 + 20;
    for i in 0..count {
        node.apply(&put("a", blob(2, i), &[ME, 2]));
    }
    let first = node.replica.missing();
    let second = node.replica.missing();
    assert_eq!((first.len(), second.len()), (MISSING_MAX, MISSING_MAX));
    assert_eq!(
        (first[0], second[0]),
        (blob(2, 0), blob(2, MISSING_MAX as u64)),
        "the second report continues after the first"
    );
    // A replica that has been fetched is no longer reported.
    node.fetch(blob(2, 0));
    assert!(!node.replica.missing().contains(&blob(2, 0)));
    assert_eq!(node.apply(&change(blob(2, 0), &[], &[ME])), []);
    assert_eq!(node.apply(&change(blob(2, 0), &[ME], &[])), []);
    assert!(node.replica.holds(&blob(2, 0)));
}

/// Fetches are reported in batches, so a reader may detect corruption before the report.
#[test]
fn a_copy_that_is_corrupt_before_its_fetch_is_reported_is_not_held() {
    let mut node = Node::new(&[]);
    let orders = node.replica.handle_pull(vec![located(blob(2, 0))]);
    assert_eq!(orders.len(), 1);
    assert!(!node.replica.handle_corrupt(blob(2, 0)));
    let report = node.replica.handle_fetched(vec![(blob(2, 0), true)]);
    assert_eq!((report.stored, report.missing), (vec![], vec![blob(2, 0)]));
    assert_eq!(report.unwanted, [blob(2, 0)], "its file is deleted");
    assert!(!node.replica.holds(&blob(2, 0)));
}

#[test]
fn a_catalog_that_starts_over_deletes_nothing_by_itself() {
    let (kept, lost) = (blob(2, 0), blob(3, 0));
    let mut node = Node::new(&[]);
    for (text, id) in [("a", kept), ("b", lost)] {
        node.replica.handle_stored(id);
        node.apply(&put(text, id, &[ME, 2]));
    }
    assert_eq!(node.replica.ask_of_unlisted(1), []);
    // The new leader has a different log, in which `lost` was never put.
    node.catalog = Catalog::default();
    node.replica.handle_restored();
    node.replica.check_invariants(&node.catalog);
    assert_eq!(node.apply(&put("a", kept, &[ME, 2])), []);
    assert_eq!(node.replica.ask_of_unlisted(2), [lost]);
    assert!(node.replica.holds(&kept) && node.replica.holds(&lost));
}
