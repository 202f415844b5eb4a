//! Checks that run during the simulation, and the fault conditions under which each check applies.
//! They cover these guarantees: failures are detected in time (P1), no live member is removed (P2),
//! an acknowledged put is durable (P3), no task runs on two nodes (P8), and a term has at most one
//! leader (P10).
//!
//! Other guarantees are checked elsewhere: the order of versions (P4) in `history`, one task at a
//! time per node (P8) in `node_io`, and service despite bad disks (P13) in `availability`. At the
//! end of a run, `convergence` checks durability, order, repair (P5) and one row per input (P7).

mod detection;
mod durability;
mod exemptions;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::peer::PeerMessage;
use dlc_messages::raft::{Entry, MessageBody};
use dlc_messages::scheduler::AssignmentId;
use dlc_raft::Role;
use dlc_scheduler::state::StoredInputs;
use dlc_types::{BlobId, Health, Index, JobId, ServerId, Term, Time, View, WallTime};

use crate::Counts;
use crate::event_loop::Sim;
use crate::host::Host;
use crate::network::HostId;

/// The time within which every live member must detect a silent failure. Guarantee P1 says 5 s; the
/// rest is slack for clock drift and inter-thread latency.
pub const DETECTION_MAX: Duration = Duration::from_millis(5_300);
/// The time within which every live member must detect a process crash, which closes the process's
/// connections. Guarantee P1 says 1 s; the rest is slack.
pub const CRASH_DETECTION_MAX: Duration = Duration::from_millis(1_300);
/// How long after its end a partition or long pause still justifies the removal of a live member.
const PARTITION_GRACE: Duration = Duration::from_secs(8);
/// Name of the counter for removals of live members that are justified by a partition or long
/// pause.
pub const REMOVED_AFTER_PARTITION: &str = "removed: partition or long pause";
/// A disk that completes no write for this long counts as hung. Nodes allow 4 s on their own
/// drifting clocks.
const DISK_HANG_THRESHOLD: Duration = Duration::from_millis(3_950);
/// The time after which a put need not wait for a member that the leader cannot reach. The leader
/// allows 6 s since the last response, and packet loss may have delayed the responses just before
/// the partition.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(5_200);
/// After a partition heals, the leader hears from all members within this time: one connect timeout
/// plus the backoff before the next attempt.
const RECONNECT_MAX: Duration = Duration::from_millis(1_500);
/// A healthy disk completes every write within this time.
const DISK_LATENCY_MAX: Duration = Duration::from_millis(500);
/// The time within which all nodes learn that a disk has recovered.
const DISK_RECOVERY_MAX: Duration = Duration::from_secs(4);
/// How long after joining a node may still be removed, or skipped by a put, without a violation.
const JOIN_GRACE: Duration = Duration::from_millis(500);
/// The longest pause that must not cause the removal of a member (guarantee P2).
const TOLERATED_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A node's internal invariants are checked once per this many inputs to the node thread.
const CHECK_INTERVAL: u64 = 32;
/// The most simultaneous failures for which detection must be timely (guarantee P1).
const FAILURES_MAX: usize = 3;

/// A violated guarantee or invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    pub at: Time,
    /// The guarantee (such as `P3`), or the name of another check.
    pub invariant: &'static str,
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { at, invariant, message } = self;
        write!(f, "VIOLATION of {invariant} at {at}: {message}")
    }
}

/// What the checker has observed about one node.
#[derive(Clone, Debug, Default)]
struct NodeRecord {
    /// When the current process became a member.
    joined_at: Option<Time>,
    is_leaving: bool,
    /// Whether the node has completed `leave` and not rejoined, so that nothing depends on it.
    has_left: bool,
    /// When the process last started, crashed, paused or resumed.
    disrupted_at: Option<Time>,
    /// The latest membership view.
    view: View,
    /// History of the number of storage nodes in the node thread's view.
    view_sizes: Vec<(Time, usize)>,
    /// Intervals in which the node was the leader.
    leaderships: Vec<(Time, Option<Time>)>,
    /// Since when a pending log write has been waiting without any write completing.
    write_pending_since: Option<Time>,
    /// Intervals in which the log disk hung.
    hung: Vec<(Time, Time)>,
    /// Intervals in which the disk was slow.
    slow: Vec<(Time, Time)>,
    /// Intervals in which the disk was full.
    full: Vec<(Time, Time)>,
    /// Intervals in which placement avoided the node, which advertised a slow link or failing
    /// disk.
    avoided: Vec<(Time, Time)>,
    /// Blobs that the disk rejected, or that the node could not fetch from any holder.
    rejected_blobs: BTreeSet<BlobId>,
}

/// A set of links that were blocked for some time, by the network or by a long pause.
struct Partition {
    begin: Time,
    end: Option<Time>,
    links: BTreeSet<(HostId, HostId)>,
}

impl NodeRecord {
    /// The node's leadership intervals. An open interval ends at `to`.
    fn leader_intervals(&self, to: Time) -> Vec<(Time, Time)> {
        let intervals = self.leaderships.iter();
        intervals.map(|(begin, end)| (*begin, end.unwrap_or(to))).collect()
    }
}

impl Partition {
    fn separates(&self, a: HostId, b: HostId) -> bool {
        self.links.contains(&(a, b)) || self.links.contains(&(b, a))
    }

    /// Whether a link to or from `id` was blocked.
    fn involves(&self, id: HostId) -> bool {
        let mut links = self.links.iter();
        links.any(|(from, to)| *from == id || *to == id)
    }

    fn overlaps(&self, from: Time, now: Time) -> bool {
        self.begin <= now && self.end.is_none_or(|end| end >= from)
    }
}

/// The state of all invariant checks.
#[derive(Default)]
pub struct InvariantChecker {
    nodes: Vec<NodeRecord>,
    /// Since when all links have been open. `None` while any is blocked.
    fully_connected_since: Option<Time>,
    /// Since when packet loss and delay have been at their baseline.
    baseline_since: Option<Time>,
    partitions: Vec<Partition>,
    /// Pairs of nodes in which the first has been told that it cannot connect to the second.
    unreachable_pairs: Vec<Partition>,
    leaders: BTreeMap<Term, ServerId>,
    /// The first entry that any node applied at each index.
    applied: BTreeMap<Index, Entry>,
    /// The node that ran each task.
    task_hosts: BTreeMap<AssignmentId, HostId>,
    /// How many tasks included each input.
    assignment_counts: BTreeMap<(JobId, u32), u32>,
    /// The inputs of each job, keyed by job id and submission time.
    pub inputs: BTreeMap<(JobId, WallTime), Arc<StoredInputs>>,
    /// The number of faults so far.
    pub fault_count: u32,
    /// The end of the last write that is slow enough to count as a hang.
    pub stalled_until: Time,
    /// The highest number of rows that all jobs have had since the healing, and when they got it.
    pub most_rows: u64,
    pub most_rows_at: Time,
    /// Number of wiped disks plus departed nodes.
    pub lost_disks: u64,
    /// Whether `rebuild` ran on one side of a partition. There are then two logs, so Raft's safety
    /// properties (guarantee P10) do not hold.
    pub is_split_brain: bool,
    /// When intact replicas were lost or corrupted.
    pub replicas_lost_at: Vec<Time>,
    pub deletions: crate::deletions::Deletions,
    /// Number of final checks still in progress.
    pub pending_audits: usize,
    /// Coverage counters. A situation that never occurs in a sweep has not been tested.
    pub counters: Counts,
}

impl InvariantChecker {
    pub fn new(nodes: usize) -> InvariantChecker {
        InvariantChecker {
            nodes: vec![NodeRecord::default(); nodes],
            fully_connected_since: Some(Time(0)),
            baseline_since: Some(Time(0)),
            ..InvariantChecker::default()
        }
    }

    pub fn on_start(&mut self, now: Time, id: HostId) {
        let node = &mut self.nodes[id];
        node.joined_at = None;
        node.is_leaving = false;
        node.view = View::default();
        node.disrupted_at = Some(now);
    }

    pub fn on_stop(&mut self, now: Time, id: HostId) {
        // The other nodes remember for a while that its disk hung.
        self.on_log_write_end(id, now, false);
        self.on_health_change(now, id, Health::default());
        let node = &mut self.nodes[id];
        node.disrupted_at = Some(now);
        if let Some((_, end @ None)) = node.leaderships.last_mut() {
            *end = Some(now);
        }
    }

    /// Whether `id` has started, crashed, paused or resumed since `from`.
    pub fn was_disrupted(&self, id: HostId, from: Time) -> bool {
        self.nodes[id].disrupted_at.is_some_and(|at| at >= from)
    }

    /// How many times any node has become the leader since `from`.
    pub fn elections_since(&self, from: Time) -> u32 {
        let intervals = self.nodes.iter().flat_map(|node| &node.leaderships);
        intervals.filter(|(begin, _)| *begin >= from).count() as u32
    }

    pub fn on_log_write_start(&mut self, id: HostId, now: Time) {
        self.nodes[id].write_pending_since.get_or_insert(now);
    }

    /// Records a completed log write on `id`. `has_more` is whether another one is pending.
    pub fn on_log_write_end(&mut self, id: HostId, now: Time, has_more: bool) {
        let node = &mut self.nodes[id];
        let since = std::mem::replace(&mut node.write_pending_since, has_more.then_some(now));
        if let Some(hung_at) = since.map(|since| since + DISK_HANG_THRESHOLD).filter(|at| *at < now)
        {
            node.hung.push((hung_at, now + DISK_RECOVERY_MAX));
        }
    }

    /// Whether the log disk of `id` has hung since `from`.
    pub fn has_hung(&self, id: HostId, from: Time) -> bool {
        self.nodes[id].hung.iter().any(|(_, end)| *end >= from)
    }

    /// Whether a pending log write on `id` is taking longer than on a healthy disk.
    pub fn is_log_write_overdue(&self, id: HostId, now: Time) -> bool {
        let since = self.nodes[id].write_pending_since;
        since.is_some_and(|since| since + DISK_LATENCY_MAX < now)
    }

    /// Records that the disk of `id` is slow from `now` until `end`.
    pub fn on_disk_slow(&mut self, id: HostId, now: Time, end: Time) {
        self.nodes[id].slow.push((now, end));
    }

    /// Records that the disk of `id` is full from `now` until `end`.
    pub fn on_disk_full(&mut self, id: HostId, now: Time, end: Time) {
        self.nodes[id].full.push((now, end + DISK_RECOVERY_MAX));
    }

    /// Records that the disk of `id` rejected these blobs, or that no holder was reachable.
    pub fn on_blobs_rejected(&mut self, id: HostId, blobs: &[BlobId]) {
        for blob in blobs {
            self.nodes[id].rejected_blobs.insert(*blob);
        }
    }

    pub fn on_join(&mut self, now: Time, id: HostId) {
        self.nodes[id].joined_at = Some(now);
        self.nodes[id].has_left = false;
    }

    /// Records that a node has started to leave.
    pub fn on_leave_start(&mut self, now: Time, id: HostId) {
        self.nodes[id].is_leaving = true;
        self.nodes[id].disrupted_at = Some(now);
    }

    /// Records that a node has announced its departure to the members.
    pub fn on_leave_end(&mut self, now: Time, id: HostId) {
        self.on_leave_start(now, id);
        self.nodes[id].has_left = true;
    }

    /// The nodes that have left and not rejoined.
    pub fn departed_nodes(&self) -> BTreeSet<HostId> {
        (0..self.nodes.len()).filter(|id| self.nodes[*id].has_left).collect()
    }

    /// Records the start of a pause. A pause longer than [`TOLERATED_PAUSE_MAX`] counts as a
    /// partition.
    pub fn on_pause(&mut self, now: Time, id: HostId, duration: Duration) {
        let node = &mut self.nodes[id];
        node.disrupted_at = Some(now);
        if duration > TOLERATED_PAUSE_MAX {
            let links = (0..self.nodes.len()).map(|other| (id, other));
            self.partitions.push(Partition {
                begin: now,
                end: Some(now + duration),
                links: links.collect(),
            });
        }
    }

    pub fn on_resume(&mut self, now: Time, id: HostId) {
        self.nodes[id].disrupted_at = Some(now);
    }

    /// Records that links were blocked or unblocked.
    pub fn on_connectivity_change(&mut self, now: Time, is_fully_connected: bool) {
        let since = self.fully_connected_since.or(Some(now));
        self.fully_connected_since = since.filter(|_| is_fully_connected);
    }

    /// Records that `links` are blocked. Pass the result to [`InvariantChecker::on_partition_end`].
    pub fn on_partition_start(&mut self, now: Time, links: &[(HostId, HostId)]) -> usize {
        self.partitions.push(Partition {
            begin: now,
            end: None,
            links: links.iter().copied().collect(),
        });
        self.partitions.len() - 1
    }

    pub fn on_partition_end(&mut self, now: Time, index: usize) {
        self.partitions[index].end.get_or_insert(now);
    }

    /// Records that all links are open and no process is paused.
    pub fn on_heal(&mut self, now: Time) {
        for partition in &mut self.partitions {
            partition.end = Some(partition.end.map_or(now, |end| end.min(now)));
        }
    }

    /// Whether a link to or from `id` has been blocked since `from`.
    pub fn was_partitioned(&self, id: HostId, from: Time, now: Time) -> bool {
        let mut partitions = self.partitions.iter();
        partitions.any(|partition| partition.overlaps(from, now) && partition.involves(id))
    }

    /// How many nodes have run a task.
    pub fn hosts_with_tasks(&self) -> usize {
        BTreeSet::from_iter(self.task_hosts.values()).len()
    }

    /// Whether partitions since `from` can explain why `by` removed `removed`. Long pauses count as
    /// partitions.
    ///
    /// A healed partition explains the removal of any node that was partitioned, because the nodes
    /// bring their suspicions back with them. Any partition during abnormal loss or delay explains
    /// a removal too. Otherwise a removal is explained if:
    /// - a partition separates the two nodes;
    /// - several partitions separate two members from `removed`, since two accusations suffice;
    /// - `by` is new and one member cannot reach `removed`: `by` adopts decisions made before it
    ///   joined, and one accusation suffices in a cluster of two.
    fn partition_explains_removal(
        &self,
        from: Time,
        now: Time,
        by: HostId,
        removed: HostId,
    ) -> bool {
        let recent = self.partitions.iter().filter(|partition| partition.overlaps(from, now));
        let recent: Vec<&Partition> = recent.collect();
        let has_ended = |partition: &&Partition| partition.end.is_some_and(|end| end <= now);
        let has_stale_suspicion = recent.iter().any(has_ended)
            && recent.iter().any(|partition| partition.involves(removed));
        let is_baseline = self.baseline_since.is_some_and(|at| at <= from || at == Time(0));
        let is_separated =
            |other: &HostId| recent.iter().any(|partition| partition.separates(*other, removed));
        let accusers = (0..self.nodes.len()).filter(is_separated).count();
        let is_new = self.nodes[by].joined_at.is_none_or(|at| at >= from);
        let several = (recent.len() > 1 && accusers > 1) || (is_new && accusers > 0);
        !recent.is_empty() && (!is_baseline || has_stale_suspicion || is_separated(&by) || several)
    }

    /// Records a change in packet loss or delay.
    pub fn on_conditions_change(&mut self, now: Time, is_baseline: bool) {
        let since = self.baseline_since.or(Some(now));
        self.baseline_since = since.filter(|_| is_baseline);
    }

    /// Whether packet loss and delay are at their baseline.
    pub fn has_baseline_conditions(&self) -> bool {
        self.baseline_since.is_some()
    }

    /// Whether, since `from`, all links have been open and no process started, crashed or paused.
    pub fn is_stable_since(&self, from: Time) -> bool {
        self.fully_connected_since.is_some_and(|since| since <= from)
            && self.nodes.iter().all(|node| node.disrupted_at.is_none_or(|at| at <= from))
    }

    /// The size of the smallest view that a leader had between `from` and `to`, or `None` if there
    /// was no leader.
    pub fn smallest_leader_view(&self, from: Time, to: Time) -> Option<usize> {
        let was_leader = |node: &&NodeRecord| {
            node.leaderships
                .iter()
                .any(|(begin, end)| *begin <= to && end.is_none_or(|end| end >= from))
        };
        let sizes = self.nodes.iter().filter(was_leader).flat_map(|node| {
            let before = node.view_sizes.iter().rev().find(|(at, _)| *at <= from);
            let within = node.view_sizes.iter().filter(move |(at, _)| *at > from && *at <= to);
            before.into_iter().chain(within).map(|(_, size)| *size)
        });
        sizes.min()
    }

    /// The latest view of `id`.
    pub fn view(&self, id: HostId) -> &View {
        &self.nodes[id].view
    }
}

/// Returns the log entries that the node on `host` has applied since the last check. Entries that
/// the node received only as part of a snapshot are left out.
fn newly_applied(host: &Host) -> Vec<Entry> {
    let Some(process) = host.process() else {
        return Vec::new();
    };
    let mut entries = Vec::new();
    for index in process.last_checked_index + 1..=process.node.state().applied.0 {
        // A node can apply an entry and compact its log in one step. The entry is then only on the
        // disk, where it stays until the new snapshot is synced (seed 700264).
        let in_memory = process.node.raft().entry(Index(index));
        let entry = in_memory.or_else(|| host.disk.entry(Index(index)));
        entries.extend(entry.cloned());
    }
    entries
}

impl Sim {
    /// Checks Raft's safety properties (guarantee P10) after each input to a node's node thread,
    /// and periodically the node's internal invariants.
    pub fn check_node(&mut self, id: HostId) {
        let new = newly_applied(&self.hosts[id]);
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        let raft = process.node.raft();
        let term = raft.term();
        let is_leader = raft.role() == Role::Leader;
        let applied = process.node.state().applied.0;
        let has_regressed = applied < process.last_checked_index;
        process.last_checked_index = applied;
        process.inputs_handled += 1;
        if process.inputs_handled.is_multiple_of(CHECK_INTERVAL) {
            process.node.check_invariants();
            process.membership.check_invariants();
            for job in process.node.state().jobs.unfinished() {
                let inputs = 0..job.total as u32;
                let rows = inputs.filter(|input| job.has_row(*input)).count() as u64;
                assert_eq!(rows, job.row_count, "rows and counter of job {} disagree", job.id);
            }
        }
        for job in process.node.state().jobs.unfinished() {
            if let Some(list) = job.inputs.stored() {
                self.checker.inputs.entry((job.id, job.submitted)).or_insert_with(|| list.clone());
            }
        }
        let server = process.server_id.clone();
        let size = process.view.storage_nodes().count();
        if self.checker.is_split_brain {
            return;
        }
        if has_regressed {
            let message = format!("the applied index of node-{id} moved backwards");
            return self.report_violation("P10", message);
        }
        self.check_applied(id, new);
        let checked = self.checker.applied.len() as u64;
        assert!(
            checked >= applied,
            "node-{id} applied {applied} entries, but {checked} were checked"
        );
        self.check_leader(id, server, size, is_leader.then_some(term));
    }

    /// Checks that all nodes apply the same entry at each index (Raft's State Machine Safety,
    /// guarantee P10).
    fn check_applied(&mut self, id: HostId, new: Vec<Entry>) {
        for entry in new {
            if !self.checker.applied.contains_key(&entry.index) {
                self.check_job_entry(&entry);
            }
            let applied = &mut self.checker.applied;
            let known = applied.entry(entry.index).or_insert_with(|| entry.clone());
            if *known != entry {
                let index = entry.index.0;
                let message =
                    format!("node-{id} applied a different entry at index {index} than others");
                return self.report_violation("P10", message);
            }
        }
    }

    /// Checks that each term has at most one leader (Raft's Election Safety, guarantee P10).
    /// `leader_term` is the node's term if it is currently the leader.
    fn check_leader(
        &mut self,
        id: HostId,
        server: ServerId,
        size: usize,
        leader_term: Option<Term>,
    ) {
        let now = self.now;
        let node = &mut self.checker.nodes[id];
        if node.view_sizes.last().is_none_or(|(_, last)| *last != size) {
            node.view_sizes.push((now, size));
        }
        let was_leader = node.leaderships.last().is_some_and(|(_, end)| end.is_none());
        let Some(term) = leader_term else {
            if was_leader {
                node.leaderships.last_mut().expect("node was the leader").1 = Some(now);
            }
            return;
        };
        if !was_leader {
            node.leaderships.push((now, None));
            self.count("leaders elected");
            self.trace.cluster_event(now, "leader", || format!("node-{id} in term {}", term.0));
        }
        let leaders = &mut self.checker.leaders;
        let first = leaders.entry(term).or_insert_with(|| server.clone());
        if *first != server {
            let message = format!("{first:?} and {server:?} are both leaders in term {}", term.0);
            self.report_violation("P10", message);
        }
    }

    /// Increments a coverage counter.
    pub fn count(&mut self, counter: &'static str) {
        self.count_in("coverage", counter);
    }

    pub fn count_in(&mut self, group: &'static str, counter: &'static str) {
        *self.checker.counters.entry((group, counter)).or_default() += 1;
    }

    /// Reads a counter that [`Sim::count`] increments.
    pub fn counter(&self, counter: &'static str) -> u64 {
        let count = self.checker.counters.get(&("coverage", counter));
        count.copied().unwrap_or(0)
    }

    /// Checks that a node only acknowledges log entries that are synced to its disk (guarantee P3).
    pub fn check_send(&mut self, id: HostId, message: &PeerMessage) {
        let PeerMessage::Raft(message) = message else {
            return;
        };
        match &message.body {
            MessageBody::Snapshot { chunk: part, .. } if !part.is_empty() => {
                self.count("snapshot chunks")
            }
            MessageBody::Vote(_) => self.count("votes requested"),
            _ => {}
        }
        let synced = self.hosts[id].disk.last_synced_index();
        if let MessageBody::AppendAccepted { matched, .. } = message.body
            && matched > synced
        {
            let violation = format!(
                "node-{id} acknowledged entry {}, but has only synced up to {}",
                matched.0, synced.0
            );
            self.report_violation("P3", violation);
        }
    }

    /// The nodes that consider themselves members.
    pub fn current_members(&self) -> BTreeSet<HostId> {
        (0..self.node_count)
            .filter(|id| self.hosts[*id].process().is_some_and(|p| p.membership.is_member()))
            .collect()
    }
}
