//! Randomized fault injection, one run per seed. The harness checks Raft's safety properties.

use std::collections::BTreeSet;
use std::time::Duration;

use dlc_types::ServerId;

use super::harness::{Cluster, Conditions, ms, server};
use crate::{Config, Entry, Payload, Role};

/// Injects, changes or heals one random fault.
fn inject_fault(cluster: &mut Cluster) {
    let count = cluster.hosts.len();
    let slot = cluster.rng.below(count as u64) as usize;
    match cluster.rng.below(16) {
        0..=1 if cluster.is_up(slot) => cluster.crash(slot),
        0..=2 => {
            let down = (0..count).find(|slot| !cluster.is_up(*slot));
            if let Some(down) = down {
                cluster.start(down);
            }
        }
        3 => {
            let down: Vec<usize> = (0..count).filter(|slot| !cluster.is_up(*slot)).collect();
            for slot in down {
                cluster.start(slot);
            }
        }
        4 => {
            cluster.cut_links.clear();
            cluster.isolate(&[slot]);
        }
        5 => {
            let side: Vec<usize> = (0..count).filter(|_| cluster.rng.chance(50)).collect();
            cluster.cut_links.clear();
            cluster.isolate(&side);
        }
        6 => {
            let other = cluster.rng.below(count as u64) as usize;
            cluster.cut_links.insert((slot, other));
        }
        7 | 12 => cluster.cut_links.clear(),
        8 => {
            let rng = &mut cluster.rng;
            cluster.conditions = Conditions {
                loss: rng.below(30),
                delayed: rng.below(20),
                duplicated: rng.below(30),
                delay: (Duration::ZERO, ms(1 + rng.below(150))),
                disk: (Duration::ZERO, ms(1 + rng.below(100))),
            };
        }
        9 => cluster.conditions = Conditions::good(),
        10 => {
            let mut live: BTreeSet<ServerId> =
                (0..count).filter(|slot| cluster.is_up(*slot)).map(server).collect();
            if cluster.rng.chance(30) {
                live.remove(&server(slot));
            }
            cluster.set_live(&live);
        }
        11 => {
            // Both branches pause the server, but only `stall` tells it about the pause afterwards.
            let span = ms(cluster.rng.below(2000));
            if cluster.rng.chance(50) {
                cluster.stall(slot, span)
            } else {
                cluster.hosts[slot].paused_until = cluster.now + span
            }
        }
        _ => {
            for _ in 0..4 {
                change_random_voter(cluster);
            }
        }
    }
}

/// Adds or removes a random voter. The request may go to a partitioned leader that does not know
/// yet that it was deposed.
fn change_random_voter(cluster: &mut Cluster) {
    let count = cluster.hosts.len() as u64;
    let preferred = cluster.rng.below(count) as usize;
    let leader = (0..count as usize)
        .filter(|slot| cluster.is_up(*slot) && cluster.raft(*slot).role() == Role::Leader)
        .max_by_key(|slot| (*slot == preferred, cluster.raft(*slot).term()));
    let Some(leader) = leader else {
        return;
    };
    let mut voters: BTreeSet<ServerId> = cluster.raft(leader).voters().iter().cloned().collect();
    let server = server(cluster.rng.below(count) as usize);
    let removed = voters.len() > 2 && cluster.rng.chance(50) && voters.remove(&server);
    if !removed {
        voters.insert(server);
    }
    cluster.change_voters(leader, voters);
}

/// Interleaves `rounds` random faults with proposals and reads, then heals and checks the cluster.
fn run_random_faults(seed: u64, rounds: usize) -> Cluster {
    let count = 3 + (seed % 4) as usize;
    let mut config = Config::default();
    // A third of the seeds use tiny limits, to exercise flow control.
    if seed.is_multiple_of(3) {
        config.entries_bytes_max = 100;
        config.in_flight_max = 1 + (seed % 5) as usize;
        config.writes_max = 1 + (seed % 7) as usize;
        config.promotion_lag_max = 4;
    }
    // Odd seeds compact their logs, and send snapshots in many small chunks.
    if seed % 2 == 1 {
        config.retained_bytes = [0, 200][seed as usize / 2 % 2];
        config.chunk_bytes = 1 + (seed % 100) as usize;
        config.chunk_timeout = ms(300);
    }
    let mut cluster = Cluster::with_config(config, count, seed);
    cluster.run(ms(100));
    for round in 0..rounds {
        if round < 2 * count {
            change_random_voter(&mut cluster);
        } else {
            inject_fault(&mut cluster);
        }
        // The duration of the round in milliseconds. Each step below runs for a quarter of it.
        let length = cluster.rng.below(if round % 3 == 0 { 1500 } else { 200 });
        for _ in 0..4 {
            for slot in 0..count {
                if cluster.rng.chance(60) {
                    cluster.propose(slot);
                }
                if cluster.rng.chance(30) {
                    cluster.read(slot);
                }
                if seed % 2 == 1 && cluster.rng.chance(5) {
                    cluster.compact(slot);
                }
            }
            cluster.run(Duration::from_micros(250 * length));
        }
        if round % 8 == 0 {
            cluster.check_log_matching();
        }
    }
    cluster.heal_and_check();
    cluster
}

/// Repeatedly crashes leaders in the middle of replication, as in figure 8 of the Raft paper.
fn crash_leaders(seed: u64) {
    let config = Config { entries_bytes_max: 1, ..Config::default() };
    let mut cluster = Cluster::with_config(config, 5, seed);
    for size in 1..=5 {
        cluster.resize_voters(size);
    }
    cluster.conditions.delay = (Duration::ZERO, ms(20));
    for _ in 0..30 {
        for _ in 0..300 {
            cluster.run(ms(10));
            if cluster.leader().is_some() {
                break;
            }
        }
        let span = ms(cluster.rng.below(60));
        cluster.run(span);
        let Some(leader) = cluster.leader() else {
            continue;
        };
        for _ in 0..cluster.rng.below(3) {
            cluster.propose(leader);
        }
        let span = ms(cluster.rng.below(20));
        cluster.run(span);
        let down = (0..5).filter(|slot| !cluster.is_up(*slot)).collect::<Vec<_>>();
        cluster.crash(leader);
        if let Some(back) = down.first() {
            cluster.start(*back);
        }
        if cluster.rng.chance(30) {
            cluster.start(leader);
        }
    }
    cluster.heal_and_check();
}

#[test]
fn no_entry_is_lost_when_leaders_crash_repeatedly() {
    let seeds: u64 = std::env::var("RAFT_SEEDS").map_or(200, |n| n.parse().unwrap());
    for seed in 0..seeds {
        let run = std::panic::catch_unwind(|| crash_leaders(seed));
        assert!(run.is_ok(), "seed {seed} failed");
    }
}

fn run_seed(seed: u64) -> Cluster {
    let run = std::panic::catch_unwind(|| run_random_faults(seed, 80));
    run.unwrap_or_else(|_| panic!("seed {seed} failed; run it alone with RAFT_SEED={seed}"))
}

#[test]
fn safety_holds_under_random_faults() {
    if let Ok(seed) = std::env::var("RAFT_SEED") {
        run_seed(seed.parse().unwrap());
        return;
    }
    let seeds: u64 = std::env::var("RAFT_SEEDS").map_or(600, |n| n.parse().unwrap());
    let mut committed = 0_u64;
    let mut reads = 0_u64;
    let mut voters = 0_u64;
    let mut restored = 0_u64;
    for seed in 0..seeds {
        let cluster = run_seed(seed);
        committed += cluster.committed.len() as u64;
        reads += cluster.counts.reads_ready;
        restored += cluster.counts.restored;
        let is_change = |entry: &Entry| matches!(entry.payload, Payload::Voters(_));
        voters += cluster.committed.iter().filter(|(e, _)| is_change(e)).count() as u64;
    }
    let summary = format!(
        "{seeds} runs: {committed} entries, {reads} reads, {voters} configuration changes, \
         {restored} snapshots restored"
    );
    println!("{summary}");
    // Guard against runs that pass only because little happened.
    let is_enough = committed > 100 * seeds && reads > 20 * seeds && voters > 3 * seeds;
    assert!(is_enough && 2 * restored > seeds, "{summary}");
}

/// Pauses all servers as if they were applying a slow entry, the leader slightly longer than the
/// rest, and returns whether the leader survives. If `is_reported`, each server is told how long it
/// was paused.
fn leader_survives_pause(seed: u64, is_reported: bool) -> bool {
    let mut cluster = Cluster::with_voters(5, 5, seed);
    let leader = cluster.leader().expect("a leader");
    let term = cluster.raft(leader).term();
    let work = ms(300) + ms(cluster.rng.below(1500));
    for slot in 0..5 {
        let own = if slot == leader { work + ms(250) } else { work - ms(cluster.rng.below(100)) };
        if is_reported {
            cluster.stall(slot, own)
        } else {
            cluster.hosts[slot].paused_until = cluster.now + own
        }
    }
    cluster.run(ms(5000));
    cluster.leader() == Some(leader) && cluster.raft(leader).term() == term
}

#[test]
fn pause_of_all_servers_does_not_depose_the_leader() {
    let survived =
        |is_reported| (0..200).filter(|seed| leader_survives_pause(*seed, is_reported)).count();
    assert_eq!(survived(true), 200);
    assert!(survived(false) < 150, "the scenario is too mild to detect a regression");
}

/// Verifies that the harness detects these failpoints. The whole-cluster simulation triggers them
/// too rarely.
#[cfg(feature = "failpoints")]
#[test]
fn failpoints_are_caught() {
    use dlc_types::failpoints;
    use dlc_types::failpoints::Failpoint;
    for failpoint in [
        Failpoint::AckBeforeFsync,
        Failpoint::VoteTwice,
        Failpoint::TermNotPersisted,
        Failpoint::VoteForShorterLog,
        Failpoint::CommitPriorTermEntry,
        Failpoint::PrematureVoterChange,
        Failpoint::SnapshotBeforeFsync,
        Failpoint::ReadWithoutConfirmation,
        Failpoint::WipedVoterVotes,
    ] {
        failpoints::activate(Some(failpoint));
        let caught = (0..2000).find(|seed| {
            let found = std::panic::catch_unwind(|| {
                crash_leaders(*seed);
                super::elections::wipe_a_voter(*seed);
                run_random_faults(*seed, 80);
            });
            found.is_err()
        });
        failpoints::activate(None);
        let seed = caught.unwrap_or_else(|| panic!("{failpoint:?} was not caught"));
        println!("{failpoint:?} was caught at seed {seed}");
    }
}
