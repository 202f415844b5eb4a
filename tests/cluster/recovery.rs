//! Clusters that have permanently lost most voters: new nodes wait, and `rebuild` continues with the
//! files that are left.

use rustix::process::Signal;
use test_support::{Cluster, TIMEOUT, dlc_command, wait_until};

/// Runs `rebuild` as a script does, with `typed` as its input. Returns the number of files, or `None` if it is refused.
fn rebuild(cluster: &Cluster, node: &str, typed: &str) -> Option<u64> {
    let input = cluster.dir.join("typed");
    std::fs::write(&input, format!("{typed}\n")).unwrap();
    let mut dlc = dlc_command(cluster.nodes[node].addr, &cluster.dir, &["--json", "rebuild"]);
    let output = dlc.stdin(std::fs::File::open(input).unwrap()).output().unwrap();
    eprintln!("{output:?}");
    serde_json::from_slice::<serde_json::Value>(&output.stdout).ok()?["files"].as_u64()
}

#[test]
fn a_catalog_is_rebuilt_when_the_majority_is_gone_for_good() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 3);
    cluster.wait_for_voters("n1");
    for (name, text) in [("a", "1"), ("b", "2"), ("b", "3")] {
        std::fs::write(dir.join("in"), text).unwrap();
        cluster.ok("n1", &["put", "in", name]);
    }
    let error = cluster.refused("n1", &["rebuild"]);
    assert!(error.contains("nothing to rebuild"), "{error}");
    cluster.kill("n2");
    cluster.kill("n3");
    let error = cluster.refused("n1", &["put", "in", "c"]);
    assert!(error.contains("majority"), "{error}");
    let plan = cluster.refused("n1", &["rebuild"]);
    assert!(plan.starts_with("`classify`, `find` and `page` work without"), "{plan}");
    assert!(plan.contains("Voters that are gone: n"), "{plan}");
    assert!(plan.contains("files in its catalog: 2"), "{plan}");
    assert!(plan.contains("nothing was changed"), "{plan}");
    for wrong in ["yes", "n1", "n"] {
        assert_eq!(rebuild(&cluster, "n1", wrong), None);
    }
    cluster.refused("n1", &["put", "in", "c"]);
    // The refused put of `c` may have reached the log of `n1`.
    let found = rebuild(&cluster, "n1", "n3").unwrap();
    assert!(found == 2 || found == 3, "{found}");
    cluster.ok("n1", &["put", "in", "c"]);
    cluster.ok("n1", &["get-versions", "b", "9", "out"]);
    assert_eq!(std::fs::read(dir.join("out_v0")).unwrap(), b"2");
    assert_eq!(std::fs::read(dir.join("out_v1")).unwrap(), b"3");
    // A node that was given up follows the new log when it returns.
    cluster.start("n2");
    cluster.wait_for_members(2);
    cluster.ok("n2", &["get", "c", "out"]);
    wait_until("it has its copies", TIMEOUT, || {
        let held = cluster.json("n2", &["store"]);
        held["files"].as_array().unwrap().len() >= 4
    });
}

#[test]
fn a_rebuild_on_a_node_that_was_out_of_reach_loses_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 3);
    cluster.wait_for_voters("n1");
    let signal = |names: &[&str], signal| {
        let nodes = names.iter().map(|name| &cluster.nodes[*name]);
        nodes.for_each(|node| node.signal(signal));
    };
    let sees = |node: &str, count| {
        let what = format!("{node} sees {count} members");
        wait_until(&what, TIMEOUT, || cluster.members(node).len() == count);
    };
    std::fs::write(dir.join("in"), "text").unwrap();
    signal(&["n1"], Signal::STOP);
    sees("n2", 2);
    cluster.ok("n2", &["put", "in", "new"]);
    signal(&["n2", "n3"], Signal::STOP);
    signal(&["n1"], Signal::CONT);
    sees("n1", 1);
    rebuild(&cluster, "n1", "n2").unwrap();
    cluster.refused("n1", &["get", "new", "out"]);
    signal(&["n2", "n3"], Signal::CONT);
    sees("n1", 3);
    wait_until("the file is there", TIMEOUT, || {
        let holders = cluster.json("n1", &["ls"])["files"].clone();
        holders.as_array().is_some_and(|files| files.len() == 1)
    });
    cluster.ok("n1", &["get", "new", "out"]);
    assert_eq!(std::fs::read(dir.join("out")).unwrap(), b"text");
}

#[test]
fn files_outlive_the_logs_of_all_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 3);
    for (name, text) in [("a", "1"), ("b", "2"), ("b", "3"), ("gone", "4")] {
        std::fs::write(dir.join("in"), text).unwrap();
        cluster.ok("n1", &["put", "in", name]);
    }
    cluster.ok("n1", &["delete", "gone"]);
    let names = ["n1", "n2", "n3"];
    names.iter().for_each(|name| cluster.kill(name));
    for name in names {
        for file in ["log", "format"] {
            std::fs::remove_file(dir.join(name).join(file)).unwrap();
        }
        cluster.start(name);
    }
    wait_until("all have joined", TIMEOUT, || {
        let members = cluster.members("n2");
        members.len() == 3 && members.iter().all(|member| member["state"] == "alive")
    });
    let error = cluster.refused("n1", &["get", "a", "out"]);
    assert!(error.contains("no coordinator"), "{error}");
    let found = rebuild(&cluster, "n2", "yes").unwrap();
    // A kill right after the delete can leave copies of `gone` on the disks.
    assert!(found == 2 || found == 3, "{found}");
    cluster.ok("n1", &["get", "a", "out"]);
    assert_eq!(std::fs::read(dir.join("out")).unwrap(), b"1");
    cluster.ok("n3", &["get-versions", "b", "9", "out"]);
    assert_eq!(std::fs::read(dir.join("out_v0")).unwrap(), b"2");
    assert_eq!(std::fs::read(dir.join("out_v1")).unwrap(), b"3");
    std::fs::write(dir.join("in"), "5").unwrap();
    assert_eq!(cluster.json("n1", &["put", "in", "b"])["version"], 2);
    wait_until("nothing was removed", TIMEOUT, || {
        let held = cluster.json("n3", &["store"]);
        held["files"].as_array().unwrap().len() >= 4
    });
}

#[test]
fn new_nodes_wait_for_the_members_or_begin_another_cluster_on_a_persons_word() {
    let dir = tempfile::tempdir().unwrap();
    // The introducer has led n2 to n1, so it knows them.
    let mut cluster = Cluster::with_nodes(dir.path(), 2);
    let members = ["n1", "n2"].map(|name| cluster.nodes[name].addr.to_string());
    for name in ["n1", "n2"] {
        cluster.kill(name);
    }
    for name in ["n3", "n4"] {
        cluster.start(name);
    }
    wait_until("n4 says that it waits", TIMEOUT, || {
        let error = cluster.refused("n4", &["join"]);
        members.iter().any(|it| error.contains(it)) && error.contains("silent")
    });
    cluster.ok("n3", &["join", "--new"]);
    cluster.wait_for_members(2);
}
