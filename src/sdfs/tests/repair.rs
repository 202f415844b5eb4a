//! Tests of the repair decisions that the simulator cannot judge: priority, pacing and rare
//! reports.
//!
//! The simulator checks the end result: replica counts, spread across machines, and no surplus.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::sdfs::{CatalogCommand, ReplicaChange};
use dlc_protocol::types::{BlobId, Condition, DiskState, Server, Term, Time, View};
use test_fixtures::{blob, name, put, server, servers, upload, view, view_of_machines};

use super::first_targets;
use crate::planner::{Orders, Planner, TARGET_BLOBS_MAX, TARGET_BYTES_MAX};
use crate::{Candidates, Catalog};

const FIRST: BlobId = BlobId { term: Term(1), counter: 0 };

/// A planner with its inputs. Members are identified by number.
#[derive(Default)]
struct Leader {
    planner: Planner,
    unreachable: BTreeSet<Server>,
    catalog: Catalog,
    view: View,
    now: Time,
}

#[derive(Default)]
struct Plan {
    /// The blobs that each member must pull.
    orders: BTreeMap<u64, Vec<BlobId>>,
    changes: Vec<ReplicaChange>,
}

impl Leader {
    /// `holders[i]` lists the holders of blob 1-`i`. All blobs are versions of the file `a`.
    fn new(holders: &[&[u64]], live: &[u64]) -> Leader {
        let mut leader = Leader { view: view(1, live, &[]), ..Leader::default() };
        for (counter, holders) in (0..).zip(holders) {
            leader.catalog.apply(&put("a", blob(1, counter), holders));
        }
        leader
    }

    /// Plans until no work is immediately due, or a change must be applied.
    fn plan(&mut self) -> Plan {
        let mut plan = Plan::default();
        for _ in 0..100 {
            let (members, mut orders) =
                (Candidates::new(&self.view, &self.unreachable), Orders::new());
            self.planner.handle_timeout(self.now);
            plan.changes = self.planner.plan(self.now, &self.catalog, &members, &mut orders);
            for (to, blobs) in orders {
                let orders = plan.orders.entry(to.storage.0 as u64).or_default();
                orders.extend(blobs.iter().map(|it| it.blob.id));
            }
            if self.planner.poll_timeout(plan.changes.is_empty()) != Some(Time(0)) {
                return plan;
            }
        }
        panic!("the planner never becomes idle");
    }

    /// Plans, asserts that the catalog needs no change, and returns the targets of the pulls.
    fn targets(&mut self) -> Vec<u64> {
        let plan = self.plan();
        assert_eq!(plan.changes, []);
        plan.orders.into_keys().collect()
    }

    /// Advances the clock to the planner's next deadline, and returns the elapsed seconds.
    fn wait(&mut self) -> u64 {
        assert!(self.targets().is_empty(), "it did not wait");
        let before = self.now;
        self.now = self.planner.poll_timeout(true).expect("a deadline");
        self.now.since(before).as_secs()
    }

    /// Delivers a `Stored` report, and returns the resulting catalog changes.
    fn stored(&mut self, from: u64, blobs: &[BlobId]) -> Vec<ReplicaChange> {
        self.planner.handle_stored(&server(from), blobs, &self.catalog, &self.view);
        self.plan().changes
    }

    fn missing(&mut self, from: u64, blobs: &[BlobId]) -> Plan {
        self.planner.handle_missing(self.now, &server(from), blobs, &self.catalog);
        self.plan()
    }

    fn apply(&mut self, changes: Vec<ReplicaChange>) {
        self.catalog.apply(&CatalogCommand::Replicas(changes));
    }

    /// Delivers a `Stored` report and applies the changes. Returns the member's next pulls.
    fn copy(&mut self, from: u64, blobs: &[BlobId]) -> Vec<BlobId> {
        self.planner.handle_stored(&server(from), blobs, &self.catalog, &self.view);
        let Plan { mut orders, changes } = self.plan();
        assert_eq!(changes.len(), blobs.len());
        self.apply(changes);
        orders.remove(&from).unwrap_or_default()
    }

    /// Starts a new view, and returns a member's health for modification.
    fn condition(&mut self, number: u64) -> &mut Condition {
        self.view.number += 1;
        let member = self.view.members.get_mut(&server(number).node);
        &mut member.expect("live").condition
    }
}

#[test]
fn the_first_plan_orders_only_missing_copies() {
    type Members = &'static [u64];
    let cases: [(Members, Members, Members, &str); 6] = [
        (&[0, 1, 2, 9], &[0, 1, 2, 3], &[3], "one holder is dead"),
        (&[0, 9], &[0, 1, 2, 3, 4], &[1, 3, 4], "2 is suspect"),
        (&[7, 8, 9], &[0, 1, 2, 3], &[], "there is no source"),
        (&[0, 1, 2, 3], &[0, 1, 2, 3, 4], &[], "4 has joined"),
        (&[0, 1], &[0, 1, 2], &[2], "only a suspect is left"),
        (&[0, 1, 7, 8, 9], &[0, 1], &[], "the dead may return"),
    ];
    for (holders, live, targets, case) in cases {
        let mut leader = Leader::new(&[holders], live);
        leader.view = view(1, live, &[2]);
        assert_eq!(leader.targets(), targets, "{case}");
        assert!(leader.targets().is_empty(), "{case}: nothing changed");
    }
}

#[test]
fn blobs_with_the_fewest_copies_come_first() {
    let mut leader = Leader::new(&[&[0, 1, 2], &[0]], &[0, 1, 2, 3]);
    assert_eq!(leader.plan().orders[&3], [blob(1, 1), FIRST]);
}

/// A holder rejoins while its replacement is in flight to a machine that already has a replica.
#[test]
fn a_late_order_moves_no_other_copy() {
    let mut leader = Leader::new(&[&[0, 1, 2, 3]], &[]);
    let before = [(1, 1), (2, 2), (3, 3), (5, 3)];
    leader.view = view_of_machines(1, &before);
    assert_eq!(leader.targets(), [5]);
    leader.view = view_of_machines(2, &[&before[..], &[(0, 0), (7, 7)]].concat());
    assert!(leader.targets().is_empty());
}

#[test]
fn a_leaving_member_is_a_source_but_no_target_and_no_holder() {
    let mut leader = Leader::new(&[&[0, 1, 2, 3], &[0]], &[0, 1, 2, 3, 4]);
    leader.condition(0).is_leaving = true;
    let under = leader.catalog.records().filter_map(|it| leader.planner.shortage(it, &leader.view));
    assert_eq!(under.collect::<Vec<_>>(), [(3, 4), (0, 4)]);
    assert_eq!(leader.targets(), [1, 2, 3, 4]);
    leader.copy(4, &[FIRST]);
    assert_eq!(leader.plan().changes, [], "the fifth replica is not surplus");
    leader.condition(0).is_leaving = false;
    assert_eq!(leader.plan().changes.len(), 1);
}

#[test]
fn only_an_ordered_copy_replaces_a_dead_one() {
    let mut leader = Leader::new(&[&[0, 1, 2, 9]], &[0, 1, 2, 3]);
    assert_eq!(leader.stored(3, &[FIRST]), [], "the report predates the pull");
    let changes = leader.stored(3, &[FIRST]);
    assert_eq!(changes[0].add, servers(&[3]));
    assert_eq!(changes[0].remove, servers(&[9]));
    leader.apply(changes);
    assert_eq!(leader.stored(3, &[FIRST]), [], "once");
    assert_eq!(leader.planner.poll_timeout(true), None, "nothing is left to do");
    let mut leader = Leader::new(&[&[0, 1]], &[2]);
    assert_eq!(leader.stored(2, &[FIRST]).len(), 1, "the last replica counts without a pull");
}

#[test]
fn surplus_copies_go_in_ring_order_after_those_of_suspects_but_never_below_four() {
    let all = [0, 1, 2, 3, 4];
    let mut leader = Leader::new(&[&all], &all);
    let ring = first_targets("a", &leader.view, 5);
    let surplus = leader.plan().changes;
    assert_eq!(surplus[0].remove, [ring[4].server()]);
    // One of the remaining four is reported missing before the removal is applied.
    let first = ring[0].storage.0 as u64;
    leader.planner.handle_missing(leader.now, &server(first), &[FIRST], &leader.catalog);
    leader.apply(surplus);
    let lost = leader.plan().changes;
    assert_eq!(lost[0].remove, [server(first)]);
    leader.apply(lost);
    assert_eq!(leader.targets().len(), 1, "back to four");
    let mut leader = Leader::new(&[&all], &all);
    leader.view = view(1, &all, &[first]);
    assert_eq!(leader.plan().changes[0].remove, [server(first)]);
}

#[test]
fn a_copy_is_released_only_where_there_are_enough_and_nothing_names_it() {
    let is_released = |it: &Leader, from| {
        it.planner.may_release(&server(from), it.catalog.record(&FIRST).expect("listed"), &it.view)
    };
    let all = [0, 1, 2, 3, 4];
    let full = Leader::new(&[&[0, 1, 2, 3]], &all);
    assert!(is_released(&full, 4) && !is_released(&full, 3));
    assert!(is_released(&Leader::new(&[&[0, 1]], &[0, 1]), 4));
    let mut short = Leader::new(&[&[0, 1, 2]], &[0, 1, 2, 4]);
    assert!(!is_released(&short, 4), "too few others");
    assert_eq!(short.targets(), [4]);
    (short.catalog, short.view) = (full.catalog, full.view);
    assert!(!is_released(&short, 4), "a pull is outstanding");
    short.planner.handle_stored(&server(4), &[FIRST], &short.catalog, &short.view);
    assert!(!is_released(&short, 4), "it is about to be listed");
}

#[test]
fn orders_are_bounded_by_blobs_and_by_bytes() {
    let mut leader = Leader::new(&[&[0][..]; 200], &[0, 1]);
    let first = &leader.plan().orders[&1];
    assert_eq!(first.len(), TARGET_BLOBS_MAX);
    assert_eq!(leader.copy(1, &first[..10]), [], "no refill above half of the window");
    assert_eq!(leader.copy(1, &first[10..TARGET_BLOBS_MAX / 2]).len(), TARGET_BLOBS_MAX / 2);

    let mut leader = Leader::new(&[], &[0, 1]);
    for (counter, tenths) in [(0, 100), (1, 6), (2, 6)] {
        let mut file = upload("a", blob(1, counter), &[0]);
        file.blob.bytes = TARGET_BYTES_MAX / 10 * tenths;
        leader.catalog.apply(&CatalogCommand::Put(vec![file]));
    }
    assert_eq!(leader.plan().orders[&1], [FIRST]);
    for counter in [0, 1] {
        assert_eq!(leader.copy(1, &[blob(1, counter)]), [blob(1, counter + 1)], "one at a time");
    }
}

#[test]
fn a_silent_or_dead_member_loses_its_orders_to_another() {
    let mut leader = Leader::new(&[&[0, 1, 2]], &[0, 1, 2, 3, 4]);
    let first = leader.targets()[0];
    leader.wait();
    assert_ne!(leader.targets()[0], first);
    leader.view = view(2, &[0, 1, 2, first], &[]);
    assert_eq!(leader.targets(), [first], "at once");
}

#[test]
fn a_failed_copy_goes_to_the_next_member_and_each_member_pauses_longer() {
    let mut leader = Leader::new(&[&[0, 1, 2, 9]], &[0, 1, 2, 3, 4, 5]);
    let mut waits = Vec::new();
    for _ in 0..4 {
        let (mut next, mut asked) = (leader.targets().pop(), BTreeSet::new());
        while let Some(target) = next {
            assert!(asked.insert(target), "{target} was retried without backoff");
            next = leader.missing(target, &[FIRST]).orders.into_keys().next();
        }
        assert_eq!(asked, [3, 4, 5].into());
        waits.push(leader.wait());
    }
    assert_eq!(waits, [1, 2, 4, 8]);
}

#[test]
fn one_failed_copy_does_not_order_the_others_twice() {
    let mut leader = Leader::new(&[&[0]], &[0, 1, 2, 3]);
    assert_eq!(leader.targets(), [1, 2, 3]);
    for failed in 1..=3 {
        assert!(leader.missing(failed, &[FIRST]).orders.is_empty());
        leader.wait();
        assert_eq!(leader.targets(), [failed]);
    }
}

#[test]
fn files_that_no_member_can_take_hold_up_no_others() {
    let mut leader = Leader::new(&[&[0, 1, 2][..]; 3_000], &[0, 1, 2, 3]);
    leader.catalog.apply(&put("newer", blob(2, 0), &[0, 1, 3]));
    leader.condition(3).disk = DiskState::Full;
    assert_eq!(leader.plan().orders, [(2, vec![blob(2, 0)])].into());
    leader.unreachable = [server(3)].into();
    leader.condition(3).disk = DiskState::Ok;
    assert!(leader.targets().is_empty());
    leader.unreachable.clear();
    assert_eq!(leader.plan().orders[&3].len(), TARGET_BLOBS_MAX);
}

#[test]
fn a_lost_copy_is_removed_unless_it_is_the_last() {
    let mut leader = Leader::new(&[&[0, 1, 9]], &[0, 1]);
    let changes = leader.missing(0, &[FIRST, blob(5, 5)]).changes;
    assert_eq!((changes.len(), &changes[0].remove), (1, &servers(&[0])));
    leader.apply(changes);
    let last = leader.missing(1, &[FIRST]);
    assert_eq!(last.changes, [], "the last live replica stays listed");
    assert!(last.orders.is_empty(), "it is not used as a source");
    leader.wait();
    assert_eq!(leader.targets(), [0], "the report may have been outdated");
}

#[test]
fn pinned_blobs_of_deleted_files_are_repaired_and_forgotten_ones_are_not() {
    let mut leader = Leader::new(&[&[0], &[0]], &[0, 1]);
    leader.catalog.pin(&[FIRST]);
    let both = &leader.plan().orders[&1];
    assert_eq!(both.len(), 2);
    let delete = CatalogCommand::Delete(vec![name("a")]);
    leader.catalog.apply(&delete);
    leader.plan();
    let changes = leader.stored(1, both);
    assert_eq!((changes.len(), changes[0].blob), (1, FIRST));
}
