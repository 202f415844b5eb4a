//! End-of-run checks. Once all faults are healed, the cluster must converge: identical views,
//! identical logs, min(4, n) replicas of every file, and no unfinished job.
//!
//! After that, every acknowledged put must be present (P3), versions must have no gaps (P4), and
//! each result file must have one correct row per input (P7). `invariants` has the online checks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use dlc_types::encoding::stored::Stored as _;
use dlc_types::{BlobId, DiskState, FileName, JobId, MemberState, ServerId, Time};
use test_checkers::Failure;
use test_checkers::history::CatalogVersion;
use test_checkers::linearizability::Verdict;
use test_checkers::replicas::ReplicaCount;

use crate::event_loop::Sim;
use crate::host::Host;
use crate::network::HostId;
use crate::workload::{CONVERGENCE_TIME_MAX, HEAL_AT, RUN_DURATION_MIN};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long an unreadable input may take to get its error row from a flaky source.
const ROW_TIME_MAX: Duration = Duration::from_secs(30);

impl Sim {
    /// Polls until the cluster has converged, then starts the final audit.
    pub fn wait_for_convergence(&mut self) {
        // The slowest disks also stall after the healing, which can depose a leader (seed 796).
        let deadline = self.checker.stalled_until.max(Time(0) + HEAL_AT) + CONVERGENCE_TIME_MAX;
        // After an outage of its source, a job may retry its inputs one by one on a single slow
        // node (seed 448). Its rows are finite, so waiting for them cannot hide a job that is
        // stuck.
        let deadline = deadline.max(self.record_rows() + ROW_TIME_MAX);
        let restarted = self.restart_node_with_failing_disk();
        match restarted.or_else(|| self.find_divergence()) {
            None => self.audit(),
            Some(Failure { guarantee, message }) if self.now > deadline => {
                self.report_violation(guarantee, message)
            }
            Some(Failure { guarantee, message }) => {
                self.trace
                    .cluster_event(self.now, "converging", || format!("{guarantee}: {message}"));
                self.after(POLL_INTERVAL, Sim::wait_for_convergence);
            }
        }
    }

    /// Records the number of rows of all jobs, and returns when that number last reached a new
    /// high.
    fn record_rows(&mut self) -> Time {
        let processes = self.hosts.iter().filter_map(|host| host.process());
        let counts = processes
            .map(|process| process.node.state().jobs.jobs().map(|job| job.row_count).sum::<u64>());
        let rows = counts.max().unwrap_or(0);
        if rows > self.checker.most_rows {
            self.checker.most_rows = rows;
            self.checker.most_rows_at = self.now;
        }
        self.checker.most_rows_at
    }

    /// Restarts a node that reports a failing disk, which clears that state. The disk keeps its
    /// contents, as if an operator had copied them to a new one.
    fn restart_node_with_failing_disk(&mut self) -> Option<Failure> {
        let id = (0..self.node_count).find(|id| self.health(*id).disk == DiskState::Failing)?;
        self.count("restarts for a failing disk");
        self.exit(id);
        self.start(id);
        Some(Failure::new("P6", format!("the disk of node-{id} is failing")))
    }

    fn find_divergence(&self) -> Option<Failure> {
        // The checks below find nothing wrong with a node that has just crashed (seed 3319).
        if let Some(id) = (0..self.node_count).find(|id| self.hosts[*id].process().is_none()) {
            return Some(Failure::new("rejoin", format!("node-{id} is down")));
        }
        for id in 0..self.node_count {
            let members = self.current_members();
            if !members.contains(&id) {
                return Some(Failure::new("rejoin", format!("node-{id} is not a member")));
            }
            if self.health(id).is_leaving {
                return Some(Failure::new("rejoin", format!("node-{id} is still leaving")));
            }
            let view = self.checker.view(id);
            if view.members.len() != self.node_count {
                return Some(Failure::new(
                    "P1",
                    format!("node-{id} sees {:?}", view.members.keys()),
                ));
            }
            for member in view.members.values() {
                let Some(host) = self.host_at(member.addr) else {
                    continue;
                };
                let process = self.hosts[host].process()?;
                let actual = process.membership.me();
                if actual.server_id() != member.server_id()
                    || actual.incarnation != member.incarnation
                {
                    let message = format!("node-{id} has a stale incarnation of node-{host}");
                    return Some(Failure::new("P1", message));
                }
                if member.state != MemberState::Alive {
                    return Some(Failure::new("P2", format!("node-{id} suspects node-{host}")));
                }
            }
        }
        let Some(leader) = self.leader() else {
            return Some(Failure::new("P10", "there is no leader".into()));
        };
        let has_pending = |id: &HostId| {
            self.hosts[*id].process().map_or(0, |process| process.node.pending_requests()) > 0
        };
        if let Some(id) = (0..self.node_count).find(has_pending) {
            return Some(Failure::new(
                "bounds",
                format!("requests are still pending on node-{id}"),
            ));
        }
        self.find_temporary_leftover(leader)
            .or_else(|| self.find_log_mismatch(leader))
            .or_else(|| self.find_wrong_replica_count(leader))
            .or_else(|| self.find_colocated_replicas(leader))
            .or_else(|| self.find_surplus_replica(leader))
            .or_else(|| {
                let jobs = &self.hosts[leader].process()?.node.state().jobs;
                let unfinished = jobs.jobs().find(|job| !job.has_ended())?;
                Some(Failure::new(
                    "P19",
                    format!("job {} is {:?}", unfinished.id, unfinished.status(true)),
                ))
            })
    }

    fn find_log_mismatch(&self, leader: HostId) -> Option<Failure> {
        let leader_node = &self.hosts[leader].process()?.node;
        let last = leader_node.raft().last_index();
        let state = leader_node.state();
        for id in 0..self.node_count {
            let node = &self.hosts[id].process()?.node;
            if node.state().applied != last {
                let applied = node.state().applied.0;
                return Some(Failure::new(
                    "P10",
                    format!("node-{id} has applied {applied} of {}", last.0),
                ));
            }
            if node.state().to_stored() != state.to_stored() {
                let message = format!(
                    "node-{id} and the coordinator applied the same entries, but their states \
                     differ"
                );
                return Some(Failure::new("P10", message));
            }
        }
        None
    }

    fn find_surplus_replica(&self, leader: HostId) -> Option<Failure> {
        let leader_node = &self.hosts[leader].process()?.node;
        for id in 0..self.node_count {
            let process = self.hosts[id].process()?;
            let catalog = &process.node.state().catalog;
            let is_surplus = |blob: &BlobId| {
                let is_known = catalog.record(blob).is_some();
                !catalog.lists_replica(blob, &process.server_id)
                    && (is_known || !leader_node.may_list(blob))
            };
            if let Some(blob) = self.hosts[id].disk.blob_ids().into_iter().find(is_surplus) {
                let message = format!("node-{id} stores {blob}, but the catalog does not list it");
                return Some(Failure::new("P5", message));
            }
        }
        None
    }

    fn find_wrong_replica_count(&self, leader: HostId) -> Option<Failure> {
        let catalog = &self.hosts[leader].process()?.node.state().catalog;
        for record in catalog.records() {
            let intact_replicas = record.replicas.iter().filter(|server| {
                self.hosts.iter().any(|host| {
                    host.disk.storage == server.storage
                        && host.disk.has_intact_replica(record.blob.id, record.blob.digest)
                })
            });
            let intact = intact_replicas.count();
            // The catalog may still list a wiped disk if there are enough other replicas.
            let exists = |server: &&ServerId| {
                let mut hosts = self.hosts.iter();
                hosts.any(|host| host.disk.storage == server.storage)
            };
            let listed = record.replicas.iter().filter(exists).count();
            let count =
                ReplicaCount { name: &record.blob.name, version: record.version, listed, intact };
            if let Err(message) = count.check(self.storage_count()) {
                return Some(Failure::new("P5", message));
            }
        }
        None
    }

    /// Finds a file with two replicas on one machine while another machine has none.
    fn find_colocated_replicas(&self, leader: HostId) -> Option<Failure> {
        let nodes = &self.hosts[..self.storage_count()];
        let all: BTreeSet<IpAddr> = nodes.iter().map(|host| host.addr.ip()).collect();
        let catalog = &self.hosts[leader].process()?.node.state().catalog;
        for record in catalog.records() {
            let holds = |host: &&Host| {
                let mut replicas = record.replicas.iter();
                replicas.any(|server| server.storage == host.disk.storage)
            };
            let holders: Vec<IpAddr> =
                nodes.iter().filter(holds).map(|node| node.addr.ip()).collect();
            let used: BTreeSet<IpAddr> = holders.iter().copied().collect();
            if used.len() < holders.len() && used.len() < all.len() {
                let message =
                    format!("{} has replicas only on {used:?} of {all:?}", record.blob.name);
                return Some(Failure::new("P5", message));
            }
        }
        None
    }

    /// The final audit: compares the catalog with the clients' histories, then reads every file and
    /// every job result.
    fn audit(&mut self) {
        self.trace.cluster_event(self.now, "converged", String::new);
        let Some(leader) = self.leader() else { return };
        if let Some(Failure { guarantee, message }) = self.find_catalog_error(leader) {
            return self.report_violation(guarantee, message);
        }
        for id in 0..self.node_count {
            if let Some(process) = self.hosts[id].process() {
                process.node.check_invariants();
                process.membership.check_invariants();
            }
        }
        let names: Vec<FileName> =
            self.clients.histories.iter().map(|(name, _)| name.clone()).collect();
        let jobs: Vec<JobId> = self.hosts[leader]
            .process()
            .map(|process| process.node.state().jobs.jobs().map(|job| job.id).collect())
            .unwrap_or_default();
        self.checker.pending_audits = names.len() + 1;
        for name in names {
            let host = self.random_member().expect("every node is a member");
            self.get(host, name.clone(), 1, move |sim, is_answered| {
                if !is_answered {
                    let message = format!("{name} cannot be read although all nodes are running");
                    sim.report_violation("P3", message);
                }
                sim.finish_audit_step();
            });
        }
        self.check_ok("P7", self.check_dataset_jobs(leader));
        self.check_ok("P11", self.check_final_dataset(leader));
        for job in jobs {
            let result = self.find_result_error(leader, job);
            self.check_ok("P7", result);
        }
        self.finish_audit_step();
    }

    fn finish_audit_step(&mut self) {
        self.checker.pending_audits -= 1;
        if self.checker.pending_audits == 0 {
            self.check_histories();
            let remaining = (Time(0) + RUN_DURATION_MIN).since(self.now);
            self.after(remaining, |sim| sim.finished = true);
        }
    }

    /// Checks that the histories of each file and of the job list are linearizable (guarantee P4).
    fn check_histories(&mut self) {
        let files = self.clients.histories.iter();
        let named = files.map(|(name, history)| (name.to_string(), history));
        let all = named.chain([("the jobs".into(), &self.clients.submissions)]);
        let verdicts: Vec<(String, Verdict)> =
            all.map(|(name, history)| (name, history.check())).collect();
        for (name, verdict) in verdicts {
            match verdict {
                Verdict::Linearizable => self.count("histories linearizable"),
                Verdict::Undecided => self.count("histories undecided"),
                Verdict::NotLinearizable => {
                    let message = format!("the operations on {name} are not linearizable");
                    return self.report_violation("P4", message);
                }
            }
        }
    }

    /// Compares the catalog with the history of each file.
    fn find_catalog_error(&self, leader: HostId) -> Option<Failure> {
        let catalog = &self.hosts[leader].process()?.node.state().catalog;
        let mut versions: BTreeMap<&FileName, Vec<CatalogVersion>> = BTreeMap::new();
        for record in catalog.records().filter(|record| !record.deleted) {
            let blob = &record.blob;
            let listed =
                CatalogVersion { version: record.version, blob: blob.id, digest: blob.digest };
            versions.entry(&blob.name).or_default().push(listed);
        }
        let histories = &self.clients.histories;
        histories.iter().find_map(|(name, _)| {
            histories.check_catalog(name, &versions.remove(name).unwrap_or_default()).err()
        })
    }
}
