//! Availability check (guarantees P10 and P13): as long as a majority of the voters is healthy,
//! every request is answered in time. The module `history` in `tests/checkers` checks the content
//! of the responses.
//!
//! A node is healthy if it is running, can write to its disk, and can reach the leader (or all
//! other healthy nodes while there is no leader). A departed voter does not justify an outage if
//! another healthy node can take over its vote.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use dlc_types::Time;

use crate::event_loop::Sim;
use crate::network::HostId;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The number of health samples that are kept. They cover 50 s, longer than any client waits.
const SAMPLES_MAX: usize = 200;
/// Time that a node may take to recover from a fault.
const RECOVERY_MAX: Duration = Duration::from_secs(5);
/// Maximum request latency under one leader. A put may hit several hung disks in sequence.
const LATENCY_MAX: Duration = Duration::from_secs(12);

/// The cluster's health at one instant.
struct Sample {
    at: Time,
    healthy: BTreeSet<HostId>,
    /// The nodes that have left and not rejoined.
    departed: BTreeSet<HostId>,
    /// The voter configurations known to healthy nodes. There are several during a
    /// reconfiguration.
    voters: BTreeSet<BTreeSet<HostId>>,
}

/// Health samples, oldest first.
#[derive(Default)]
pub struct HealthSamples(VecDeque<Sample>);

impl HealthSamples {
    /// The nodes that have been healthy since `from`, or `None` if they ever lacked a majority.
    fn healthy_since(&self, from: Time, storage_count: usize) -> Option<BTreeSet<HostId>> {
        let first = self.0.partition_point(|sample| sample.at < from);
        let samples = || self.0.range(first..);
        let is_healthy_or_departed = |sample: &Sample, id: &HostId| {
            sample.healthy.contains(id) || sample.departed.contains(id)
        };
        let newest = samples().last()?;
        let mut healthy_or_departed = &newest.healthy | &newest.departed;
        healthy_or_departed.retain(|id| samples().all(|sample| is_healthy_or_departed(sample, id)));
        let has_majority = |sample: &Sample| {
            let departed = &healthy_or_departed & &sample.departed;
            let present = &healthy_or_departed - &sample.departed;
            let is_majority = |voters: &BTreeSet<HostId>| {
                let votes = present.intersection(voters).count();
                let removed = departed.intersection(voters).count();
                let replaced = removed.min(present.range(..storage_count).count() - votes);
                (votes + replaced) * 2 > voters.len() - removed + replaced
            };
            !sample.voters.is_empty() && sample.voters.iter().all(is_majority)
        };
        samples().all(has_majority).then(|| &healthy_or_departed - &newest.departed)
    }
}

impl Sim {
    /// Takes a sample now, and then every [`SAMPLE_INTERVAL`].
    pub fn sample_health_periodically(&mut self) {
        self.sample_health();
        self.after(SAMPLE_INTERVAL, Sim::sample_health_periodically);
    }

    fn sample_health(&mut self) {
        let healthy = self.healthy_nodes();
        let known_voters = |id: &HostId| {
            let process = self.hosts[*id].process()?;
            let voters = process.node.raft().voters().iter();
            let host = |storage| self.hosts.iter().position(|host| host.disk.storage == storage);
            // A voter whose disk was wiped still counts. It gets an id that no host has.
            let hosts = voters.enumerate();
            let hosts = hosts
                .map(|(index, server)| host(server.storage).unwrap_or(self.hosts.len() + index));
            Some(hosts.collect::<BTreeSet<HostId>>())
        };
        let voters = healthy.iter().filter_map(known_voters).filter(|voters| !voters.is_empty());
        self.availability.0.push_back(Sample {
            at: self.now,
            voters: voters.collect(),
            departed: self.checker.departed_nodes(),
            healthy,
        });
        if self.availability.0.len() > SAMPLES_MAX {
            self.availability.0.pop_front();
        }
    }

    fn healthy_nodes(&self) -> BTreeSet<HostId> {
        if !self.checker.has_baseline_conditions() {
            return BTreeSet::new();
        }
        let mut healthy = self.current_members();
        healthy.retain(|id| self.hosts[*id].is_active());
        let leader = self.leader();
        let can_connect =
            |a: HostId, b: HostId| self.network.can_connect(a, b) && self.network.can_connect(b, a);
        let reaches_leader = |id: HostId| leader.is_none_or(|leader| can_connect(id, leader));
        // Two nodes that cannot connect can relay through a leader that both reach. Relaying a file
        // requires the leader's disk.
        let can_relay = leader.is_some_and(|leader| self.is_disk_healthy(leader, self.now));
        let has_route = |a: HostId, b: HostId| {
            can_connect(a, b) || (can_relay && reaches_leader(a) && reaches_leader(b))
        };
        // Drop the nodes with the most blocked links until the rest are fully connected.
        loop {
            let blocked = |id: &HostId| {
                let others = healthy.iter();
                others.filter(|other| !has_route(*id, **other)).count()
            };
            let max_blocked = healthy.iter().map(blocked).max().unwrap_or(0);
            if max_blocked == 0 {
                break;
            }
            let worst = healthy.iter().copied().filter(|id| blocked(id) == max_blocked);
            let worst: Vec<HostId> = worst.collect();
            healthy.retain(|id| !worst.contains(id));
        }
        healthy.retain(|id| self.is_disk_healthy(*id, self.now) && reaches_leader(*id));
        healthy
    }

    /// Checks that a request, sent to `host` at `started`, was answered in time if the cluster was
    /// healthy enough. Called when the request ends, with or without an answer.
    pub fn check_availability(
        &mut self,
        command: &'static str,
        host: HostId,
        started: Time,
        is_answered: bool,
    ) {
        // Each new leader may need the full time again.
        let leaders = 1 + self.checker.elections_since(started);
        let mut deadline = started + LATENCY_MAX * leaders;
        // Durability (P3) makes a put wait for a member until its failure is detected. If the
        // member is cut off while the put already waits for another fault, that takes the full time
        // again.
        if let Some(cut_off) = self.checker.last_partition_begin().filter(|_| command == "put") {
            deadline = deadline.max(cut_off + LATENCY_MAX);
        }
        if is_answered && self.now <= deadline {
            return;
        }
        self.sample_health();
        let from = started - RECOVERY_MAX;
        let mut healthy = self.availability.healthy_since(from, self.storage_count());
        if let Some(healthy) = &mut healthy {
            // A brief failure can fall between two samples.
            healthy.retain(|id| !self.checker.was_disrupted(*id, from));
        }
        // A put also needs healthy disks for its replicas.
        let must_answer = |healthy: &BTreeSet<HostId>| {
            let disks = healthy.range(..self.storage_count()).count();
            healthy.contains(&host) && (command != "put" || 2 * disks >= self.storage_count())
        };
        let Some(healthy) = healthy.filter(must_answer) else {
            return self.count("requests without a healthy majority");
        };
        let outcome = if is_answered { "answered late" } else { "not answered" };
        let message = format!(
            "a {command} sent to node-{host} at {started} was {outcome}, although nodes \
             {healthy:?} were healthy"
        );
        self.report_violation("P13", message);
    }
}
