//! Failure detector accuracy: no live member is removed (guarantee P2).

use std::time::Duration;

use dlc_membership::*;
use dlc_protocol::types::*;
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

/// `HOURS` sets the simulated node-hours per configuration.
#[test]
fn loss_pauses_and_broken_links_remove_nobody() {
    let hours: u64 = std::env::var("HOURS").map_or(2, |hours| hours.parse().unwrap());
    let mut settings = Vec::new();
    for fault in [Fault::None, Fault::NoTcp, Fault::Pauses, Fault::OneWay] {
        for size in [2, 6, 10, 100] {
            // Two members cannot tell which of them has the broken link.
            if fault != Fault::OneWay || size > 2 {
                settings.extend([0, 3, 10, 20, 30].map(|loss| (fault, size, loss)));
            }
        }
    }
    settings.into_par_iter().for_each(|(fault, size, loss)| {
        let mut cluster = Cluster::new(90_000 + loss);
        cluster.metered = false;
        cluster.form(size);
        (cluster.loss, cluster.duplicates) = (loss, 5);
        cluster.probes_connect = fault != Fault::NoTcp;
        let mut rng = Rng::new(loss);
        let end = cluster.now + secs(hours * 3600) / size as u32;
        while cluster.now < end {
            let span = inject(&mut cluster, fault, size, &mut rng);
            cluster.run(span.min(end.since(cluster.now)));
        }
        let removed = cluster.removals();
        assert!(removed.is_empty(), "{fault:?}, {size} members, {loss} % loss: {removed:?}");
    });
}

/// Injects the next fault, and returns the time until the following one.
fn inject(cluster: &mut Cluster, fault: Fault, size: usize, rng: &mut Rng) -> Duration {
    let mut pick = || Cluster::addr(rng.below(size as u64) as usize);
    let (one, other) = (pick(), pick());
    match fault {
        Fault::None | Fault::NoTcp => secs(3600),
        Fault::Pauses => {
            // Two overlapping pauses could exceed 1 s.
            if cluster.nodes[&one].paused_until < cluster.now {
                cluster.pause(one, rng.span(millis(0), millis(1000)));
            }
            rng.span(millis(0), millis(20_000) / size as u32)
        }
        Fault::OneWay => {
            cluster.cut = [(one, other)].into();
            rng.span(secs(5), secs(60))
        }
    }
}

#[test]
fn a_long_paused_member_removes_nobody_and_returns() {
    let mut cluster = Cluster::formed(530, 6);
    let paused = Cluster::addr(2);
    cluster.pause(paused, secs(20));
    cluster.detection(&[], secs(1)).expect("there are no victims to wait for");
    cluster.run(secs(10));
    let gone: Vec<NodeId> = cluster.removals().iter().map(|s| s.node.clone()).collect();
    assert_eq!(gone, vec![name("n2"); 5], "all five other members must remove it");
    cluster.run(secs(15));
    assert!(cluster.agreed(6), "the paused member did not rejoin");
    let blamed: Vec<&ViewChange> =
        cluster.view_changes.iter().filter(|seen| seen.gone && seen.observer == paused).collect();
    assert!(blamed.is_empty(), "the paused member removed others: {blamed:?}");
    assert_eq!(cluster.core(paused).stats().pauses, 1, "the pause must be counted once");
    assert!(cluster.emitted(paused, |output| matches!(output, Output::Incarnation(_))));
}

#[test]
fn one_way_links_and_a_deaf_member_remove_nobody_else() {
    // The first node cannot reach the second one, but indirect probes can.
    let mut cluster = Cluster::formed(540, 6);
    cluster.probes_connect = false;
    let order = cluster.in_ring_order();
    cluster.cut.insert((order[0], order[1]));
    cluster.run(secs(120));
    assert_eq!(cluster.removals(), Vec::<&ViewChange>::new());
    let accusations = cluster.nodes.values().map(|p| p.core.stats().accusations);
    assert_eq!(accusations.sum::<u64>(), 0, "no member may be suspected either");
    // A member that receives nothing accuses all others. Only that member may be removed.
    let mut cluster = Cluster::formed(541, 6);
    let deaf = Cluster::addr(3);
    for addr in cluster.running() {
        cluster.cut.insert((addr, deaf));
    }
    cluster.run(secs(60));
    for seen in cluster.removals() {
        let own_doing = seen.observer == deaf;
        assert!(own_doing || seen.node == name("n3"), "{seen:?}");
    }
    cluster.cut.clear();
    cluster.run(secs(20));
    assert!(cluster.agreed(6));
}
