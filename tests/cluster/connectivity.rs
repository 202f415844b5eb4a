//! Partial connectivity and degraded links between nodes, in network namespaces.

use test_support::namespaces::{addr, command_in, run_in_hub, set_filter};
use test_support::{TIMEOUT, executable, namespaces, wait_until};

const NODES: usize = 4;

#[test]
fn a_put_passes_around_a_cut_link() {
    if !namespaces::is_in_hub() {
        return run_in_hub("a cut link", &["a_put_passes_around_a_cut_link"], NODES);
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = namespaces::cluster(dir.path(), NODES);
    std::fs::write(dir.path().join("local"), vec![7; 2_000_000]).unwrap();
    // Run the client in the node's namespace, because from the hub it would reach all nodes.
    let put_at = |node: usize, name: &str, min_replicas: usize| {
        let mut dlc = command_in(node, executable("dlc"));
        dlc.current_dir(dir.path())
            .args(["--cluster-key", "cluster.key", "--json"])
            .args(["--node", &addr(node).to_string()])
            .args(["put", "local", name]);
        let output = dlc.output().unwrap();
        assert!(output.status.success(), "a put at n{node}: {output:?}");
        let receipt: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let replicas = receipt["replicas"].as_array().unwrap().len();
        assert!(replicas >= min_replicas, "{name}: {receipt}");
    };
    let put = |node: usize, name: &str| put_at(node, name, NODES);
    let leader = cluster.wait_for_coordinator("n1");
    let mut others = (1..=NODES).filter(|node| leader != format!("n{node}"));
    let first = others.next().unwrap();
    let second = others.next().unwrap();
    for (node, other) in [(first, second), (second, first)] {
        set_filter(node, &format!("ip saddr {} drop", addr(other).ip())).unwrap();
    }
    (1..=NODES).for_each(|node| put(node, &format!("cut-{node}")));
    let wait_for_report = |node: usize, other: usize| {
        wait_until("the node reports the unreachable peer", TIMEOUT, || {
            let members = cluster.members(&format!("n{node}"));
            let mut others = members.iter().filter(|member| member["reachable"] == false);
            others.any(|member| member["name"] == format!("n{other}"))
        });
    };
    wait_for_report(first, second);
    (1..=NODES).for_each(|node| put(node, &format!("known-{node}")));

    set_filter(second, "").unwrap();
    set_filter(first, "tcp flags & (syn | ack) == syn drop").unwrap();
    (1..=NODES).for_each(|node| put(node, &format!("firewall-{node}")));

    // A node that cannot reach the coordinator forwards commands through one that can.
    set_filter(first, "").unwrap();
    // The faults above may have caused an election.
    let leader: usize = cluster.wait_for_coordinator("n1")[1..].parse().unwrap();
    let follower = if leader == first { second } else { first };
    for (node, other) in [(follower, leader), (leader, follower)] {
        set_filter(node, &format!("ip saddr {} drop", addr(other).ip())).unwrap();
    }
    put_at(follower, "detour", NODES - 1);
    wait_for_report(leader, follower);
    put_at(follower, "detour-later", NODES - 1);
}

/// Simulates a VPN that first drops large packets (an MTU black hole), and then is slow.
#[test]
fn a_bad_link_holds_up_no_put() {
    if !namespaces::is_in_hub() {
        return run_in_hub("a bad link", &["a_bad_link_holds_up_no_put"], 3);
    }
    for node in 1..=3 {
        // Disable segmentation offload, which would merge many segments into one packet.
        let single =
            command_in(node, "ip").args(["link", "set", "eth0", "gso_max_segs", "1"]).status();
        assert!(single.unwrap().success());
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = namespaces::cluster(dir.path(), 3);
    std::fs::write(dir.path().join("local"), vec![7; 2_000_000]).unwrap();
    let put = |node: &str, name: &str| {
        cluster.json(node, &["put", "local", name])["replicas"].as_array().unwrap().len()
    };
    (1..=3).for_each(|node| set_filter(node, "meta length > 1280 drop").unwrap());
    assert_eq!([put("n1", "a"), put("n3", "b")], [3, 3]);

    namespaces::set_qdisc(3, "tbf rate 1mbit burst 8kb latency 200ms");
    // Bandwidth is measured every 10 s, and this file would take a minute to cross the link.
    std::fs::write(dir.path().join("local"), vec![7; 8_000_000]).unwrap();
    assert_eq!(put("n1", "c"), 2);
    wait_until("`under` names the file and the slow node", TIMEOUT, || {
        let output = cluster.ok("n1", &["under"]);
        output.contains("c_v0") && output.contains("\nn3 receives less than 1 MB")
    });
    namespaces::limit_to_gigabit(3);
    wait_until("the node gets its replica", TIMEOUT, || cluster.holders("n1", "c").len() == 3);
}

/// Simulates a client behind a tunnel, a forwarded port or a firewall.
#[test]
fn a_client_that_reaches_one_node_uses_all_of_them() {
    if !namespaces::is_in_hub() {
        let name = "a_client_that_reaches_one_node_uses_all_of_them";
        return run_in_hub("a client behind a tunnel", &[name], NODES);
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = namespaces::cluster(dir.path(), NODES - 1);
    let others = (2..NODES).map(|node| format!("ip saddr {} drop", addr(node).ip()));
    set_filter(NODES, &others.collect::<Vec<_>>().join("; ")).unwrap();
    std::fs::write(dir.path().join("local"), vec![7; 2_000_000]).unwrap();
    let dlc = |args: &[&str]| {
        let mut dlc = command_in(NODES, executable("dlc"));
        dlc.current_dir(dir.path())
            .args(["--cluster-key", "cluster.key", "--json"])
            .args(["--node", &addr(1).to_string()])
            .args(args);
        let output = dlc.output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let receipt: serde_json::Value = serde_json::from_str(&dlc(&["put", "local", "file"])).unwrap();
    assert_eq!(receipt["replicas"].as_array().unwrap().len(), NODES - 1);
    // Leave replicas only on the nodes that the client cannot reach.
    let replicas = std::fs::read_dir(dir.path().join("n1/blobs")).unwrap();
    replicas.flatten().for_each(|shard| std::fs::remove_dir_all(shard.path()).unwrap());
    dlc(&["get", "file", "back"]);
    let read = |name| std::fs::read(dir.path().join(name)).unwrap();
    assert!(read("back") == read("local"));
    drop(cluster);
}
