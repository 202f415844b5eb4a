//! Tests of `rebuild` after the loss of a quorum.

use std::collections::BTreeSet;

use dlc_types::{Index, ServerId};

use crate::tests::harness::{Cluster, ms, server};
use crate::{Payload, Role};

fn servers(slots: impl IntoIterator<Item = usize>) -> BTreeSet<ServerId> {
    slots.into_iter().map(server).collect()
}

/// Starts a rebuild on the server in `slot`, with an arbitrary first command.
fn rebuild(cluster: &mut Cluster, slot: usize) {
    cluster.call(slot, |raft, now| raft.rebuild(now, [7].as_slice().into()));
}

#[test]
fn only_the_longest_remaining_log_can_rebuild() {
    let mut cluster = Cluster::with_voters(7, 7, 4);
    cluster.run(ms(500));
    let leader = cluster.leader().expect("a leader");
    let [short, long] = [(leader + 1) % 7, (leader + 2) % 7];
    cluster.isolate(&[short]);
    let index = cluster.propose(leader).expect("the server is the leader");
    cluster.run(ms(300));
    for slot in (0..7).filter(|slot| ![short, long].contains(slot)) {
        cluster.crash(slot);
    }
    cluster.cut_links.clear();
    cluster.set_live(&servers([short, long]));
    cluster.run(ms(3000));
    assert_eq!(cluster.leader(), None);
    rebuild(&mut cluster, short);
    cluster.run(ms(7000));
    assert_eq!(cluster.leader(), None, "the longer log's entries would be lost");
    rebuild(&mut cluster, long);
    cluster.run(ms(1000));
    assert_eq!(cluster.leader(), Some(long));
    assert!(cluster.raft(long).commit() > index);
    assert!(cluster.raft(short).commit() > index);
    cluster.heal_and_check();
}

/// Two voters that were presumed lost return with divergent entries. They converge on the rebuilt
/// log regardless of how many of their messages are dropped.
#[test]
fn returning_voters_copy_the_rebuilt_log() {
    for seed in 0..60 {
        let mut cluster = Cluster::with_voters(3, 3, seed);
        cluster.run(ms(500));
        let alone = seed as usize % 3;
        let pair: Vec<usize> = (0..3).filter(|slot| *slot != alone).collect();
        cluster.has_divergent_logs = true;
        cluster.isolate(&[alone]);
        cluster.hosts[alone].live = servers([alone]);
        cluster.call(alone, |raft, now| raft.handle_members(now, servers([alone])));
        cluster.run(ms(3000));
        rebuild(&mut cluster, alone);
        cluster.run(ms(1000));
        assert_eq!(cluster.raft(alone).role(), Role::Leader);
        let proposed = cluster.propose(alone).expect("the server is the leader");
        let command = cluster.next_command.to_le_bytes();
        let leads = |slot: &&usize| cluster.raft(**slot).role() == Role::Leader;
        let leader = *pair.iter().find(leads).expect("the majority side has a leader");
        for _ in 0..1 + seed % 7 {
            cluster.propose(leader);
        }
        cluster.run(ms(500));
        if seed % 2 == 0 {
            let index = cluster.raft(leader).applied();
            let state = [7_u8; 100].as_slice().into();
            cluster.call(leader, |raft, _| raft.compact(index, state));
            cluster.run(ms(100));
        }
        // Drop up to two of the replies by which a server tells the leader that its log is now
        // empty.
        cluster.empty_rejections_to_drop = seed % 3;
        cluster.cut_links.clear();
        cluster.set_live(&servers(0..3));
        cluster.run(ms(5000));
        assert!(cluster.counts.discarded > 0, "seed {seed}");
        let last = cluster.raft(alone).commit();
        for slot in 0..3 {
            let raft = cluster.raft(slot);
            raft.check_invariants();
            assert_eq!(raft.commit(), last, "seed {seed}: slot {slot}");
            for index in (1..=last.0).map(Index) {
                assert_eq!(raft.entry(index), cluster.raft(alone).entry(index));
            }
            let entry = raft.entry(proposed).expect("in memory");
            assert!(matches!(&entry.payload, Payload::Command(bytes) if **bytes == command));
        }
    }
}
