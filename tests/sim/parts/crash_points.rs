//! Stops a node at each step around the staging, the commit and the rename of a part.
//!
//! Four nodes run a job, and then run it again on a changed dataset. One node cannot write to the
//! destination, and another node is so slow that others duplicate its tasks. The usual checks
//! apply: one row per input (guarantee P7), and the table that a first run would write (P20).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::Night;
use crate::event_loop::Sim;
use crate::faults::Fault;
use crate::network::HostId;
use crate::run_on_all_cores;
use crate::workload::Operation;

const NODES: usize = 4;
const SLOW_NODE: HostId = 3;
/// How long a stopped node stays down. The failure detector removes the node within this time.
const DOWNTIME: Duration = Duration::from_secs(7);

type FaultKind = fn(HostId, Duration) -> Fault;

#[derive(Clone, Copy, Debug)]
enum Victim {
    Worker,
    LeaseHolder,
    Coordinator,
}

/// A fault that happens after a number of steps.
#[derive(Clone, Copy)]
pub struct CrashPoint {
    step: u64,
    victim: Victim,
    fault: FaultKind,
}

pub(super) const NEVER: CrashPoint =
    CrashPoint { step: u64::MAX, victim: Victim::Worker, fault: Fault::Crash };
const STEPS: &str = "steps of parts";

impl Sim {
    /// Counts a step of a part, and injects the scenario's fault if its time has come.
    pub fn pass_crash_point(&mut self) {
        self.count(STEPS);
        let Some(CrashPoint { step, victim, fault }) = self.parts.crash_point else { return };
        if self.counter(STEPS) != step {
            return;
        }
        let host = match victim {
            Victim::Worker => self.parts.last_worker,
            Victim::LeaseHolder => self.parts.last_writer,
            Victim::Coordinator => self.leader().expect("no fault has happened yet"),
        };
        // The fault is deferred, because the caller may still be handling that node's outputs.
        self.after(Duration::ZERO, move |sim| sim.inject(fault(host, DOWNTIME)));
    }
}

fn two_nights(seed: u64, crash_point: CrashPoint) -> Sim {
    let mut sim = Sim::with_plan(seed, std::env::var_os("SHOW").is_some(), |plan| {
        plan.node_count = NODES;
        plan.worker_count = 0;
        plan.start_times = vec![Duration::ZERO; NODES];
        plan.service_time = Duration::from_millis(100);
        plan.disk_latency_factor = 1;
        plan.faults.clear();
        plan.operations = vec![
            (Duration::from_secs(10), Operation::Night(Night::new(seed, 0))),
            (Duration::from_secs(34), Operation::Night(Night::new(seed, 1))),
        ];
    });
    for id in 0..NODES {
        sim.hosts[id].latency_percent = if id == SLOW_NODE { 1_000 } else { 100 };
    }
    sim.parts.crash_point = Some(crash_point);
    sim.schedule_plan();
    sim
}

fn complete(mut sim: Sim, case: &str) -> Sim {
    sim.run();
    if let Some(violation) = &sim.violation {
        panic!("{case}: {violation}");
    }
    assert!(sim.parts.history.completed_count() > 0, "{case}: no night has completed");
    assert!(!sim.parts.storage.has_staged_files(), "{case}: a staged file is left");
    sim
}

/// Tries every `stride`-th combination of a step, a victim and a kind of fault.
fn stop_nodes(seed: u64, stride: u64) {
    let healthy = complete(two_nights(seed, NEVER), "without a fault");
    for counter in ["parts that workers stage", "parts that workers upload", "inputs re-executed"] {
        assert!(healthy.counter(counter) > 0, "seed {seed} has no {counter}");
    }
    assert!(healthy.devices.jobs_with_losses.is_empty());
    let mut points = Vec::new();
    for step in 1..=healthy.counter(STEPS) {
        for victim in [Victim::Worker, Victim::LeaseHolder, Victim::Coordinator] {
            for fault in [Fault::Pause as FaultKind, Fault::Crash] {
                points.push(CrashPoint { step, victim, fault });
            }
        }
    }
    let next = AtomicU64::new(0);
    let lost_parts = AtomicU64::new(0);
    run_on_all_cores(|| {
        while let Some(point) = points.get(next.fetch_add(stride, Ordering::Relaxed) as usize) {
            let CrashPoint { step, victim, fault } = point;
            let case = format!("seed {seed}, step {step}, {victim:?}, {:?}", fault(0, DOWNTIME));
            let sim = complete(two_nights(seed, *point), &case);
            lost_parts.fetch_add(sim.counter("losses of a staged part"), Ordering::Relaxed);
        }
    });
    println!("seed {seed} has {} crash points", points.len());
    assert!(lost_parts.into_inner() > 0, "no new lease has deleted a committed part");
}

#[test]
fn a_node_is_stopped_at_some_steps_of_a_part() {
    stop_nodes(0, 7);
}

/// The writer is paused for longer than its successor needs for the whole run. It then stages a
/// file, which no later writer would delete.
#[test]
fn a_replaced_writer_leaves_no_staged_file() {
    let point = CrashPoint { step: 22, victim: Victim::LeaseHolder, fault: Fault::Pause };
    complete(two_nights(0, point), "a paused writer");
}

#[test]
#[ignore = "too slow for plain `cargo test`"]
fn a_node_is_stopped_at_every_step_of_a_part() {
    // The seeds give the three shapes of datasets, and `--append`.
    for seed in 0..4 {
        stop_nodes(seed, 1);
    }
}

/// Injects `fault` into `hosts` as soon as the first of them holds rows.
fn stop_with_rows(sim: &mut Sim, hosts: Vec<HostId>, fault: FaultKind) {
    let host = &sim.hosts[hosts[0]];
    let mut jobs = host.process().expect("the node runs").node.state().jobs.unfinished();
    let has_rows = jobs.any(|job| job.held.contains_key(&host.name));
    drop(jobs);
    if !has_rows {
        return sim.after(Duration::from_millis(20), move |sim| stop_with_rows(sim, hosts, fault));
    }
    sim.count("stops with rows");
    for id in hosts {
        sim.inject(fault(id, DOWNTIME));
    }
}

fn loses_rows(hosts: Vec<HostId>, fault: FaultKind) -> bool {
    let mut sim = two_nights(0, NEVER);
    let case = format!("{:?} of {hosts:?}", fault(0, DOWNTIME));
    sim.after(Duration::from_secs(10), move |sim| stop_with_rows(sim, hosts, fault));
    let sim = complete(sim, &case);
    assert_eq!(sim.counter("stops with rows"), 1, "{case}");
    !sim.devices.jobs_with_losses.is_empty()
}

#[test]
fn nodes_that_stop_or_leave_first_store_their_rows() {
    // Of these two nodes, only node-0 can write to the destination.
    for id in [0, 1] {
        assert!(loses_rows(vec![id], Fault::Crash), "node-{id} had nothing to lose");
        assert!(!loses_rows(vec![id], Fault::Shutdown), "node-{id} has stopped with rows");
        assert!(!loses_rows(vec![id], Fault::Leave), "node-{id} has left with rows");
    }
    assert!(
        !loses_rows((0..NODES).collect(), Fault::Shutdown),
        "the cluster has stopped with rows"
    );
}
