//! Disaster recovery after a majority of the voters is permanently lost: new nodes wait, and
//! `rebuild` continues with the surviving files.

use test_support::{Cluster, TIMEOUT, dlc_command, wait_until};

/// Runs `rebuild` with `confirmation` on stdin, as a script would. Returns the number of files, or
/// `None` if the command is refused.
fn rebuild(cluster: &Cluster, node: &str, confirmation: &str) -> Option<u64> {
    let input = cluster.dir.join("typed");
    std::fs::write(&input, format!("{confirmation}\n")).unwrap();
    let mut dlc = dlc_command(cluster.nodes[node].addr, &cluster.dir, &["--json", "rebuild"]);
    let output = dlc.stdin(std::fs::File::open(input).unwrap()).output().unwrap();
    eprintln!("{output:?}");
    serde_json::from_slice::<serde_json::Value>(&output.stdout).ok()?["files"].as_u64()
}

#[test]
fn the_catalog_is_rebuilt_after_permanent_quorum_loss() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 3);
    for (name, text) in [("a", "1"), ("b", "2"), ("b", "3")] {
        std::fs::write(dir.join("in"), text).unwrap();
        cluster.ok("n1", &["put", "in", name]);
    }
    cluster.wait_for_replicas(3 * 3);
    let error = cluster.refused("n1", &["rebuild"]);
    assert!(error.contains("nothing to rebuild"), "{error}");
    cluster.kill_all(&["n2", "n3"]);
    wait_until("n1 is alone and has no coordinator", TIMEOUT, || {
        let members = cluster.members("n1");
        members.len() == 1 && members[0]["role"] != "coordinator"
    });
    let error = cluster.refused("n1", &["put", "in", "c"]);
    assert!(error.contains("quorum"), "{error}");
    cluster.ok("n1", &["get", "--stale", "a", "out"]);
    assert_eq!(std::fs::read(dir.join("out")).unwrap(), b"1");

    let plan = cluster.refused("n1", &["rebuild"]);
    assert!(plan.contains("only if machines or disks"), "{plan}");
    assert!(plan.contains("files in its catalog: 2"), "{plan}");
    assert!(plan.contains("nothing was changed"), "{plan}");
    // If n1 was the coordinator, its log may end with the removal of the first voter that it lost.
    let (_, gone) = plan.split_once("Voters that are gone: ").expect(&plan);
    let (gone, _) = gone.split_once('.').unwrap();
    assert!(["n2", "n3", "n2, n3"].contains(&gone), "{plan}");
    assert!(error.contains(&format!("(missing: {gone})")), "{error}");
    for wrong in ["yes", "n1", "n"] {
        assert_eq!(rebuild(&cluster, "n1", wrong), None);
    }
    let lost_voter = gone.split(',').next().unwrap();
    assert_eq!(rebuild(&cluster, "n1", lost_voter), Some(2));
    cluster.ok("n1", &["put", "in", "c"]);
    cluster.ok("n1", &["get-versions", "b", "9", "out"]);
    assert_eq!(std::fs::read(dir.join("out_v0")).unwrap(), b"2");
    assert_eq!(std::fs::read(dir.join("out_v1")).unwrap(), b"3");
    // A node that was declared lost follows the new log when it returns.
    cluster.start("n2");
    cluster.wait_for_members(2);
    cluster.ok("n2", &["get", "c", "out"]);
    cluster.wait_for_replicas(4 * 2);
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
    cluster.wait_for_replicas(3 * 3);
    let names = ["n1", "n2", "n3"];
    cluster.kill_all(&names);
    for name in names {
        for file in ["log", "format"] {
            std::fs::remove_file(dir.join(name).join(file)).unwrap();
        }
        cluster.start(name);
    }
    wait_until("all nodes have joined", TIMEOUT, || {
        names.iter().all(|name| cluster.members(name).len() == 3)
    });
    let error = cluster.refused("n1", &["get", "a", "out"]);
    assert!(error.contains("no coordinator"), "{error}");
    assert!(error.find("--stale").unwrap() < error.find("rebuild").unwrap(), "{error}");
    assert_eq!(rebuild(&cluster, "n2", "yes"), Some(2));
    cluster.wait_for_voters();
    cluster.ok("n1", &["get", "a", "out"]);
    assert_eq!(std::fs::read(dir.join("out")).unwrap(), b"1");
    cluster.ok("n3", &["get-versions", "b", "9", "out"]);
    assert_eq!(std::fs::read(dir.join("out_v0")).unwrap(), b"2");
    assert_eq!(std::fs::read(dir.join("out_v1")).unwrap(), b"3");
    std::fs::write(dir.join("in"), "5").unwrap();
    assert_eq!(cluster.json("n1", &["put", "in", "b"])["version"], 2);
    cluster.wait_for_replicas(4 * 3);
}

#[test]
fn new_nodes_wait_for_known_members_unless_told_to_start_a_new_cluster() {
    let dir = tempfile::tempdir().unwrap();
    // The introducer referred n2 to n1, so it remembers both as members.
    let mut cluster = Cluster::with_nodes(dir.path(), 2);
    let members = ["n1", "n2"].map(|name| cluster.nodes[name].addr.to_string());
    cluster.kill_all(&["n1", "n2"]);
    for name in ["n3", "n4"] {
        cluster.start(name);
    }
    wait_until("n4 reports that it is waiting", TIMEOUT, || {
        let error = cluster.refused("n4", &["list_mem"]);
        members.iter().any(|member| error.contains(member)) && error.contains("is responding")
    });
    cluster.ok("n3", &["join", "--new"]);
    cluster.wait_for_members(2);
}
