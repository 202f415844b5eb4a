//! Tests with stalled and slow disks.

use super::harness::{Cluster, ms, server};
use super::{append, entry, message, one_of_three, sent_and_written};
use crate::quorum::replicas_needed;
use crate::*;

#[test]
fn leader_with_a_stalled_disk_steps_down() {
    for count in [3, 5, 7] {
        let mut cluster = Cluster::with_voters(count, count, 1);
        cluster.run(ms(500));
        let old = cluster.leader().unwrap();
        cluster.stalled_disks.insert(old);
        cluster.propose(old).unwrap();
        cluster.run(ms(6500));
        let new = cluster.leader().unwrap();
        assert_ne!(new, old, "{count} voters");
        let index = cluster.propose(new).unwrap();
        cluster.run(ms(100));
        assert!(cluster.hosts[new].durable >= index.0, "{count} voters");
        cluster.heal_and_check();
    }
}

/// With all disks stalled, no server could take over, so the leader keeps serving what needs no
/// disk.
#[test]
fn leader_keeps_serving_reads_if_all_disks_stall() {
    let mut cluster = Cluster::with_voters(3, 3, 1);
    cluster.run(ms(500));
    let leader = cluster.leader().unwrap();
    cluster.stalled_disks.extend(0..3);
    cluster.propose(leader).unwrap();
    cluster.run(ms(20_000));
    assert_eq!(cluster.leader(), Some(leader));
    let ready = cluster.counts.reads_ready;
    cluster.read(leader).unwrap();
    cluster.run(ms(200));
    assert_eq!(cluster.counts.reads_ready, ready + 1);
    cluster.heal_and_check();
}

#[test]
fn durability_does_not_wait_for_stalled_disks() {
    for (count, stalled) in [(3, 1), (4, 1), (5, 1), (5, 2), (7, 3)] {
        // The number of voters is the largest odd number up to `count`.
        let mut cluster = Cluster::with_voters(count, count - 1 + count % 2, 1);
        cluster.run(ms(500));
        let leader = cluster.leader().unwrap();
        let others = (0..count).filter(|slot| *slot != leader);
        cluster.stalled_disks.extend(others.take(stalled));
        let index = cluster.propose(leader).unwrap();
        cluster.run(ms(2000));
        let is_enough = count - stalled >= replicas_needed(count);
        let durable = cluster.hosts[leader].durable;
        assert_eq!(durable >= index.0, is_enough, "{stalled} of {count} disks are stalled");
        // After this time the disks count as stalled, so the leader no longer waits for them.
        cluster.run(ms(2500));
        let durable = cluster.hosts[leader].durable;
        assert!(durable >= index.0, "{stalled} of {count} disks are stalled");
        // Disks that recover count toward durability again.
        cluster.stalled_disks.clear();
        cluster.run(ms(500));
        cluster.heal_and_check();
    }
}

#[test]
fn past_disk_stall_does_not_delay_elections() {
    let mut raft = one_of_three(1);
    let entries = vec![entry(1, 2, Payload::Empty)];
    raft.handle_message(Time(1), server(0), message(1, append((1, 1), entries, 1)));
    let (_, written) = sent_and_written(&mut raft);
    let completed_at = Time(0) + ms(15_000);
    raft.handle_persisted(completed_at, written[0].ticket);
    raft.handle_timeout(completed_at);
    let next = raft.poll_timeout().expect("an election timer is pending");
    assert!(next <= completed_at + ms(1200), "the next election is not until {next}");
}

#[test]
fn slow_disks_elect_a_leader() {
    for disk in [100, 700, 1300, 3000] {
        for seed in 0..20 {
            let mut cluster = Cluster::with_voters(3, 3, seed);
            cluster.run(ms(500));
            let old = cluster.leader().unwrap();
            cluster.conditions.disk = (ms(disk), ms(disk + disk / 5));
            cluster.crash(old);
            cluster.run(ms(200));
            let live = (0..3).filter(|slot| *slot != old).map(server).collect();
            cluster.set_live(&live);
            cluster.run(ms(3000 + 12 * disk));
            assert!(cluster.leader().is_some(), "{disk} ms per write, seed {seed}");
        }
    }
}
