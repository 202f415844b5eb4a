//! Joining, leaving and rejoining while introducers start and stop.

use dlc_membership::*;
use dlc_messages::membership::{Datagram, MemberDatagram, Message, RecipientTag, SenderTag};
use dlc_types::*;

use crate::harness::*;

#[test]
fn a_join_waits_with_a_message_while_no_introducer_is_up() {
    let mut cluster = Cluster::new(2);
    cluster.start_introducer(0);
    cluster.stop_introducer(0);
    let node = cluster.start_node(0);
    cluster.run(secs(20));
    let status = cluster.membership(node).join_status().unwrap().to_string();
    let expected = "waiting for an introducer or a member at 10.0.0.0:6000. Start it";
    assert!(status.starts_with(expected), "{status}");
    assert_eq!(cluster.bytes_sent, 0);
    cluster.start_introducer(0);
    cluster.run(millis(1500));
    let status = cluster.membership(node).join_status().unwrap().to_string();
    assert!(status.contains("just started"), "{status}");
    assert!(cluster.run_until(secs(4), |cluster| cluster.has_converged(1)));
}

/// A disturbance that a test case applies to the cluster.
type Event = fn(&mut Cluster);

#[test]
fn a_restarted_node_rejoins_regardless_of_introducer_state() {
    // Each case: the event, the node's downtime in milliseconds, and the rejoin limit in seconds.
    let cases: [(Event, u64, u64); 3] = [
        (|_| {}, 20, 2),
        (|cluster| cluster.stop_introducer(0), 10_000, 5),
        (restart_introducer_in_another_cluster, 2_000, 5),
    ];
    for (seed, (event, downtime, limit)) in (700..).zip(cases) {
        let mut cluster = Cluster::formed(seed, 5);
        event(&mut cluster);
        cluster.run(secs(3));
        cluster.crash(Cluster::addr(1));
        cluster.run(millis(downtime));
        cluster.restart(Cluster::addr(1), false);
        let has_rejoined = cluster.run_until(secs(limit), |cluster| cluster.has_converged(5));
        // Delayed updates about the old process must have no effect.
        cluster.run(secs(10));
        assert!(has_rejoined && cluster.has_converged(5), "seed {seed}");
    }
}

#[test]
fn a_new_node_joins_regardless_of_introducer_state() {
    let wiped: Event = |cluster| cluster.start_introducer(0);
    let known_to_one_member: Event = |cluster| {
        let others: Vec<_> = (1..5).map(Cluster::addr).collect();
        let introducer = Cluster::introducer_addr(0);
        cluster.partition(&others, &[introducer]);
        cluster.start_introducer(0);
        cluster.run(millis(1600));
    };
    // The members only know the introducer's previous address.
    let moved: Event = |cluster| {
        cluster.stop_introducer(0);
        cluster.run(secs(20));
        cluster.start_introducer(2);
    };
    let cases = [(wiped, 5), (known_to_one_member, 4), (moved, 10)];
    for (seed, (event, limit)) in (760..).zip(cases) {
        let mut cluster = Cluster::formed(seed, 5);
        event(&mut cluster);
        cluster.start_node(7);
        let has_joined = cluster.run_until(secs(limit), |cluster| cluster.has_converged(6));
        assert!(has_joined && cluster.removals().is_empty(), "seed {seed}");
    }
}

/// Restarts the first introducer, and announces a member of another cluster to it.
fn restart_introducer_in_another_cluster(cluster: &mut Cluster) {
    cluster.start_introducer(0);
    let announcement = Datagram::Member(MemberDatagram {
        to: RecipientTag::of(ClusterId(5), None),
        from: SenderTag::of(&cluster.membership(Cluster::addr(0)).me().server_id()),
        incarnation: Incarnation(1),
        message: Message::Announce { addr: Cluster::addr(200), digest: [0; 8] },
        updates: Vec::new(),
    });
    let now = cluster.now;
    let addr = Cluster::introducer_addr(0);
    let introducer = cluster.introducers.get_mut(&addr).unwrap();
    let from = Cluster::addr(200);
    introducer.state_machine.handle_datagram(now, from, announcement);
}

#[test]
fn an_introducer_that_asks_to_wait_outweighs_one_of_another_cluster() {
    let mut cluster = Cluster::new(717);
    cluster.start_introducer(1);
    cluster.form(1);
    let addr = Cluster::addr(0);
    let id = cluster.id();
    cluster.crash(addr);
    restart_introducer_in_another_cluster(&mut cluster);
    cluster.start_introducer(1);
    cluster.restart(addr, false);
    assert!(cluster.run_until(secs(8), |cluster| cluster.has_converged(1)));
    assert_eq!(cluster.id(), id);
}

#[test]
fn leaving_is_not_a_failure() {
    let mut cluster = Cluster::formed(750, 6);
    let leaver = Cluster::addr(4);
    cluster.leave(leaver);
    assert!(cluster.run_until(secs(1), |cluster| cluster.has_converged(5)));
    cluster.run(secs(10));
    assert!(cluster.has_emitted(leaver, |output| *output == Output::Left));
    for process in cluster.nodes.values() {
        assert_eq!(process.membership.stats().accusations, 0, "no member may be accused");
        assert_eq!(process.membership.stats().removals, 0);
    }
    // The node may join again.
    cluster.restart(leaver, false);
    assert!(cluster.run_until(secs(3), |cluster| cluster.has_converged(6)));
}

#[test]
fn several_introducers_serve_one_cluster() {
    let mut cluster = Cluster::new(770);
    cluster.start_introducer(0);
    cluster.start_introducer(1);
    (0..3).for_each(|index| {
        cluster.start_node(index);
    });
    assert!(cluster.run_until(secs(10), |cluster| cluster.has_converged(3)));
    cluster.stop_introducer(0);
    (3..6).for_each(|index| {
        cluster.start_node(index);
    });
    assert!(cluster.run_until(secs(5), |cluster| cluster.has_converged(6)));
}

#[test]
fn a_second_introducer_never_bootstraps_a_cluster() {
    let mut cluster = Cluster::new(780);
    cluster.start_introducer(0);
    cluster.start_introducer(1);
    cluster.stop_introducer(0);
    let node = cluster.start_node(0);
    cluster.run(secs(20));
    assert!(!cluster.membership(node).is_member());
    let status = cluster.membership(node).join_status().unwrap().to_string();
    assert!(status.contains("knows no member"), "{status}");
}

/// The first machine loses its disk and bootstraps a new cluster before the others return.
#[test]
fn members_find_each_other_although_their_introducer_serves_a_new_cluster() {
    let mut cluster = Cluster::formed(786, 5);
    let id = cluster.id();
    cluster.running().into_iter().for_each(|addr| cluster.crash(addr));
    cluster.run(secs(20));
    cluster.start_introducer(0);
    cluster.restart(Cluster::addr(0), true);
    cluster.run(secs(9));
    assert_ne!(cluster.membership(Cluster::addr(0)).cluster(), id, "expected a new cluster");
    for index in 1..5 {
        cluster.restart(Cluster::addr(index), false);
    }
    cluster.run(secs(15));
    for index in 1..5 {
        let core = cluster.membership(Cluster::addr(index));
        assert_eq!((core.cluster(), core.view().members.len()), (id, 4));
    }
}

#[test]
fn a_silent_cluster_is_not_replaced_by_a_new_one() {
    let mut cluster = Cluster::formed(790, 3);
    for addr in cluster.running() {
        cluster.silence(addr);
    }
    cluster.run(secs(12));
    let newcomer = cluster.start_node(7);
    cluster.run(secs(10));
    let status = cluster.membership(newcomer).join_status().unwrap().to_string();
    assert!(status.contains("is responding"), "{status}");
    // One of the old members returns. The new node joins the same cluster.
    cluster.restart(Cluster::addr(1), false);
    assert!(cluster.run_until(secs(6), |cluster| cluster.has_converged(2)));
}

#[test]
fn a_stopped_member_is_removed_without_a_suspicion() {
    let mut cluster = Cluster::formed(800, 5);
    let stopped = Cluster::addr(2);
    cluster.stop(stopped);
    assert!(cluster.run_until(millis(50), |cluster| cluster.has_converged(4)));
    cluster.run(secs(10));
    for addr in cluster.running() {
        let events = cluster.node(addr).membership.take_events();
        let last = events.iter().rfind(|event| event.member == node_id("n2")).unwrap();
        assert!(last.to_string().starts_with("n2 was stopped"), "{events:?}");
        assert_eq!(cluster.membership(addr).stats().removals, 0);
    }
    cluster.restart(stopped, false);
    assert!(cluster.run_until(secs(3), |cluster| cluster.has_converged(5)));
}

const PODS: usize = 3;

/// Starts a node that hosts an introducer. The node keeps its earlier disk unless `wiped` is set.
fn start_pod(cluster: &mut Cluster, index: usize, wiped: bool) {
    let addr = Cluster::addr(index);
    cluster.start_introducer(index);
    if cluster.nodes.contains_key(&addr) {
        cluster.restart(addr, wiped);
    } else {
        cluster.start_node(index);
    }
    cluster.node(addr).membership.set_bootstrap_quorum(PODS);
    if cluster.membership(addr).cluster().is_some() {
        let introducer = cluster.introducers.get_mut(&Cluster::introducer_addr(index)).unwrap();
        introducer.state_machine.handle_host_has_cluster();
    }
}

#[test]
fn a_node_that_hosts_an_introducer_and_has_lost_its_disk_founds_no_second_cluster() {
    for seed in 810..850 {
        let mut cluster = Cluster::new(seed);
        (0..PODS).for_each(|index| cluster.start_introducer(index));
        (0..PODS).for_each(|index| start_pod(&mut cluster, index, false));
        assert!(cluster.run_until(secs(15), |cluster| cluster.has_converged(PODS)), "seed {seed}");
        let id = cluster.id();
        for index in 0..PODS {
            cluster.crash(Cluster::addr(index));
            cluster.stop_introducer(index);
        }
        // The last announcements of the stopped nodes must not reach the new introducer.
        cluster.run(secs(1));
        start_pod(&mut cluster, 0, true);
        cluster.run(secs(40));
        let status = cluster.membership(Cluster::addr(0)).join_status().unwrap().to_string();
        assert!(status.contains("all 3 introducers"), "seed {seed}: {status}");
        (1..PODS).for_each(|index| start_pod(&mut cluster, index, false));
        assert!(cluster.run_until(secs(20), |cluster| cluster.has_converged(PODS)), "seed {seed}");
        assert_eq!(cluster.membership(Cluster::addr(0)).cluster(), id, "seed {seed}");
    }
}
