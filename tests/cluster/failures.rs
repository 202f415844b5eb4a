//! Killed, restarted and leaving processes: no answered put is lost, jobs finish, and each input
//! has one row.

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::Signal;
use test_support::digits::{Split, write_digits};
use test_support::{Cluster, Process, TIMEOUT, dlc, wait_until};

#[test]
fn a_job_survives_a_worker_and_the_coordinator() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(dir, Split::Test, 500).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, 5);
    cluster.ok("n1", &["train", "lenet"]);
    cluster.ok("n1", &["upload_data", "digit.png", "3000"]);
    let leader = cluster.coordinator("n1").unwrap();
    let mut others: Vec<String> =
        cluster.nodes.keys().filter(|name| **name != leader).cloned().collect();
    let worker = others.pop().unwrap();
    let client = others[0].clone();
    cluster.ok(&client, &["infer", "lenet", "digit.png", "1"]);
    let count = |cluster: &Cluster| cluster.finished_queries(&client)[0];
    wait_until("a tenth is done", TIMEOUT, || count(&cluster) >= 300);
    cluster.kill(&worker);
    assert!(count(&cluster) < 3000, "the job ended before the kill");
    cluster.kill(&leader);
    cluster.wait_for_jobs(&client, TIMEOUT);
    let rows = cluster.result(&client, 0);
    assert_eq!(rows.len(), 3000);
    assert!(rows.values().all(Result::is_ok));
    assert_eq!(count(&cluster), 3000);
    cluster.wait_for_members(3);
    assert_ne!(cluster.coordinator(&client).unwrap(), leader);
    wait_until("three copies on three nodes", TIMEOUT, || {
        cluster.holders(&client, "0.csv").len() == 3
    });

    // The killed nodes restart on their disks.
    cluster.start(&worker);
    cluster.start(&leader);
    cluster.wait_for_members(5);
    wait_until("four copies again", TIMEOUT, || cluster.holders(&worker, "0.csv").len() == 4);
    assert_eq!(cluster.result(&worker, 0).len(), 3000);

    // A coordinator that restarts remembers what it has seen.
    let leader = cluster.coordinator(&worker).unwrap();
    // The newest events may not be on disk yet. The removal is seconds old.
    let removal = |cluster: &Cluster| {
        let events = cluster.ok(&leader, &["why", &worker]);
        let removal = events.lines().find(|line| line.contains("was removed"));
        removal.unwrap_or_else(|| panic!("{events}")).to_string()
    };
    let remembered = removal(&cluster);
    cluster.kill(&leader);
    cluster.start(&leader);
    cluster.wait_for_members(5);
    assert_eq!(removal(&cluster), remembered);
}

#[test]
fn a_put_right_after_a_kill_waits_until_the_failure_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 3);
    let leader = cluster.coordinator("n1").unwrap();
    let mut others = cluster.nodes.keys().filter(|name| **name != leader).cloned();
    let (victim, client) = (others.next().unwrap(), others.next().unwrap());
    drop(others);
    std::fs::write(dir.join("in"), "soon").unwrap();
    cluster.kill(&victim);
    let receipt = cluster.json(&client, &["put", "in", "file"]);
    assert_eq!(receipt["replicas"].as_array().unwrap().len(), 2);
}

/// All nodes are killed during uploads and a job.
#[test]
fn a_whole_cluster_restarts_on_its_disks() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let has_digits = write_digits(dir, Split::Test, 100).is_some();
    let mut cluster = Cluster::with_nodes(dir, 4);
    if has_digits {
        cluster.ok("n1", &["train", "lenet"]);
        cluster.ok("n1", &["upload_data", "digit.png", "6000"]);
        cluster.ok("n1", &["infer", "lenet", "digit.png", "1"]);
    }
    let content = |number: usize| vec![number as u8; 1000 * number];
    let addr = cluster.nodes["n1"].addr;
    let answered = AtomicUsize::new(0);
    let is_answered = |number: usize| {
        std::fs::write(dir.join("in"), content(number)).unwrap();
        dlc(addr, dir, &["put", "in", &format!("file{number}")]).status == 0
    };
    let classified = std::thread::scope(|scope| {
        scope.spawn(|| {
            let puts = (0..200).take_while(|number| is_answered(*number));
            puts.for_each(|number| answered.store(number + 1, Ordering::Relaxed));
        });
        wait_until("there are files", TIMEOUT, || answered.load(Ordering::Relaxed) >= 10);
        let classified = cluster.finished_queries("n1");
        (1..=4).for_each(|number| cluster.kill(&format!("n{number}")));
        classified
    });
    for number in [3, 1, 4, 2] {
        cluster.start(&format!("n{number}"));
    }
    cluster.wait_for_members(4);
    for number in 0..answered.into_inner() {
        cluster.ok("n2", &["get", &format!("file{number}"), "out"]);
        assert_eq!(std::fs::read(dir.join("out")).unwrap(), content(number));
    }
    std::fs::write(dir.join("in"), "next").unwrap();
    assert_eq!(cluster.json("n3", &["put", "in", "file7"])["version"], 1);
    if has_digits {
        assert!(classified[0] < 6000, "the job had ended");
        assert_eq!(cluster.wait_for_jobs("n4", TIMEOUT), 1);
        assert_eq!(cluster.result("n4", 0).len(), 6000);
    }
}

#[test]
fn signals_stop_a_process_with_status_0() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::with_nodes(dir.path(), 3);
    let nodes = cluster.nodes.values_mut().take(2);
    let signals = [Signal::TERM, Signal::INT, Signal::TERM];
    for (process, signal) in nodes.chain([&mut cluster.introducer]).zip(signals) {
        process.signal(signal);
        let status = process.wait(TIMEOUT);
        assert_eq!(status.and_then(|status| status.code()), Some(0));
    }
}

#[test]
fn under_nohup_the_end_of_the_terminal_does_not_stop_a_node_and_a_stop_during_a_job_is_clean() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 1);
    let node = cluster.node_command("n2", &["--join"]);
    let mut command = Command::new("nohup");
    command.arg(node.get_program()).args(node.get_args());
    command.current_dir(dir);
    let log = dir.join("n2.log");
    let mut process = Process::start(command, &log).unwrap();
    cluster.wait_for_members(2);
    process.signal(Signal::HUP);
    if write_digits(dir, Split::Test, 1000).is_some() {
        cluster.ok("n1", &["train", "resnet50"]);
        cluster.ok("n1", &["upload_data", "digit.png", "1000"]);
        cluster.ok("n1", &["infer", "resnet50", "digit.png", "500"]);
        wait_until("n2 computes", TIMEOUT, || {
            let stats = cluster.json("n1", &["job_stats"]);
            stats["jobs"][0]["assigned_nodes"].to_string().contains("n2")
        });
    }
    process.signal(Signal::TERM);
    let status = process.wait(TIMEOUT);
    assert_eq!(status.and_then(|status| status.code()), Some(0));
    let said = std::fs::read_to_string(&log).unwrap();
    assert!(said.contains("signal SIGTERM") && !said.contains("SIGHUP"), "{said}");
}

#[test]
fn a_cluster_of_fewer_than_four_nodes_gains_copies_as_it_grows() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 1);
    std::fs::write(dir.join("in"), "alone").unwrap();
    cluster.ok("n1", &["put", "in", "file"]);
    assert_eq!(cluster.holders("n1", "file"), ["n1"]);
    let text = cluster.ok("n1", &["under"]);
    assert!(text.contains("all its copies"), "{text}");
    for (count, name) in [(2, "n2"), (3, "n3"), (4, "n4"), (5, "n5")] {
        cluster.start(name);
        cluster.wait_for_members(count);
        wait_until("the new node has a copy", TIMEOUT, || {
            cluster.holders("n1", "file").len() == count.min(4)
        });
    }
    // By now the voters have grown from one to five.
    cluster.kill("n1");
    wait_until("the file outlives its first node", TIMEOUT, || {
        cluster.dlc("n2", &["get", "file", "out"]).status == 0
    });
    assert_eq!(std::fs::read(dir.join("out")).unwrap(), b"alone");
}

#[test]
fn a_minority_names_the_missing_voters_and_allows_only_stale_reads() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 3);
    std::fs::write(dir.join("in"), "kept").unwrap();
    cluster.ok("n1", &["put", "in", "file"]);
    // With fewer than three voters, `n1` alone could be a majority.
    cluster.wait_for_voters("n1");
    cluster.kill("n2");
    cluster.kill("n3");
    let mut error = String::new();
    for command in [&["put", "in", "file"][..], &["get", "file", "out"], &["delete", "file"]] {
        error = cluster.refused("n1", command);
        // The node that was removed first may have lost its vote. Then only the other one is
        // missing.
        let missing = ["(missing: n2)", "(missing: n3)", "(missing: n2, n3)"];
        let is_named = missing.iter().any(|names| error.contains(names));
        assert!(error.contains("majority") && is_named, "{command:?}: {error}");
    }
    cluster.ok("n1", &["get", "--stale", "file", "out"]);
    assert_eq!(std::fs::read(dir.join("out")).unwrap(), b"kept");
    cluster.start(if error.contains("n3") { "n3" } else { "n2" });
    wait_until("two of three accept a put", TIMEOUT, || {
        cluster.dlc("n1", &["put", "in", "file"]).status == 0
    });
}
