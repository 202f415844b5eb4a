//! Scripted operational scenarios: graceful shutdown, slow links, leaving, scaling down, and a disk
//! that silently corrupts data.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use dlc_messages::client::{NodeRequest, ReadRequest, Reply, Request};
use dlc_node::io::NodeEvent;
use dlc_types::{DiskState, FileName, Health, Time};

use crate::event_loop::{BootId, Sim};
use crate::faults::Fault;
use crate::host::{Channel, PingInput};
use crate::network::HostId;

/// How long a node takes to detect a change in its link speed.
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const LONG: Duration = Duration::from_secs(60);

impl Sim {
    /// Creates `nodes` nodes that start immediately, with fast disks and no faults or workload.
    pub fn idle(nodes: usize) -> Sim {
        let mut seeds = (0..).map(|seed| Sim::new(seed, None, std::env::var_os("SHOW").is_some()));
        let mut sim =
            seeds.find(|sim| sim.node_count == nodes).expect("a seed has this cluster size");
        sim.plan.start_times.fill(Duration::ZERO);
        sim.plan.faults.clear();
        sim.plan.operations.clear();
        sim.plan.disk_latency_factor = 1;
        sim
    }

    /// Models the `bandwidth` thread, which tells the node thread when the link slows down or
    /// recovers.
    pub fn check_link(&mut self, boot: BootId, was_slow: bool) {
        let is_slow = self.network.slow[boot.0];
        if is_slow != was_slow {
            self.count("link speed changes");
            self.send_to_node_thread(boot.0, Channel::LogToNode, NodeEvent::SlowLink(is_slow));
        }
        self.after_in_process(LINK_CHECK_INTERVAL, boot, move |sim| sim.check_link(boot, is_slow));
    }

    /// Sends SIGTERM, and restarts the node after `downtime`.
    pub fn shut_down(&mut self, id: HostId, downtime: Duration) {
        let boot = self.boot_id(id);
        let stop = move |sim: &mut Sim, reply: Option<Reply>| {
            if reply.is_some() && sim.boot_id(id) == boot && sim.hosts[id].is_running() {
                sim.count("graceful shutdowns");
                sim.handle_ping(id, PingInput::Stop);
                sim.exit(id);
                sim.after(downtime, move |sim| sim.start(id));
            }
        };
        if self.hosts[id].is_active() {
            self.submit(id, NodeRequest::PrepareStop.into(), Box::new(stop));
        }
    }

    /// The health that node `id` advertises.
    pub fn health(&self, id: HostId) -> Health {
        self.hosts[id].process().map(|process| process.membership.me().health).unwrap_or_default()
    }
}

/// A cluster without random faults or workload, which a test drives step by step.
struct Scenario(Sim);

impl Scenario {
    fn with_nodes(nodes: usize) -> Scenario {
        let mut sim = Sim::idle(nodes);
        sim.network.conditions.loss = 0;
        sim.schedule_plan();
        let mut scenario = Scenario(sim);
        scenario.wait(8);
        scenario
    }

    fn run(&mut self) {
        self.0.finished = false;
        self.0.run();
        if let Some(violation) = &self.0.violation {
            panic!("{violation}");
        }
    }

    fn wait(&mut self, seconds: u64) {
        self.0.after(Duration::from_secs(seconds), |sim| sim.finished = true);
        self.run();
    }

    /// Runs until the callback passed to `start` is invoked, and returns its argument.
    fn block_on<T: 'static>(
        &mut self,
        start: impl FnOnce(&mut Sim, Box<dyn FnOnce(&mut Sim, Option<T>)>),
    ) -> T {
        let result = Rc::new(RefCell::new(None));
        let shared = result.clone();
        start(
            &mut self.0,
            Box::new(move |sim, value| (*shared.borrow_mut(), sim.finished) = (value, true)),
        );
        self.run();
        result.take().expect("the request is answered")
    }

    fn request(&mut self, id: HostId, request: impl Into<Request>) -> Reply {
        self.block_on(|sim, done| sim.send_request(id, request, done))
    }

    /// Puts a file of the given size. Returns the latency and the hosts that store it.
    fn put(&mut self, id: HostId, name: &str, bytes: u64) -> (Duration, Vec<HostId>) {
        let started = self.0.now;
        let content = self.0.generate_content(FileName::new(name).expect("valid name"), bytes);
        let files = self.block_on(|sim, done| sim.put(id, vec![content], done));
        let holders = files[0].holders.iter().filter_map(|holder| self.0.host_at(holder.addr));
        (self.0.now.since(started), holders.collect())
    }

    /// The median latency of nine 1 MB puts.
    fn median_put_latency(&mut self, id: HostId) -> Duration {
        let mut latencies =
            Vec::from_iter((0..9).map(|index| self.put(id, &format!("f{index}"), 1_000_000).0));
        latencies.sort();
        latencies[4]
    }

    /// The coordinator, and the node after it.
    fn leader_and_next(&self) -> (HostId, HostId) {
        let leader = self.0.leader().expect("a leader is elected");
        (leader, (leader + 1) % self.0.node_count)
    }

    fn under_replicated(&mut self, id: HostId) -> dlc_messages::client::UnderReplicated {
        match self.request(id, ReadRequest::UnderReplicated) {
            Reply::UnderReplicated(under) => under,
            other => panic!("{other:?}"),
        }
    }

    /// Runs `leave`. Returns the final reply and the last progress reported before it.
    fn leave(&mut self, id: HostId) -> (Reply, u64) {
        self.0.checker.on_leave_start(self.0.now, id);
        let mut progress = 0;
        loop {
            match self.block_on(|sim, done| sim.submit(id, NodeRequest::Leave.into(), done)) {
                Reply::Leaving { copied_bytes: moved, .. } => progress = moved,
                last => return (last, progress),
            }
        }
    }
}

impl Scenario {
    /// Makes `id` leave after `delay`, without waiting for that.
    fn leave_after(&mut self, id: HostId, delay: Duration) {
        self.0.after(delay, move |sim| {
            sim.checker.on_leave_start(sim.now, id);
            sim.send_request(id, NodeRequest::Leave, |_, _| ());
        });
    }

    fn running(&self) -> Vec<HostId> {
        (0..self.0.node_count).filter(|id| self.0.hosts[*id].is_running()).collect()
    }

    /// Checks through `id` that the cluster has a quorum, and all replicas of `count` files.
    #[track_caller]
    fn assert_intact(&mut self, id: HostId, count: u64) {
        let under = self.under_replicated(id);
        assert_eq!((under.versions, under.total), (count, 0));
    }
}

/// All nodes, or all but one, leave together and return, as when Kubernetes scales a StatefulSet
/// down to one pod or to none, and up again.
#[test]
fn nodes_that_leave_together_lose_no_file() {
    let cases =
        [3, 5, 7].into_iter().flat_map(|nodes| (0..=nodes).map(move |stays| (nodes, stays)));
    for (nodes, stays) in cases {
        for step in [0, 15, 400].map(Duration::from_millis) {
            let mut scenario = Scenario::with_nodes(nodes);
            (0..12).for_each(|index| drop(scenario.put(0, &format!("f{index}"), 100_000)));
            let versions = scenario.under_replicated(0).versions;
            let (staying, leaving): (Vec<_>, Vec<_>) = (0..nodes).partition(|id| *id == stays);
            leaving.iter().for_each(|id| scenario.leave_after(*id, step * *id as u32));
            scenario.wait(if staying.is_empty() { 25 } else { 8 });
            assert_eq!(scenario.running(), staying, "{nodes} nodes, {step:?} apart");
            staying.iter().for_each(|id| scenario.assert_intact(*id, versions));
            leaving.iter().for_each(|id| scenario.0.start(*id));
            scenario.wait(15);
            scenario.assert_intact(0, versions);
        }
    }
}

/// The link fails around the entry that makes the other node the only voter.
#[test]
fn a_leaving_voter_hands_over_its_vote_despite_an_outage() {
    for onset in (0..60).map(Duration::from_millis) {
        let mut scenario = Scenario::with_nodes(2);
        let (voter, other) = scenario.leader_and_next();
        scenario.put(voter, "file", 100);
        scenario.leave_after(voter, Duration::ZERO);
        let outage = Fault::OneWayPartition(voter, other, Duration::from_millis(900));
        scenario.0.after(onset, move |sim| sim.inject(outage));
        scenario.wait(15);
        assert_eq!(scenario.0.leader(), Some(other), "the link failed after {onset:?}");
    }
}

#[test]
fn sole_voter_transfers_its_vote_on_shutdown() {
    let mut scenario = Scenario::with_nodes(2);
    let (voter, other) = scenario.leader_and_next();
    scenario.put(other, "morning", 100);
    scenario.0.inject(Fault::Shutdown(voter, Duration::from_secs(10)));
    scenario.wait(3);
    assert!(!scenario.0.hosts[voter].is_running());
    assert_eq!(scenario.0.leader(), Some(other));
    assert_eq!(scenario.put(other, "evening", 100).1, [other]);
    scenario.wait(12);
    assert_eq!(scenario.put(voter, "next morning", 100).1.len(), 2);
    assert_eq!(scenario.under_replicated(voter).total, 0);
}

#[test]
fn a_shutdown_waits_three_seconds_at_most() {
    let mut scenario = Scenario::with_nodes(2);
    let (voter, other) = scenario.leader_and_next();
    scenario.0.hang_disk(other, LONG);
    scenario.0.inject(Fault::Shutdown(voter, LONG));
    scenario.wait(2);
    assert!(scenario.0.hosts[voter].is_running());
    scenario.wait(2);
    assert!(!scenario.0.hosts[voter].is_running());
}

/// A machine behind a slow link at most doubles the median latency of the other machines' puts
/// (guarantee P17).
#[test]
fn one_slow_machine_of_five_does_not_slow_the_others() {
    for is_leader in [false, true] {
        let mut scenario = Scenario::with_nodes(5);
        let (leader, next) = scenario.leader_and_next();
        let slow = if is_leader { leader } else { next };
        let local = (next + 1) % 5;
        let before = scenario.median_put_latency(local);
        scenario.0.inject(Fault::SlowLink(slow, LONG));
        scenario.wait(8);
        let after = scenario.median_put_latency(local);
        assert!(
            after <= 2 * before,
            "put latency rose from {before:?} to {after:?} (slow coordinator: {is_leader})"
        );
        let under = scenario.under_replicated(local);
        assert_eq!((under.total, under.slow), (0, vec![scenario.0.hosts[slow].name.clone()]));
    }
}

#[test]
fn one_slow_machine_of_three_gets_its_replica_later() {
    let mut scenario = Scenario::with_nodes(3);
    let (local, slow) = scenario.leader_and_next();
    scenario.0.inject(Fault::SlowLink(slow, LONG));
    scenario.wait(4);
    let (latency, holders) = scenario.put(local, "file", 1_000_000);
    assert!(latency < Duration::from_millis(200) && holders.len() == 2, "{latency:?} {holders:?}");
    assert_eq!(scenario.under_replicated(local).total, 1);
    scenario.wait(12);
    assert_eq!(scenario.under_replicated(local).total, 0);
}

/// A put waits for slow nodes if durability needs them (guarantee P3). With half of the nodes slow,
/// none is an outlier. And a single replica is never enough, however long the second replica takes.
#[test]
fn puts_wait_for_slow_machines_that_are_needed() {
    let mut scenario = Scenario::with_nodes(4);
    let (local, next) = scenario.leader_and_next();
    scenario.0.inject(Fault::SlowLink(next, LONG));
    scenario.0.inject(Fault::SlowLink((next + 1) % 4, LONG));
    scenario.wait(4);
    assert_eq!(scenario.put(local, "half are slow", 100).1.len(), 4);

    let mut scenario = Scenario::with_nodes(3);
    let (local, slow) = scenario.leader_and_next();
    scenario.0.inject(Fault::SlowLink(slow, LONG));
    scenario.0.inject(Fault::DiskFull((slow + 1) % 3, 100, LONG));
    scenario.wait(4);
    assert!(scenario.put(local, "the third is full", 2_000_000).1.contains(&slow));
}

#[test]
fn leave_waits_for_replica_handoff() {
    const BYTES: u64 = 2_500_000;
    let mut scenario = Scenario::with_nodes(5);
    let holder = scenario.put(0, "video", BYTES).1[0];
    (0..5).for_each(|id| scenario.0.inject(Fault::SlowLink(id, LONG)));
    let (reply, progress) = scenario.leave(holder);
    assert_eq!(reply, Reply::Left { under_replicated: 0, sole_replicas: 0 });
    assert!(
        scenario.0.now > Time(0) + Duration::from_secs(28),
        "the handoff was too fast to test this"
    );
    assert!((BYTES / 2..=BYTES).contains(&progress), "{progress}");
}

#[test]
fn leave_does_not_count_replicas_on_a_hung_disk() {
    let mut scenario = Scenario::with_nodes(2);
    let (local, other) = scenario.leader_and_next();
    scenario.put(local, "file", 100);
    scenario.0.hang_disk(other, LONG);
    // The vote transfer causes a write, which exposes the hung disk.
    assert!(matches!(scenario.leave(local).0, Reply::Left { sole_replicas: 1.., .. }));
}

#[test]
fn repeatedly_corrupting_disk_is_reported_and_gets_no_new_files() {
    let mut scenario = Scenario::with_nodes(3);
    let (local, bad) = scenario.leader_and_next();
    (0..9).for_each(|index| drop(scenario.put(local, &format!("old{index}"), 100)));
    let old = scenario.0.hosts[bad].disk.blob_ids();
    scenario.0.inject(Fault::CorruptReplicas(bad, 1));
    scenario.wait(9);
    assert_eq!(
        scenario.under_replicated(local).disks,
        [],
        "one corrupt replica must not mark the disk as failing"
    );
    scenario.0.inject(Fault::CorruptReplicas(bad, 20));
    scenario.wait(11);
    assert_eq!(
        scenario.under_replicated(local).disks,
        [(scenario.0.hosts[bad].name.clone(), DiskState::Failing)]
    );
    assert!(!scenario.put(bad, "new", 100).1.contains(&bad));
    scenario.wait(5);
    assert_eq!(
        scenario.0.hosts[bad].disk.blob_ids(),
        old,
        "a replica on a failing disk beats none"
    );
}
