//! Killed, restarted and leaving processes: no acknowledged put is lost, jobs finish, and each
//! input has exactly one row.

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::Signal;
use test_support::digits::{Split, write_digits};
use test_support::{Cluster, Process, TIMEOUT, dlc, wait_until};

/// The number of inputs of a job. With a batch size of 1, the job lasts long enough for a kill
/// after the first row to interrupt it. A late kill weakens the test, but does not fail it.
const INPUTS: usize = 1000;

fn start_job(cluster: &Cluster, node: &str) {
    cluster.ok(node, &["train", "lenet"]);
    cluster.ok(node, &["upload_data", "digit.png", &INPUTS.to_string()]);
    cluster.ok(node, &["infer", "lenet", "digit.png", "1"]);
    wait_until("the job has a row", TIMEOUT, || cluster.finished_queries(node)[0] > 0);
}

#[test]
fn a_job_survives_a_worker_and_the_coordinator() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(dir, Split::Test, INPUTS).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, 5);
    let leader = cluster.wait_for_coordinator("n1");
    let mut others: Vec<String> =
        cluster.nodes.keys().filter(|name| **name != leader).cloned().collect();
    let worker = others.pop().unwrap();
    let client = others[0].clone();
    start_job(&cluster, &client);
    cluster.kill(&worker);
    cluster.kill(&leader);
    cluster.wait_for_voters();
    cluster.wait_for_jobs(&client, TIMEOUT);
    let rows = cluster.result(&client, 0);
    assert_eq!(rows.len(), INPUTS);
    assert!(rows.values().all(Result::is_ok));
    assert_eq!(cluster.finished_queries(&client), [INPUTS as u64]);
    wait_until("three replicas on three nodes", TIMEOUT, || {
        cluster.holders(&client, "0.csv").len() == 3
    });

    // The killed nodes restart on their disks.
    cluster.start(&worker);
    cluster.start(&leader);
    cluster.wait_for_voters();
    wait_until("four replicas again", TIMEOUT, || cluster.holders(&worker, "0.csv").len() == 4);
    assert_eq!(cluster.result(&worker, 0).len(), INPUTS);

    // The membership history survives a restart.
    let events = cluster.ok(&client, &["why", &worker]);
    let removal = events.lines().find(|line| line.contains("was removed")).expect(&events);
    wait_until("the event is on disk", TIMEOUT, || {
        let saved = std::fs::read_to_string(dir.join(&client).join("history"));
        saved.is_ok_and(|saved| saved.contains(removal))
    });
    cluster.kill(&client);
    cluster.start(&client);
    cluster.wait_for_members(5);
    let events = cluster.ok(&client, &["why", &worker]);
    assert!(events.contains(removal), "{events}");
}

/// All nodes are killed during uploads and a job.
#[test]
fn a_whole_cluster_restarts_on_its_disks() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let has_digits = write_digits(dir, Split::Test, INPUTS).is_some();
    let mut cluster = Cluster::with_nodes(dir, 4);
    let content = |number: usize| vec![number as u8; 1000 * number];
    let addr = cluster.nodes["n1"].addr;
    let acknowledged = AtomicUsize::new(0);
    let is_acknowledged = |number: usize| {
        std::fs::write(dir.join("in"), content(number)).unwrap();
        dlc(addr, dir, &["put", "in", &format!("file{number}")]).status == 0
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let puts = (0..200).take_while(|number| is_acknowledged(*number));
            puts.for_each(|number| acknowledged.store(number + 1, Ordering::Relaxed));
        });
        wait_until("there are files", TIMEOUT, || acknowledged.load(Ordering::Relaxed) >= 10);
        if has_digits {
            start_job(&cluster, "n1");
        }
        cluster.kill_all(&["n1", "n2", "n3", "n4"]);
    });
    for number in [3, 1, 4, 2] {
        cluster.start(&format!("n{number}"));
    }
    cluster.wait_for_members(4);
    for number in 0..acknowledged.into_inner() {
        cluster.ok("n2", &["get", &format!("file{number}"), "out"]);
        assert_eq!(std::fs::read(dir.join("out")).unwrap(), content(number));
    }
    std::fs::write(dir.join("in"), "next").unwrap();
    assert_eq!(cluster.json("n3", &["put", "in", "file7"])["version"], 1);
    if has_digits {
        assert_eq!(cluster.wait_for_jobs("n4", TIMEOUT), 1);
        assert_eq!(cluster.result("n4", 0).len(), INPUTS);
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
fn a_node_under_nohup_ignores_sighup_and_stops_cleanly_during_a_job() {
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
        wait_until("n2 is assigned to the job", TIMEOUT, || {
            let stats = cluster.json("n1", &["job_stats"]);
            stats["jobs"][0]["assigned_nodes"].to_string().contains("n2")
        });
    }
    process.signal(Signal::TERM);
    let status = process.wait(TIMEOUT);
    assert_eq!(status.and_then(|status| status.code()), Some(0));
    let log_text = std::fs::read_to_string(&log).unwrap();
    assert!(log_text.contains("signal SIGTERM") && !log_text.contains("SIGHUP"), "{log_text}");
}
