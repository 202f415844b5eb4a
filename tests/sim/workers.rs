//! Workers (`node --worker`), which never vote or hold a replica, and may all vanish at once.

use std::time::Duration;

use dlc_messages::client::{NodeRequest, Refusal, Reply};
use dlc_raft::Role;
use dlc_types::LocatedBlob;

use crate::event_loop::Sim;
use crate::faults::Fault;
use crate::network::HostId;
use crate::workload::{Operation, Plan};

const STORAGE_NODES: usize = 3;
const WORKERS: usize = 6;

/// For every fifth seed, makes some nodes workers, which all crash at once at some time.
pub fn add_to_plan(plan: &mut Plan, seed: u64) {
    if seed % 5 != 4 || plan.node_count < 2 {
        return;
    }
    plan.worker_count = 1 + (seed / 5) as usize % (plan.node_count - 1);
    let workers = (plan.node_count - plan.worker_count..plan.node_count).collect();
    let crash = Fault::CrashMany(workers, Duration::from_secs(seed % 7));
    plan.faults.push((Duration::from_secs(12 + seed % 27), crash));
}

impl Sim {
    /// The number of storage nodes. They are the first hosts.
    pub fn storage_count(&self) -> usize {
        self.node_count - self.plan.worker_count
    }

    pub fn is_worker(&self, id: HostId) -> bool {
        (self.storage_count()..self.node_count).contains(&id)
    }

    /// Checks after each input to the node thread that a worker has no vote and no replica.
    pub fn check_worker(&mut self, id: HostId) {
        let host = &self.hosts[id];
        let Some(process) = host.process().filter(|_| self.is_worker(id)) else {
            return;
        };
        let raft = process.node.raft();
        let is_listed = process.node.state().catalog.held_by(&process.server_id).next().is_some();
        if raft.role() != Role::Follower || raft.may_be_needed_for_quorum() {
            self.report_violation("workers", format!("node-{id} is a voter or a candidate"));
        } else if is_listed || !host.disk.blob_ids().is_empty() {
            self.report_violation("workers", format!("node-{id} holds a replica"));
        }
    }
}

/// Creates a cluster of three storage nodes and six workers that runs one long job. The workers
/// start first.
fn spot_cluster(seed: u64) -> Sim {
    let seconds = Duration::from_secs;
    Sim::with_plan(seed, std::env::var_os("SHOW").is_some(), |plan| {
        plan.node_count = STORAGE_NODES + WORKERS;
        plan.worker_count = WORKERS;
        plan.start_times = [vec![seconds(4); STORAGE_NODES], vec![seconds(0); WORKERS]].concat();
        plan.service_time = Duration::from_millis(400);
        plan.disk_latency_factor = 1;
        plan.faults.clear();
        plan.operations = vec![
            (seconds(10), Operation::PutMatching("set0.png".into(), 250)),
            (seconds(14), Operation::Infer("set0.png".into(), 2, 1)),
        ];
    })
}

/// Makes all workers fail during the job, and checks that a put right afterwards does not wait.
fn fail_all_workers(sim: &mut Sim, fault: fn(HostId, Duration) -> Fault) {
    let node = &sim.hosts[0].process().expect("the node runs").node;
    assert_eq!(node.state().jobs.unfinished().count(), 1, "the job must be running");
    for id in STORAGE_NODES..STORAGE_NODES + WORKERS {
        sim.inject(fault(id, Duration::from_secs(8)));
    }
    let started = sim.now;
    let content = sim.generate_content("file".parse().expect("a valid name"), 100);
    let check = move |sim: &mut Sim, files: Option<Vec<LocatedBlob>>| {
        assert_eq!(files.expect("the put succeeds")[0].holders.len(), STORAGE_NODES);
        assert!(sim.now.since(started) < Duration::from_secs(1), "the put has waited");
        sim.count("puts without workers");
    };
    sim.put(0, vec![content], Box::new(check));
}

/// Each input must get exactly one correct row although all workers fail twice. [`Sim::run`] checks
/// the rows.
#[test]
fn all_workers_vanish_twice_during_a_job() {
    // A frozen worker is silent, like a machine that is switched off.
    for (seed, fault) in [(1, Fault::Crash as fn(_, _) -> _), (6, Fault::Freeze)] {
        let mut sim = spot_cluster(seed);
        sim.schedule_plan();
        for at in [16, 28] {
            sim.after(Duration::from_secs(at), move |sim| fail_all_workers(sim, fault));
        }
        sim.run();
        if let Some(violation) = &sim.violation {
            panic!("{violation}");
        }
        assert_eq!(sim.counter("puts without workers"), 2);
        assert_eq!(sim.counter("leaders elected"), 1);
        assert_eq!(sim.checker.hosts_with_tasks(), STORAGE_NODES + WORKERS);
    }
}

/// The storage nodes remove the silent workers, although no worker can confirm a suspicion or relay
/// an indirect probe.
#[test]
fn silent_workers_are_removed_although_they_are_the_majority() {
    let mut sim = spot_cluster(1);
    sim.schedule_plan();
    for id in STORAGE_NODES..STORAGE_NODES + WORKERS {
        let freeze = Fault::Freeze(id, Duration::from_secs(25));
        sim.after(Duration::from_secs(16), move |sim| sim.inject(freeze));
    }
    sim.after(Duration::from_secs(36), |sim| sim.finished = true);
    sim.run();
    assert!(sim.violation.is_none(), "{:?}", sim.violation);
    for id in 0..STORAGE_NODES {
        assert_eq!(sim.checker.view(id).members.len(), STORAGE_NODES);
    }
}

#[test]
fn a_worker_neither_begins_nor_rebuilds_a_cluster() {
    let mut sim = spot_cluster(1);
    sim.schedule_plan();
    let expect_refusal = |sim: &mut Sim, reply: Option<Reply>| match reply {
        Some(Reply::Refused(Refusal::JoinRefused(_) | Refusal::WorkerCannotLead)) => {
            sim.count("refusals")
        }
        other => panic!("{other:?}"),
    };
    sim.after(Duration::from_secs(1), move |sim| {
        sim.send_request(STORAGE_NODES, NodeRequest::Join { is_new: true }, expect_refusal);
    });
    sim.after(Duration::from_secs(12), move |sim| {
        sim.send_request(STORAGE_NODES + 1, NodeRequest::ForceNewCluster, expect_refusal);
    });
    sim.after(Duration::from_secs(13), |sim| sim.finished = true);
    sim.run();
    assert_eq!(sim.counter("refusals"), 2);
}
