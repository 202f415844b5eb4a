//! Failure detector accuracy: no live member is removed (guarantee P2).

use std::time::Duration;

use dlc_membership::*;
use dlc_types::*;
use rayon::prelude::*;

use crate::harness::*;

/// The fault that is injected in addition to packet loss.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    /// All TCP connections between members fail.
    NoTcp,
    /// Each process is paused for up to 1 s every 10 s.
    Pauses,
    /// At any time, one link is blocked in one direction.
    OneWay,
}

/// Checks that no live member is removed, for several faults, cluster sizes and loss rates. `HOURS`
/// sets the simulated node-hours per configuration.
#[test]
fn loss_pauses_and_broken_links_remove_nobody() {
    let hours: u64 = std::env::var("HOURS").map_or(2, |hours| hours.parse().unwrap());
    let mut configurations = Vec::new();
    for fault in [Fault::None, Fault::NoTcp, Fault::Pauses, Fault::OneWay] {
        for size in [2, 6, 10, 100] {
            // Two members cannot tell which of them has the broken link.
            if fault != Fault::OneWay || size > 2 {
                configurations.extend([0, 3, 10, 20, 30].map(|loss| (fault, size, loss)));
            }
        }
    }
    configurations.into_par_iter().for_each(|(fault, size, loss)| {
        let mut cluster = Cluster::new(90_000 + loss);
        cluster.metered = false;
        cluster.form(size);
        cluster.loss = loss;
        cluster.duplicates = 5;
        cluster.probes_connect = fault != Fault::NoTcp;
        let mut rng = Rng::new(loss);
        let end = cluster.now + secs(hours * 3600) / size as u32;
        while cluster.now < end {
            let duration = inject(&mut cluster, fault, size, &mut rng);
            cluster.run(duration.min(end.since(cluster.now)));
        }
        let removed = cluster.removals();
        assert!(removed.is_empty(), "{fault:?}, {size} members, {loss} % loss: {removed:?}");
    });
}

/// Injects the next fault, and returns the time until the following fault.
fn inject(cluster: &mut Cluster, fault: Fault, size: usize, rng: &mut Rng) -> Duration {
    let mut pick = || Cluster::addr(rng.below(size as u64) as usize);
    let one = pick();
    let other = pick();
    match fault {
        Fault::None | Fault::NoTcp => secs(3600),
        Fault::Pauses => {
            // Two overlapping pauses could exceed 1 s.
            if cluster.nodes[&one].paused_until < cluster.now {
                cluster.pause(one, rng.duration_between(millis(0), millis(1000)));
            }
            rng.duration_between(millis(0), millis(20_000) / size as u32)
        }
        Fault::OneWay => {
            cluster.blocked_links = [(one, other)].into();
            rng.duration_between(secs(5), secs(60))
        }
    }
}

#[test]
fn a_long_paused_member_removes_nobody_and_returns() {
    let mut cluster = Cluster::formed(530, 6);
    let paused = Cluster::addr(2);
    cluster.pause(paused, secs(20));
    cluster.run(secs(10));
    let removed: Vec<NodeId> = cluster.removals().iter().map(|s| s.node.clone()).collect();
    assert_eq!(removed, vec![node_id("n2"); 5], "all five other members must remove it");
    cluster.run(secs(15));
    assert!(cluster.has_converged(6), "the paused member did not rejoin");
    let false_removals: Vec<&ViewChange> = cluster
        .view_changes
        .iter()
        .filter(|change| change.is_removal && change.observer == paused)
        .collect();
    assert!(false_removals.is_empty(), "the paused member removed others: {false_removals:?}");
    assert_eq!(cluster.membership(paused).stats().pauses, 1, "the pause must be counted once");
    assert!(cluster.has_emitted(paused, |output| matches!(output, Output::SaveIncarnation(_))));
}

#[test]
fn one_way_links_and_a_deaf_member_remove_nobody_else() {
    // The first node cannot reach the second one, but indirect probes can.
    let mut cluster = Cluster::formed(540, 6);
    cluster.probes_connect = false;
    let order = cluster.in_ring_order();
    cluster.blocked_links.insert((order[0], order[1]));
    cluster.run(secs(120));
    assert_eq!(cluster.removals(), Vec::<&ViewChange>::new());
    let accusations = cluster.nodes.values().map(|p| p.membership.stats().accusations);
    assert_eq!(accusations.sum::<u64>(), 0, "no member may be suspected either");
    // A member that receives nothing accuses all others. Only that member may be removed.
    let mut cluster = Cluster::formed(541, 6);
    let deaf = Cluster::addr(3);
    for addr in cluster.running() {
        cluster.blocked_links.insert((addr, deaf));
    }
    cluster.run(secs(60));
    for change in cluster.removals() {
        let is_by_deaf_member = change.observer == deaf;
        assert!(is_by_deaf_member || change.node == node_id("n3"), "{change:?}");
    }
    cluster.blocked_links.clear();
    cluster.run(secs(20));
    assert!(cluster.has_converged(6));
}
