//! Availability check (P10, P13): as long as a majority of the voters is healthy, every request is
//! answered in time. `history` checks the content of the responses.
//!
//! A node is healthy if it is running, can write to its disk, and can reach the leader (or all
//! other healthy nodes while there is no leader). A departed voter does not justify an outage if
//! another healthy node can take over its vote.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use dlc_protocol::types::Time;

use crate::cluster::Sim;
use crate::network::HostId;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Older samples are dropped. They cover 50 s, which is longer than any client waits.
const SAMPLES_MAX: usize = 200;
/// Time that a node may take to recover from a fault.
const RECOVERY: Duration = Duration::from_secs(5);
/// Maximum request latency under one leader. A put may hit several hung disks in sequence.
const ANSWER_MAX: Duration = Duration::from_secs(12);

/// The cluster's health at one instant.
struct Sample {
    at: Time,
    healthy: BTreeSet<HostId>,
    /// The nodes that have left and not rejoined.
    left: BTreeSet<HostId>,
    /// The voter configurations known to healthy nodes. There are several during a reconfiguration.
    voters: BTreeSet<BTreeSet<HostId>>,
}

/// Health samples, oldest first.
#[derive(Default)]
pub struct Service(VecDeque<Sample>);

impl Service {
    /// The nodes that have been healthy since `from`, or `None` if they ever lacked a majority.
    fn healthy_since(&self, from: Time) -> Option<BTreeSet<HostId>> {
        let first = self.0.partition_point(|sample| sample.at < from);
        let samples = || self.0.range(first..);
        let is_fine =
            |sample: &Sample, id: &HostId| sample.healthy.contains(id) || sample.left.contains(id);
        let newest = samples().last()?;
        let mut fine = &newest.healthy | &newest.left;
        fine.retain(|id| samples().all(|sample| is_fine(sample, id)));
        let has_majority = |sample: &Sample| {
            let (gone, present) = (&fine & &sample.left, &fine - &sample.left);
            let is_majority = |voters: &BTreeSet<HostId>| {
                let votes = present.intersection(voters).count();
                let removed = gone.intersection(voters).count();
                let replaced = removed.min(present.len() - votes);
                (votes + replaced) * 2 > voters.len() - removed + replaced
            };
            !sample.voters.is_empty() && sample.voters.iter().all(is_majority)
        };
        samples().all(has_majority).then(|| &fine - &newest.left)
    }
}

impl Sim {
    /// Takes a sample now, and then every [`SAMPLE_INTERVAL`].
    pub fn watch_health(&mut self) {
        self.sample_health();
        self.after(SAMPLE_INTERVAL, Sim::watch_health);
    }

    fn sample_health(&mut self) {
        let healthy = self.healthy_nodes();
        let known = |id: &HostId| {
            let process = self.hosts[*id].process()?;
            let voters = process.node.consensus().voters().iter();
            let host = |storage| self.hosts.iter().position(|it| it.disk.storage == storage);
            // A voter whose disk was wiped still counts. It gets an id that no host has.
            let hosts = voters.enumerate();
            let hosts = hosts.map(|(at, it)| host(it.storage).unwrap_or(self.hosts.len() + at));
            Some(hosts.collect::<BTreeSet<HostId>>())
        };
        let voters = healthy.iter().filter_map(known).filter(|voters| !voters.is_empty());
        self.service.0.push_back(Sample {
            at: self.now,
            voters: voters.collect(),
            left: self.watchers.left_now(),
            healthy,
        });
        if self.service.0.len() > SAMPLES_MAX {
            self.service.0.pop_front();
        }
    }

    fn healthy_nodes(&self) -> BTreeSet<HostId> {
        if !self.watchers.is_fair() {
            return BTreeSet::new();
        }
        let mut healthy = self.members_now();
        healthy.retain(|id| self.hosts[*id].is_active());
        let leader = self.leader();
        let talk =
            |a: HostId, b: HostId| self.network.connects(a, b) && self.network.connects(b, a);
        let reaches_leader = |id: HostId| leader.is_none_or(|leader| talk(id, leader));
        // Two nodes that cannot connect can relay through a leader that both reach. Relaying a file
        // requires the leader's disk.
        let passes_on = leader.is_some_and(|leader| self.is_disk_healthy(leader, self.now));
        let has_way = |a: HostId, b: HostId| {
            talk(a, b) || (passes_on && reaches_leader(a) && reaches_leader(b))
        };
        // Drop the nodes with the most blocked links until the rest are fully connected.
        loop {
            let blocked = |id: &HostId| {
                let others = healthy.iter();
                others.filter(|other| !has_way(*id, **other)).count()
            };
            let most = healthy.iter().map(blocked).max().unwrap_or(0);
            if most == 0 {
                break;
            }
            let worst = healthy.iter().copied().filter(|id| blocked(id) == most);
            let worst: Vec<HostId> = worst.collect();
            healthy.retain(|id| !worst.contains(id));
        }
        healthy.retain(|id| self.is_disk_healthy(*id, self.now) && reaches_leader(*id));
        healthy
    }

    /// Checks a finished request that was sent to `host` at `started`, whether answered or not.
    pub fn watch_service(
        &mut self,
        command: &'static str,
        host: HostId,
        began: Time,
        is_answered: bool,
    ) {
        // Each new leader may need the full time again.
        let leaders = 1 + self.watchers.reigns_since(began);
        if is_answered && self.now <= began + ANSWER_MAX * leaders {
            return;
        }
        self.sample_health();
        let from = began - RECOVERY;
        let mut healthy = self.service.healthy_since(from);
        if let Some(healthy) = &mut healthy {
            // A brief failure can fall between two samples.
            healthy.retain(|id| !self.watchers.is_troubled(*id, from));
        }
        // A put also needs healthy disks for its replicas.
        let must_answer = |healthy: &BTreeSet<HostId>| {
            healthy.contains(&host) && (command != "put" || 2 * healthy.len() >= self.nodes)
        };
        let Some(healthy) = healthy.filter(must_answer) else {
            return self.count("requests without a healthy majority");
        };
        let how = if is_answered { "answered late" } else { "not answered" };
        let what = format!(
            "a {command} sent to node-{host} at {began} was {how}, although nodes {healthy:?} \
             were healthy"
        );
        self.violate("P13", what);
    }
}
