//! Tests with stalled and slow disks.

use super::harness::{Cluster, ms, server};
use super::{append, entry, message, one_of_three, sent_and_written};
use crate::quorum::copies_needed;
use crate::*;

#[test]
fn a_leader_whose_disk_hangs_hands_over() {
    for count in [3, 5, 7] {
        let mut cluster = Cluster::with_voters(count, count, 1);
        cluster.run(ms(500));
        let old = cluster.leader().unwrap();
        cluster.hanging_disks.insert(old);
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
fn a_leader_without_successor_keeps_answering_reads() {
    let mut cluster = Cluster::with_voters(3, 3, 1);
    cluster.run(ms(500));
    let leader = cluster.leader().unwrap();
    cluster.hanging_disks.extend(0..3);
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
fn no_answer_waits_for_a_disk_that_hangs() {
    for (count, hung) in [(3, 1), (4, 1), (5, 1), (5, 2), (7, 3)] {
        let mut cluster = Cluster::with_voters(count, count - 1 + count % 2, 1);
        cluster.run(ms(500));
        let leader = cluster.leader().unwrap();
        let others = (0..count).filter(|slot| *slot != leader);
        cluster.hanging_disks.extend(others.take(hung));
        let index = cluster.propose(leader).unwrap();
        cluster.run(ms(2000));
        let is_enough = count - hung >= copies_needed(count);
        let durable = cluster.hosts[leader].durable;
        assert_eq!(durable >= index.0, is_enough, "{hung} of {count} disks are stalled");
        cluster.run(ms(2500));
        let durable = cluster.hosts[leader].durable;
        assert!(durable >= index.0, "{hung} of {count} disks are stalled");
        // Disks that recover count toward durability again.
        cluster.hanging_disks.clear();
        cluster.run(ms(500));
        cluster.heal_and_check();
    }
}

#[test]
fn a_disk_that_hung_delays_no_election() {
    let mut core = one_of_three(1);
    let entries = vec![entry(1, 2, Payload::Empty)];
    core.handle_message(Time(1), server(0), message(1, append((1, 1), entries, 1)));
    let (_, written) = sent_and_written(&mut core);
    let answers = Time(0) + ms(15_000);
    core.handle_persisted(answers, written[0].ticket);
    core.handle_timeout(answers);
    let next = core.poll_timeout().expect("an election timer is pending");
    assert!(next <= answers + ms(1200), "the next election is not until {next}");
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
