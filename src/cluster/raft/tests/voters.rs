//! Tests of configuration changes and learners.

use std::time::Duration;

use super::harness::{Cluster, Conditions, ms, server};
use crate::*;

#[test]
fn leader_steps_down_once_its_removal_is_committed() {
    let mut cluster = Cluster::with_voters(3, 3, 19);
    let old = cluster.leader().unwrap();
    let rest: BTreeSet<ServerId> = (0..3).filter(|slot| *slot != old).map(server).collect();
    assert!(cluster.change_voters(old, rest.clone()));
    assert_eq!(cluster.raft(old).role(), Role::Leader);
    cluster.run(ms(5000));
    let new = cluster.leader().unwrap();
    assert_ne!(new, old);
    assert!(cluster.raft(new).voters().iter().eq(&rest));
    let term = cluster.raft(new).term();
    cluster.run(ms(5000));
    assert_eq!(cluster.raft(new).term(), term, "a removed voter campaigned");
    cluster.heal_and_check();
}

#[test]
fn a_removed_voter_can_be_elected_until_its_removal_is_committed() {
    // The number of runs in which the configuration change survives the leader's crash.
    let mut survived = 0;
    for seed in 0..20 {
        let mut cluster = Cluster::with_voters(2, 2, seed);
        let old = cluster.leader().unwrap();
        // With slow disks, the leader crashes after sending the change, but before syncing it.
        cluster.conditions.disk = (ms(300), ms(301));
        assert!(cluster.change_voters(old, [server(old)].into()));
        cluster.run(ms(50));
        assert_eq!(cluster.raft(1 - old).voters(), [server(old)]);
        cluster.crash(old);
        cluster.conditions = Conditions::good();
        cluster.start(old);
        survived += usize::from(cluster.raft(old).voters().len() == 1);
        cluster.run(ms(5000));
        assert!(cluster.leader().is_some(), "seed {seed}: no leader");
        cluster.heal_and_check();
    }
    assert!(survived < 20, "the change was on the leader's disk each time");
}

#[test]
fn configuration_changes_that_allow_disjoint_majorities_are_refused() {
    let mut cluster = Cluster::with_voters(5, 3, 23);
    let leader = cluster.leader().unwrap();
    let mut change = |slot, voters: &[usize]| {
        let voters = voters.iter().copied().map(server).collect();
        cluster.change_voters(slot, voters)
    };
    // The voters are 0, 1 and 2. A valid change adds or removes exactly one voter.
    for wrong in [&[][..], &[0, 1, 2], &[0], &[0, 1, 2, 3, 4], &[0, 1, 3]] {
        assert!(!change(leader, wrong), "{wrong:?}");
    }
    assert!(!change((leader + 1) % 3, &[0, 1]), "only the leader may change the voters");
    assert!(change(leader, &[0, 1, 2, 3]));
    assert!(!change(leader, &[0, 1, 2]), "a change is pending");
    cluster.heal_and_check();
}

#[test]
fn lagging_server_is_not_promoted() {
    let mut cluster = Cluster::with_voters(4, 3, 29);
    let leader = cluster.leader().unwrap();
    let voters: BTreeSet<ServerId> = (0..4).map(server).collect();
    cluster.isolate(&[3]);
    for _ in 0..200 {
        cluster.propose(leader);
    }
    cluster.run(ms(500));
    assert!(!cluster.change_voters(leader, voters.clone()));
    cluster.cut_links.clear();
    cluster.run(ms(500));
    assert!(cluster.change_voters(leader, voters), "the server has caught up");
}

#[test]
fn a_new_leader_changes_no_voters_before_it_has_committed() {
    let mut cluster = Cluster::with_voters(3, 3, 31);
    cluster.crash(cluster.leader().unwrap());
    while cluster.leader().is_none() {
        cluster.run(Duration::from_micros(100));
    }
    let leader = cluster.leader().unwrap();
    let voters: BTreeSet<ServerId> = (0..2).map(server).collect();
    assert!(!cluster.change_voters(leader, voters.clone()));
    cluster.run(ms(100));
    assert!(cluster.change_voters(leader, voters));
}

#[test]
fn learners_hold_replicas_and_never_vote() {
    let mut cluster = Cluster::new(4, 37);
    cluster.run(ms(100));
    cluster.isolate(&[3]);
    let indexes: Vec<Index> = (0..500).filter_map(|_| cluster.propose(0)).collect();
    cluster.run(ms(1000));
    let last = *indexes.last().unwrap();
    assert!(cluster.raft(0).commit() >= last, "one voter commits alone");
    assert!(cluster.hosts[0].durable < last.0, "durability needs four replicas, not three");
    assert!(cluster.raft(0).is_caught_up(&server(1)) && !cluster.raft(0).is_caught_up(&server(3)));
    let live: BTreeSet<ServerId> = (0..3).map(server).collect();
    cluster.set_live(&live);
    assert_eq!(cluster.hosts[0].durable, last.0, "all three live members have the entry");
    cluster.crash(0);
    cluster.run(ms(5000));
    assert!(cluster.leader().is_none(), "a learner made itself leader");
    cluster.heal_and_check();
}
