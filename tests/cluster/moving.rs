//! Machines that get their address late or another one, and copies of a machine.

use std::path::Path;
use std::time::Duration;

use test_support::namespaces::{self, addr, run_in_hub, set_address};
use test_support::wait_until;
use test_support::{Cluster, TIMEOUT};

const NODES: usize = 4;

#[test]
fn machines_that_move_wake_late_or_are_copied() {
    if !namespaces::is_in_hub() {
        let own = "machines_that_move_wake_late_or_are_copied";
        return run_in_hub("machines that move", own, NODES + 1);
    }
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = namespaces::cluster(dir.path(), NODES);
    std::fs::write(dir.path().join("in"), "1").unwrap();
    cluster.ok("n1", &["put", "in", "before"]);

    another_address(&mut cluster);
    a_copied_data_directory(&mut cluster, dir.path());
    a_power_cut(&mut cluster, dir.path());
}

fn works_at(cluster: &Cluster, members: usize, node: &str, file: &str) {
    let what = format!("{node} sees {members} members and stores {file}");
    wait_until(&what, TIMEOUT, || {
        cluster.members(node).len() == members
            && cluster.dlc(node, &["put", "in", file]).status == 0
    });
    let holders = cluster.holders(node, file).len();
    assert_eq!(holders, NODES, "copies of {file}");
}

/// The machine of node 3 gets the address of a machine that is not there.
fn another_address(cluster: &mut Cluster) {
    let page_opens = |cluster: &Cluster| {
        let page = cluster.json("n3", &["page"])["elsewhere"].take();
        let url = page.as_str().unwrap();
        assert_eq!(namespaces::open(1, url), "200", "{url}");
    };
    page_opens(cluster);
    set_address(3, 3, false);
    set_address(3, 9, true);
    cluster.nodes.get_mut("n3").unwrap().addr = addr(9);
    for node in ["n3", "n1"] {
        works_at(cluster, NODES, node, &format!("moved-{node}"));
    }
    let moved = cluster.members("n1").into_iter();
    let moved = moved.filter(|it| it["addr"] == addr(9).to_string());
    assert_eq!(moved.count(), 1);
    page_opens(cluster);
}

/// Machine 5 is a copy of machine 4.
fn a_copied_data_directory(cluster: &mut Cluster, dir: &Path) {
    cluster.kill("n4");
    let copied = std::process::Command::new("cp");
    let copied = { copied }.arg("-r").args([dir.join("n4"), dir.join("n4-copy")]).status();
    assert!(copied.unwrap().success());
    for (index, folder) in [(4, "n4"), (5, "n4-copy")] {
        let node = namespaces::start_node(dir, "n4", folder, index);
        cluster.nodes.insert(folder.into(), node);
    }
    for node in ["n4", "n4-copy", "n1"] {
        works_at(cluster, NODES + 1, node, &format!("copied-{node}"));
    }
    let names = cluster.members("n1").into_iter();
    let names: Vec<_> = names.map(|member| member["name"].clone()).collect();
    assert_eq!(names, ["n1", "n2", "n3", "n4", "n4-2"]);
}

/// All machines are faster than the router, which gives them their addresses.
fn a_power_cut(cluster: &mut Cluster, dir: &Path) {
    cluster.introducer.kill();
    let names: Vec<String> = cluster.nodes.keys().cloned().collect();
    names.iter().for_each(|name| cluster.kill(name));
    let machines = [(1, 1), (2, 2), (3, 9), (4, 4)];
    let set_all = |is_there| {
        for (index, of) in machines {
            set_address(index, of, is_there);
        }
    };
    set_all(false);
    cluster.introducer = namespaces::start_introducer(dir);
    for (index, of) in machines {
        let name = format!("n{index}");
        let mut node = namespaces::start_node(dir, &name, &name, index);
        node.addr = addr(of);
        cluster.nodes.insert(name, node);
    }
    std::thread::sleep(Duration::from_secs(5));
    set_all(true);
    for node in ["n1", "n3"] {
        works_at(cluster, NODES, node, &format!("woken-{node}"));
        cluster.ok(node, &["get", "before", "out"]);
    }
}
