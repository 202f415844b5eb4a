//! Nodes must become members although their addresses are assigned late, change, or are unreachable
//! for a time (guarantee P15).

use std::net::SocketAddr;

use crate::harness::*;

#[test]
fn a_member_with_a_new_address_stays_the_same_member() {
    for seed in 0..20 {
        let mut cluster = Cluster::formed(30_000 + seed, 5);
        let old = Cluster::addr(seed as usize % 5);
        let new = Cluster::addr(77);
        let storage = cluster.membership(old).me().storage;
        cluster.run(millis(seed * 50));
        cluster.change_address(old, new);
        assert!(cluster.run_until(secs(5), |cluster| cluster.has_converged(5)));
        cluster.run(secs(10));
        assert!(cluster.has_converged(5), "seed {seed}");
        assert_eq!(cluster.membership(new).me().storage, storage);
    }
}

/// No machine has an address when its node starts, as after a power cut if the router boots last.
#[test]
fn nodes_without_a_network_wait_for_it() {
    for seed in 0..20 {
        let mut cluster = Cluster::formed(31_000 + seed, 5);
        let id = cluster.id();
        for addr in cluster.running() {
            cluster.crash(addr);
        }
        let unspecified = |index: usize| SocketAddr::from(([0, 0, 0, 0], index as u16 + 1));
        for index in 0..5 {
            cluster.restart_at(Cluster::addr(index), unspecified(index), false);
        }
        cluster.start_introducer(0);
        cluster.run(secs(60));
        let status = cluster
            .membership(unspecified(0))
            .join_status()
            .expect("node is waiting to join")
            .to_string();
        assert!(status.contains("no address"), "{status}");
        for index in 0..5 {
            cluster.run(millis(seed * 20));
            cluster.change_address(unspecified(index), Cluster::addr(index));
        }
        // A node may have no one to contact but itself.
        if seed % 2 == 0 {
            cluster.stop_introducer(0);
        }
        assert!(cluster.run_until(secs(15), |cluster| cluster.has_converged(5)), "seed {seed}");
        assert_eq!(cluster.id(), id);
    }
}

#[test]
fn unreachable_node_is_not_admitted_and_reports_the_port_to_open() {
    let mut cluster = Cluster::formed(32_000, 4);
    cluster.probes_connect = false;
    let node = cluster.start_node(9);
    cluster.run(secs(20));
    assert!(cluster.has_converged(4));
    let status =
        cluster.membership(node).join_status().expect("node is waiting to join").to_string();
    assert!(status.contains("Open port 7000 for TCP and UDP"), "{status}");
    // An operator opens the firewall.
    cluster.probes_connect = true;
    assert!(cluster.run_until(secs(10), |cluster| cluster.has_converged(5)));
}

/// Found by the chaos test: each restart added the live members once more, and these duplicates
/// took the places of the members that were really missing.
#[test]
fn a_restarted_node_saves_each_contact_once() {
    let mut cluster = Cluster::formed(34_000, 5);
    let addr = Cluster::addr(2);
    cluster.crash(addr);
    cluster.restart(addr, false);
    assert!(
        cluster.run_until(secs(15), |cluster| cluster.membership(addr).view().members.len() == 5)
    );
    let mut contacts = cluster.membership(addr).member_addrs();
    contacts.sort();
    assert_eq!(contacts, Vec::from_iter((0..5).map(Cluster::addr)));
}
