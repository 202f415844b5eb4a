//! The stdin console through a pipe: its commands, tables and errors.

use test_support::{Cluster, TIMEOUT};

/// Writes `command` to the console of `node`, and returns the next `count` lines of output.
fn type_command(cluster: &mut Cluster, node: &str, command: &str, count: usize) -> Vec<String> {
    let process = cluster.nodes.get_mut(node).unwrap();
    process.write_line(command);
    let next = |_| process.read_line(TIMEOUT);
    let lines: Option<Vec<String>> = (0..count).map(next).collect();
    lines.unwrap_or_else(|| panic!("{node} did not respond to {command:?}"))
}

#[test]
fn the_console_prints_the_specified_tables() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::new(dir);
    for name in ["n1", "n2", "n3", "n4"] {
        // Without `--join`, because the console joins below.
        cluster.start_with(name, &[]).unwrap();
    }
    let early = type_command(&mut cluster, "n1", "list_mem", 1);
    assert!(early[0].contains("not joined") && early[0].contains("join"), "{early:?}");
    for name in ["n1", "n2", "n3", "n4"] {
        let joined = type_command(&mut cluster, name, "join", 1);
        assert!(joined[0].starts_with(&format!("Joined as {name}:")), "{joined:?}");
    }
    cluster.wait_for_voters();
    let self_id = type_command(&mut cluster, "n1", "list_self", 1);
    assert!(
        self_id[0].starts_with("n1:") && self_id[0].len() == "n1:23:04:40".len(),
        "{self_id:?}"
    );
    let members = type_command(&mut cluster, "n1", "list_mem", 8 + 4);
    assert_eq!(members[1], "| Process IDs |");
    assert_eq!(members[3], format!("| {} |", self_id[0]));
    assert!(members[8].starts_with("n1 at 127.0.0.1:"), "{members:?}");
    assert!(members[8].contains(": alive, incarnation "), "{members:?}");

    check_files(&mut cluster);
    check_errors(&mut cluster);
    // The node outlives the end of its stdin.
    cluster.nodes.get_mut("n1").unwrap().close_stdin();
    cluster.ok("n1", &["list_self"]);
    check_leave_and_join(&mut cluster);
}

/// Checks that the console runs `leave`, `list_mem` and `join`, although all three commands are
/// already in the pipe when `leave` restarts the node.
fn check_leave_and_join(cluster: &mut Cluster) {
    let listening = format!("listening {}", cluster.nodes["n2"].addr);
    let lines = type_command(cluster, "n2", "leave\nlist_mem\njoin", 4);
    assert_eq!(lines[..2], ["Left the cluster", &listening]);
    assert!(lines[2].contains("not joined"), "{lines:?}");
    assert!(lines[3].starts_with("Joined as n2:"), "{lines:?}");
    cluster.wait_for_members(4);
}

fn check_files(cluster: &mut Cluster) {
    let dir = cluster.dir.clone();
    std::fs::write(dir.join("vm1.log"), "hello\n").unwrap();
    let local = dir.join("vm1.log").display().to_string();
    let put = type_command(cluster, "n1", &format!("put {local} vm1.log"), 2);
    assert_eq!(put[0], "File uploaded successfully");
    assert!(put[1].starts_with("version 0, 6 bytes"), "{put:?}");
    cluster.wait_for_replicas(4);
    assert_eq!(
        type_command(cluster, "n2", &format!("get vm1.log {local}.copy"), 1),
        ["File downloaded successfully"]
    );
    let versions = type_command(cluster, "n2", &format!("get-versions vm1.log 1 {local}"), 2);
    assert!(versions[1].contains("vm1_v0.log"), "{versions:?}");
    assert_eq!(std::fs::read(dir.join("vm1_v0.log")).unwrap(), b"hello\n");
    assert_eq!(type_command(cluster, "n3", "ls vm1.log", 8)[1], "| Process IDs |");
    let store = type_command(cluster, "n3", "store", 5);
    assert_eq!(
        (store[1].as_str(), store[3].as_str()),
        ("| SDFS File Names |", "|   vm1_v0.log    |")
    );
    assert_eq!(
        type_command(cluster, "n4", "job_info", 4)[1],
        "| Job ID | Job Type | Job Status | Batch_size | Dataset |"
    );
    assert!(
        type_command(cluster, "n4", "job_stats", 4)[1]
            .contains("| 10_sec_rate | total_rate | assigned_nodes |")
    );
    assert_eq!(type_command(cluster, "n4", "delete vm1.log", 1), ["File deleted successfully"]);
}

fn check_errors(cluster: &mut Cluster) {
    for (command, lines, expected) in [
        ("frobnicate", 2, "'frobnicate'"),
        ("cancel 0", 1, "no job 0"),
        ("put onlyone", 3, "Usage: put <LOCAL> <SDFS>"),
        ("get vm1.log x", 1, "vm1.log"),
        ("infer lenet digit.png 0", 2, "BATCH"),
        ("infer lenet digit.png five", 2, "BATCH"),
        ("put 'open quote", 1, "quote"),
    ] {
        let error = type_command(cluster, "n1", command, lines).join("\n");
        assert!(error.starts_with("error: ") && error.contains(expected), "{command}: {error}");
    }
}
