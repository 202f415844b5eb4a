//! Each node name belongs to at most one process (guarantee P16).

use std::net::SocketAddr;

use dlc_membership::*;
use dlc_messages::membership::JoinRefusal;
use dlc_types::*;

use crate::harness::*;

#[test]
fn a_live_holder_keeps_its_name() {
    // Each case: whether the newcomer uses a clone of the holder's data directory, whether an
    // introducer is running, and the holder's pause in milliseconds.
    let cases = [(false, true, 0), (true, true, 0), (false, false, 0)];
    let paused = [(false, true, 950); 10];
    for (seed, (is_clone, has_introducer, pause)) in (0..).zip([&paused[..], &cases].concat()) {
        let mut cluster = Cluster::formed(3_000 + seed, 4);
        cluster.run(millis(seed * 97));
        let holder = Cluster::addr(2);
        let twin = Cluster::addr(9);
        let before = cluster.membership(holder).me().clone();
        let mut identity =
            new_identity("n2", if is_clone { before.storage } else { StorageId(77) });
        if !has_introducer {
            cluster.stop_introducer(0);
            identity.members = cluster.running();
        }
        cluster.pause(holder, millis(pause));
        cluster.boot(identity, twin);
        cluster.run(secs(8));
        let reported_holder = match cluster.refusal(twin) {
            Some(JoinRefusal::ClonedDataDirectory { holder, .. }) if is_clone => holder,
            Some(JoinRefusal::NameInUse { holder, .. }) if !is_clone => holder,
            other => panic!("seed {seed}: {other:?}"),
        };
        assert!(*reported_holder == holder && cluster.has_converged(4), "seed {seed}");
        assert_eq!(cluster.membership(holder).me(), &before, "seed {seed}");
    }
}

#[test]
fn a_silent_holder_is_replaced_and_evicted_when_it_resumes() {
    let mut cluster = Cluster::formed(730, 4);
    let holder = Cluster::addr(2);
    // The holder is silent, but not yet removed.
    cluster.silence(holder);
    cluster.run(millis(200));
    let twin = cluster.start_named(8, "n2", StorageId(78));
    assert!(cluster.run_until(secs(2), |cluster| cluster.has_converged(4)));
    assert!(cluster.membership(twin).me().incarnation > Incarnation(1));
    // The holder resumes, learns that its name is taken, and exits.
    cluster.resume(holder);
    cluster.run(secs(10));
    assert!(cluster.has_emitted(holder, |output| matches!(output, Output::Evicted { .. })));
    assert!(cluster.has_converged(4));
}

/// Whether the node at `addr` was refused because its data directory is a clone.
fn is_refused_as_clone(cluster: &Cluster, addr: SocketAddr) -> bool {
    matches!(cluster.refusal(addr), Some(JoinRefusal::ClonedDataDirectory { .. }))
}

#[test]
fn a_clone_detects_the_original_if_both_start_at_once() {
    for seed in 0..20 {
        let mut cluster = Cluster::formed(40_000 + seed, 1);
        let original = Cluster::addr(0);
        let clone = Cluster::addr(7);
        cluster.crash(original);
        cluster.stop_introducer(0);
        cluster.run(secs(60));
        cluster.restart_at(original, clone, false);
        cluster.run(millis(seed * 90));
        cluster.restart(original, false);
        assert!(cluster.run_until(secs(8), |cluster| cluster.has_converged(1)));
        cluster.run(secs(5));
        assert!(is_refused_as_clone(&cluster, clone), "seed {seed}");
        assert!(cluster.membership(original).is_member(), "seed {seed}");
    }
}

/// Each clone has been the sole member of a cluster with the same id.
#[test]
fn one_of_two_live_clones_survives_when_they_meet() {
    for seed in 0..20 {
        let mut cluster = Cluster::formed(41_000 + seed, 1);
        let first = Cluster::addr(0);
        let second = Cluster::addr(7);
        cluster.partition(&[first, Cluster::introducer_addr(0)], &[second]);
        cluster.restart_at(first, second, false);
        cluster.run(secs(30));
        assert!(cluster.membership(first).is_member() && cluster.membership(second).is_member());
        cluster.blocked_links.clear();
        cluster.run(secs(15));
        let refused = [first, second].map(|addr| is_refused_as_clone(&cluster, addr));
        assert!(refused[0] != refused[1], "seed {seed}: {refused:?}");
        assert!(cluster.has_converged(1), "seed {seed}");
    }
}

#[test]
fn concurrent_joins_with_the_same_host_name_get_unique_suffixes() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(42_000 + seed);
        cluster.start_introducer(0);
        for index in 0..6 {
            cluster.start_named(index, "vm", StorageId(index as u128 + 1));
        }
        for _ in 0..1_500 {
            cluster.run(millis(10));
            for index in 0..6 {
                // Like the driver, restart the process under the suggested free name.
                if let Some(JoinRefusal::NameInUse { suggested_name: free, .. }) =
                    cluster.refusal(Cluster::addr(index)).cloned()
                {
                    cluster.start_named(index, free.as_str(), StorageId(index as u128 + 1));
                }
            }
        }
        assert!(cluster.has_converged(6), "seed {seed}");
    }
}
