//! Tests of the repair decisions that the simulator cannot judge: priority, pacing and rare
//! reports.
//!
//! The simulator checks the end result: replica counts, spread across machines, and no surplus.

use std::collections::{BTreeMap, BTreeSet};

use dlc_messages::sdfs::{CatalogCommand, ReplicaChange};
use dlc_types::{BlobId, DiskState, Health, ServerId, Term, Time, View};
use test_fixtures::{blob, name, put, server, servers, upload, view, view_of_machines};

use super::first_targets;
use crate::planner::{Planner, PullCommands, TARGET_BLOBS_MAX, TARGET_BYTES_MAX};
use crate::{Candidates, Catalog};

const FIRST: BlobId = BlobId { term: Term(1), counter: 0 };

/// A planner with its inputs. Members are identified by number.
#[derive(Default)]
struct Leader {
    planner: Planner,
    unreachable: BTreeSet<ServerId>,
    catalog: Catalog,
    view: View,
    now: Time,
}

#[derive(Default)]
struct Plan {
    /// The blobs that each member must pull.
    pulls: BTreeMap<u64, Vec<BlobId>>,
    changes: Vec<ReplicaChange>,
}

impl Leader {
    /// `holders[i]` lists the holders of `blob(1, i)`. All blobs are versions of the file `a`.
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
            let members = Candidates::new(&self.view, &self.unreachable);
            let mut pulls = PullCommands::new();
            self.planner.handle_timeout(self.now);
            plan.changes = self.planner.plan(self.now, &self.catalog, &members, &mut pulls);
            for (to, blobs) in pulls {
                let pulls = plan.pulls.entry(to.storage.0 as u64).or_default();
                pulls.extend(blobs.iter().map(|located| located.blob.id));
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
        plan.pulls.into_keys().collect()
    }

    /// Advances the clock to the planner's next deadline, and returns the elapsed seconds.
    fn wait(&mut self) -> u64 {
        assert!(self.targets().is_empty(), "it did not wait");
        let before = self.now;
        self.now = self.planner.poll_timeout(true).expect("a deadline");
        self.now.since(before).as_secs()
    }

    /// Delivers a `Stored` report, and returns the resulting catalog changes.
    fn report_stored(&mut self, from: u64, blobs: &[BlobId]) -> Vec<ReplicaChange> {
        self.planner.handle_stored(&server(from), blobs, &self.catalog, &self.view);
        self.plan().changes
    }

    fn report_missing(&mut self, from: u64, blobs: &[BlobId]) -> Plan {
        self.planner.handle_missing(self.now, &server(from), blobs, &self.catalog);
        self.plan()
    }

    fn apply(&mut self, changes: Vec<ReplicaChange>) {
        self.catalog.apply(&CatalogCommand::ChangeReplicas(changes));
    }

    /// Delivers a `Stored` report and applies the changes. Returns the member's next pulls.
    fn complete_pulls(&mut self, from: u64, blobs: &[BlobId]) -> Vec<BlobId> {
        self.planner.handle_stored(&server(from), blobs, &self.catalog, &self.view);
        let Plan { mut pulls, changes } = self.plan();
        assert_eq!(changes.len(), blobs.len());
        self.apply(changes);
        pulls.remove(&from).unwrap_or_default()
    }

    /// Starts a new view, and returns a member's health for modification.
    fn health_mut(&mut self, number: u64) -> &mut Health {
        self.view.revision += 1;
        let member = self.view.members.get_mut(&server(number).node);
        &mut member.expect("live").health
    }
}

#[test]
fn first_plan_pulls_only_missing_replicas() {
    type Members = &'static [u64];
    let cases: [(Members, Members, Members, &str); 6] = [
        (&[0, 1, 2, 9], &[0, 1, 2, 3], &[3], "one holder is dead"),
        (&[0, 9], &[0, 1, 2, 3, 4], &[1, 3, 4], "2 is suspect"),
        (&[7, 8, 9], &[0, 1, 2, 3], &[], "there is no holder"),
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
fn blobs_with_the_fewest_replicas_are_repaired_first() {
    let mut leader = Leader::new(&[&[0, 1, 2], &[0]], &[0, 1, 2, 3]);
    assert_eq!(leader.plan().pulls[&3], [blob(1, 1), FIRST]);
}

/// While holder 0 is away, member 5 starts to pull a new replica, although it shares a machine with
/// holder 3. Then holder 0 rejoins, and member 7 joins on a machine of its own. The unfinished pull
/// must not make the planner move a replica to member 7.
#[test]
fn late_pull_moves_no_other_replica() {
    let mut leader = Leader::new(&[&[0, 1, 2, 3]], &[]);
    let before = [(1, 1), (2, 2), (3, 3), (5, 3)];
    leader.view = view_of_machines(1, &before);
    assert_eq!(leader.targets(), [5]);
    leader.view = view_of_machines(2, &[&before[..], &[(0, 0), (7, 7)]].concat());
    assert!(leader.targets().is_empty());
}

/// Member 5 is avoided for its slow link. A replica that moved there would be removed as surplus,
/// and pulled again, forever.
#[test]
fn no_replica_moves_to_an_avoided_member() {
    let mut leader = Leader::new(&[&[0, 1, 2, 3]], &[]);
    leader.view = view_of_machines(1, &[(0, 0), (1, 1), (2, 2), (3, 2), (4, 4), (5, 4)]);
    leader.health_mut(5).is_slow = true;
    assert_eq!(leader.targets(), [4]);
    assert!(leader.report_missing(4, &[FIRST]).pulls.is_empty());
}

#[test]
fn leaving_member_is_only_a_source() {
    let mut leader = Leader::new(&[&[0, 1, 2, 3], &[0]], &[0, 1, 2, 3, 4]);
    leader.health_mut(0).is_leaving = true;
    let under =
        leader.catalog.records().filter_map(|record| leader.planner.shortage(record, &leader.view));
    assert_eq!(
        under.map(|shortage| (shortage.replicas, shortage.target)).collect::<Vec<_>>(),
        [(3, 4), (0, 4)]
    );
    assert_eq!(leader.targets(), [1, 2, 3, 4]);
    leader.complete_pulls(4, &[FIRST]);
    assert_eq!(leader.plan().changes, [], "the fifth replica is not surplus");
    leader.health_mut(0).is_leaving = false;
    assert_eq!(leader.plan().changes.len(), 1);
}

#[test]
fn only_a_requested_replica_replaces_a_dead_one() {
    let mut leader = Leader::new(&[&[0, 1, 2, 9]], &[0, 1, 2, 3]);
    assert_eq!(leader.report_stored(3, &[FIRST]), [], "the report predates the pull");
    let changes = leader.report_stored(3, &[FIRST]);
    assert_eq!(changes[0].add, servers(&[3]));
    assert_eq!(changes[0].remove, servers(&[9]));
    leader.apply(changes);
    assert_eq!(leader.report_stored(3, &[FIRST]), [], "once");
    assert_eq!(leader.planner.poll_timeout(true), None, "nothing is left to do");
    let mut leader = Leader::new(&[&[0, 1]], &[2]);
    assert_eq!(
        leader.report_stored(2, &[FIRST]).len(),
        1,
        "the last replica counts without a pull"
    );
}

#[test]
fn surplus_replicas_are_removed_from_suspects_first_then_in_ring_order() {
    let all = [0, 1, 2, 3, 4];
    let mut leader = Leader::new(&[&all], &all);
    let ring = first_targets("a", &leader.view, 5);
    let surplus = leader.plan().changes;
    assert_eq!(surplus[0].remove, [ring[4].server_id()]);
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
fn replica_is_released_only_if_unlisted_and_surplus() {
    let is_released = |leader: &Leader, from| {
        leader.planner.may_release(
            &server(from),
            leader.catalog.record(&FIRST).expect("listed"),
            &leader.view,
        )
    };
    let all = [0, 1, 2, 3, 4];
    let full = Leader::new(&[&[0, 1, 2, 3]], &all);
    assert!(is_released(&full, 4) && !is_released(&full, 3));
    assert!(is_released(&Leader::new(&[&[0, 1]], &[0, 1]), 4));
    let mut under_replicated = Leader::new(&[&[0, 1, 2]], &[0, 1, 2, 4]);
    assert!(!is_released(&under_replicated, 4), "too few others");
    assert_eq!(under_replicated.targets(), [4]);
    under_replicated.catalog = full.catalog;
    under_replicated.view = full.view;
    assert!(!is_released(&under_replicated, 4), "a pull is outstanding");
    under_replicated.planner.handle_stored(
        &server(4),
        &[FIRST],
        &under_replicated.catalog,
        &under_replicated.view,
    );
    assert!(!is_released(&under_replicated, 4), "it is about to be listed");
}

#[test]
fn pulls_are_bounded_by_blobs_and_by_bytes() {
    let mut leader = Leader::new(&[&[0][..]; 2 * TARGET_BLOBS_MAX], &[0, 1]);
    let first = &leader.plan().pulls[&1];
    assert_eq!(first.len(), TARGET_BLOBS_MAX);
    assert_eq!(leader.complete_pulls(1, &first[..10]), [], "no refill above half of the window");
    assert_eq!(
        leader.complete_pulls(1, &first[10..TARGET_BLOBS_MAX / 2]).len(),
        TARGET_BLOBS_MAX / 2
    );

    let mut leader = Leader::new(&[], &[0, 1]);
    for (counter, tenths) in [(0, 100), (1, 6), (2, 6)] {
        let mut file = upload("a", blob(1, counter), &[0]);
        file.blob.bytes = TARGET_BYTES_MAX / 10 * tenths;
        leader.catalog.apply(&CatalogCommand::Put(vec![file]));
    }
    assert_eq!(leader.plan().pulls[&1], [FIRST]);
    for counter in [0, 1] {
        assert_eq!(
            leader.complete_pulls(1, &[blob(1, counter)]),
            [blob(1, counter + 1)],
            "one at a time"
        );
    }
}

#[test]
fn pulls_of_a_silent_or_dead_member_are_reassigned() {
    let mut leader = Leader::new(&[&[0, 1, 2]], &[0, 1, 2, 3, 4]);
    let first = leader.targets()[0];
    leader.wait();
    assert_ne!(leader.targets()[0], first);
    leader.view = view(2, &[0, 1, 2, first], &[]);
    assert_eq!(leader.targets(), [first], "at once");
}

#[test]
fn failed_pull_moves_to_the_next_member_with_exponential_backoff() {
    let mut leader = Leader::new(&[&[0, 1, 2, 9]], &[0, 1, 2, 3, 4, 5]);
    let mut waits = Vec::new();
    for _ in 0..4 {
        let mut next = leader.targets().pop();
        let mut attempted = BTreeSet::new();
        while let Some(target) = next {
            assert!(attempted.insert(target), "{target} was retried without backoff");
            next = leader.report_missing(target, &[FIRST]).pulls.into_keys().next();
        }
        assert_eq!(attempted, [3, 4, 5].into());
        waits.push(leader.wait());
    }
    assert_eq!(waits, [1, 2, 4, 8]);
}

#[test]
fn failed_pull_does_not_repeat_the_others() {
    let mut leader = Leader::new(&[&[0]], &[0, 1, 2, 3]);
    assert_eq!(leader.targets(), [1, 2, 3]);
    for failed in 1..=3 {
        assert!(leader.report_missing(failed, &[FIRST]).pulls.is_empty());
        leader.wait();
        assert_eq!(leader.targets(), [failed]);
    }
}

#[test]
fn unplaceable_files_do_not_block_the_queue() {
    let mut leader = Leader::new(&[&[0, 1, 2][..]; 3_000], &[0, 1, 2, 3]);
    leader.catalog.apply(&put("newer", blob(2, 0), &[0, 1, 3]));
    leader.health_mut(3).disk = DiskState::Full;
    assert_eq!(leader.plan().pulls, [(2, vec![blob(2, 0)])].into());
    leader.unreachable = [server(3)].into();
    leader.health_mut(3).disk = DiskState::Ok;
    assert!(leader.targets().is_empty());
    leader.unreachable.clear();
    assert_eq!(leader.plan().pulls[&3].len(), TARGET_BLOBS_MAX);
}

#[test]
fn lost_replica_is_removed_unless_it_is_the_last() {
    let mut leader = Leader::new(&[&[0, 1, 9]], &[0, 1]);
    let changes = leader.report_missing(0, &[FIRST, blob(5, 5)]).changes;
    assert_eq!((changes.len(), &changes[0].remove), (1, &servers(&[0])));
    leader.apply(changes);
    let last = leader.report_missing(1, &[FIRST]);
    assert_eq!(last.changes, [], "the last live replica stays listed");
    assert!(last.pulls.is_empty(), "it is not used as a holder");
    leader.wait();
    assert_eq!(leader.targets(), [0], "the report may have been outdated");
}

#[test]
fn blobs_of_deleted_files_are_repaired_only_if_pinned() {
    let mut leader = Leader::new(&[&[0], &[0]], &[0, 1]);
    leader.catalog.pin(&[FIRST]);
    let both = &leader.plan().pulls[&1];
    assert_eq!(both.len(), 2);
    let delete = CatalogCommand::Delete(vec![name("a")]);
    leader.catalog.apply(&delete);
    leader.plan();
    let changes = leader.report_stored(1, both);
    assert_eq!((changes.len(), changes[0].blob), (1, FIRST));
}
