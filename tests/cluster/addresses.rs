//! Machines whose IP address changes or is assigned late, and cloned machines.

use std::collections::BTreeSet;
use std::path::Path;

use test_support::namespaces::{addr, run_in_hub, set_address};
use test_support::{Cluster, TIMEOUT, namespaces, wait_until};

const NODES: usize = 4;

#[test]
fn machines_that_move_wake_late_or_are_copied() {
    if !namespaces::is_in_hub() {
        let test_name = "machines_that_move_wake_late_or_are_copied";
        return run_in_hub("machines that move", &[test_name], NODES + 1);
    }
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = namespaces::cluster(dir.path(), NODES);
    std::fs::write(dir.path().join("in"), "1").unwrap();
    cluster.ok("n1", &["put", "in", "before"]);

    check_address_change(&mut cluster);
    check_cloned_data_directory(&mut cluster, dir.path());
    check_power_cut(&mut cluster, dir.path());
}

/// Waits until all nodes are members and reach each other, then checks a `put` on each of `nodes`.
fn assert_works(cluster: &Cluster, nodes: &[&str], prefix: &str) {
    cluster.wait_for_voters();
    let addrs: BTreeSet<String> =
        cluster.nodes.values().map(|node| node.addr.to_string()).collect();
    for node in cluster.nodes.keys() {
        wait_until(&format!("{node} reaches {addrs:?}"), TIMEOUT, || {
            let members = cluster.members(node);
            let reached = members.iter().filter(|member| member["reachable"] == true);
            addrs == reached.map(|member| member["addr"].as_str().unwrap().into()).collect()
        });
    }
    for node in nodes {
        let file = format!("{prefix}-{node}");
        cluster.ok(node, &["put", "in", &file]);
        wait_until(&file, TIMEOUT, || cluster.holders(node, &file).len() == NODES);
    }
}

/// Checks that the cluster still works after the running machine 3 gets a new, unused address.
fn check_address_change(cluster: &mut Cluster) {
    set_address(3, 3, false);
    set_address(3, 9, true);
    cluster.nodes.get_mut("n3").unwrap().addr = addr(9);
    assert_works(cluster, &["n3", "n1"], "moved");
}

/// Checks that machine 5, a clone of machine 4 and its data directory, joins as a separate node.
fn check_cloned_data_directory(cluster: &mut Cluster, dir: &Path) {
    cluster.kill("n4");
    let copied = std::process::Command::new("cp");
    let copied = { copied }.arg("-r").args([dir.join("n4"), dir.join("n4-copy")]).status();
    assert!(copied.unwrap().success());
    for (index, data_dir) in [(4, "n4"), (5, "n4-copy")] {
        let node = namespaces::start_node(dir, "n4", data_dir, index);
        cluster.nodes.insert(data_dir.into(), node);
        // If both started at once, either could keep the name.
        cluster.wait_for_voters();
    }
    assert_works(cluster, &["n4", "n4-copy", "n1"], "copied");
    let names = cluster.members("n1").into_iter();
    let names: Vec<_> = names.map(|member| member["name"].clone()).collect();
    assert_eq!(names, ["n1", "n2", "n3", "n4", "n4-2"]);
}

/// Checks recovery from a power cut, after which all machines boot before the DHCP server and so
/// start without addresses.
fn check_power_cut(cluster: &mut Cluster, dir: &Path) {
    cluster.introducer.kill();
    cluster.kill_all(&["n1", "n2", "n3", "n4", "n4-copy"]);
    let machines = [(1, 1), (2, 2), (3, 9), (4, 4)];
    let set_all = |is_assigned| {
        for (index, address_index) in machines {
            set_address(index, address_index, is_assigned);
        }
    };
    set_all(false);
    cluster.introducer = namespaces::start_introducer(dir);
    for (index, address_index) in machines {
        let name = format!("n{index}");
        let mut node = namespaces::start_node(dir, &name, &name, index);
        node.addr = addr(address_index);
        cluster.nodes.insert(name, node);
    }
    for node in cluster.nodes.keys() {
        wait_until(&format!("{node} waits for a network"), TIMEOUT, || {
            let log = std::fs::read_to_string(dir.join(format!("{node}.log"))).unwrap();
            log.contains("waiting for a network")
        });
    }
    set_all(true);
    assert_works(cluster, &["n1", "n3"], "woken");
    for node in ["n1", "n3"] {
        cluster.ok(node, &["get", "before", "out"]);
    }
}
