//! `make chaos`: seven storage nodes and three workers under a client workload and random faults.
//! See `README.md`.
//!
//! The environment sets `MINUTES` (default 1) and `SEED` (default 0).

mod audit;
mod files;
mod jobs;
mod machines;
mod monitor;
mod nemesis;
mod resources;
mod run;
mod timeline;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use test_support::measurements::env_number;
use test_support::{executable, namespaces};

use self::files::Files;
use self::jobs::Jobs;
use self::machines::{Machines, NODES};
use self::nemesis::Nemesis;
use self::run::ChaosRun;

#[test]
#[ignore = "needs downloads"]
fn guarantees_hold_under_random_faults() {
    if machines::libfaketime().is_none() {
        return test_support::skipped("the chaos test needs libfaketime");
    }
    if !namespaces::is_in_hub() {
        let name = "guarantees_hold_under_random_faults";
        return namespaces::run_in_hub("the chaos test", &[name, "--include-ignored"], NODES);
    }
    let seed = env_number("SEED", 0);
    let duration = Duration::from_secs(60) * env_number("MINUTES", 1);
    let dir = prepare_directory(seed);
    let Some(machines) = Machines::start(&dir) else { return };
    let run = Arc::new(ChaosRun::new(dir, seed, duration));
    let handle = run.clone();
    ctrlc::set_handler(move || handle.interrupt()).expect("install the handler");
    execute(&run, machines);

    let timeline = run.dir.join("timeline.html");
    std::fs::write(&timeline, timeline::render(&run)).expect("write the timeline");
    println!("{}\ntimeline: {}", run.summary().join("\n"), timeline.display());
    assert!(!run.is_interrupted(), "interrupted");
    assert!(run.events().violations.is_empty(), "the logs are in {}", run.dir.display());
}

/// Creates an empty `target/chaos/SEED`, and sends the client library's notices to a log there.
fn prepare_directory(seed: u64) -> PathBuf {
    let node = executable("node");
    let target = node.parent().and_then(Path::parent).expect("it is in target/release");
    let dir = target.join(format!("chaos/{seed}"));
    if dir.exists() {
        std::fs::remove_dir_all(&dir).expect("remove the previous run");
    }
    std::fs::create_dir_all(&dir).expect("create the directory");
    let log = File::create(dir.join("clients.log")).expect("create the log");
    rustix::stdio::dup2_stderr(log).expect("redirect stderr");
    std::panic::set_hook(Box::new(|panic| println!("{panic}")));
    dir
}

/// Runs the workload and the nemesis, and then audits the healed cluster.
fn execute(run: &ChaosRun, machines: Machines) {
    let files = Files::new(run);
    let jobs = Jobs::prepare(run);
    let mut nemesis = Nemesis::new(run, machines);
    std::thread::scope(|scope| {
        // The guard stops the clients even after a panic. Otherwise the scope would wait forever.
        let _stop = run.stop_on_drop();
        for client in 0..files::CLIENTS {
            let files = &files;
            scope.spawn(move || files.run_client(client));
        }
        scope.spawn(|| files.retire_old_files());
        scope.spawn(|| jobs.run_client());
        for node in 1..=NODES {
            scope.spawn(move || monitor::watch(run, node));
        }
        nemesis.run();
    });
    if !run.has_failed() {
        jobs.audit();
        files.audit();
        audit::check_replicas(run);
        audit::check_compaction(run);
        resources::check_growth(run);
    }
    nemesis.check_processes();
    audit::check_logs(run);
}
