//! Online checks of guarantees P1, P2, P3, P8 and P10, and the fault conditions under which each
//! one applies.
//!
//! The other guarantees are checked elsewhere: P4 in `history`, P8 on a single node in `devices`,
//! P13 in `availability`, and P3, P4, P5 and P7 at the end of a run in `convergence`.

mod exemptions;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::decode;
use dlc_protocol::peer::{Change, LogCommand, PeerMessage};
use dlc_protocol::raft::{Content, Entry};
use dlc_protocol::scheduler::{Assignment, AssignmentId};
use dlc_protocol::sdfs::CatalogCommand;
use dlc_protocol::types::{
    Blob, BlobId, Condition, Incarnation, Index, JobId, Member, REPLICAS, Server, Term, Time, View,
    WallTime,
};
use dlc_raft::{Payload, Role};

use crate::Counts;
use crate::clients::Content as FileContent;
use crate::cluster::{Life, Sim};
use crate::history::PutId;
use crate::host::Process;
use crate::network::HostId;
use crate::workload::HEAL_AT;

/// P1: every live member detects a silent failure within this time. The guarantee is 5 s; the rest
/// is slack for clock drift and inter-thread latency.
pub const DETECTION_MAX: Duration = Duration::from_millis(5_300);
/// P1: the same bound for a process crash, which closes its connections. The guarantee is 1 s.
pub const CRASH_DETECTION_MAX: Duration = Duration::from_millis(1_300);
/// P2: a partition or long pause justifies removals for this long after it ends.
const EXCUSED: Duration = Duration::from_secs(8);
/// Name of the counter for removals that P2 exempts because of a partition or long pause.
pub const EXCUSED_BY_CUT: &str = "removed: partition or long pause";
/// P3: a disk that completes no write for this long counts as hung. Nodes allow 4 s on their own
/// drifting clocks.
const DISK_HANGS: Duration = Duration::from_millis(3_950);
/// P3: the leader stops waiting for a member that only it cannot reach. It allows 6 s since the
/// last response, and packet loss may have delayed the responses just before the partition.
const UNREACHABLE: Duration = Duration::from_millis(5_200);
/// After a partition heals, the leader hears from all members within this time: one connect timeout
/// plus the backoff before the next attempt.
const HEARD_AGAIN: Duration = Duration::from_millis(1_500);
/// A healthy disk completes every write within this time.
const DISK_USUAL: Duration = Duration::from_millis(500);
/// P3: all nodes learn within this time that a disk has recovered.
const DISK_RECOVERS: Duration = Duration::from_secs(4);
/// P2 covers a node once this much time has passed since it joined.
const SETTLED: Duration = Duration::from_millis(500);
/// The longest pause that P2 covers.
const PAUSE_COVERED: Duration = Duration::from_secs(1);
/// A node's internal invariants are checked once per this many inputs to the node thread.
const CHECK_INTERVAL: u64 = 32;
/// P1 covers this many simultaneous failures.
const FAILURES_MAX: usize = 3;

/// A violated guarantee or invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    pub at: Time,
    /// The guarantee (such as `P3`), or the name of another check.
    pub watcher: &'static str,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { at, watcher, what } = self;
        write!(f, "VIOLATION of {watcher} at {at}: {what}")
    }
}

/// What the checker has observed about one node.
#[derive(Clone, Debug, Default)]
struct Record {
    /// When the current process became a member.
    joined: Option<Time>,
    is_leaving: bool,
    /// The node has completed `leave`, so nothing depends on it, and it has not rejoined.
    has_left: bool,
    /// When the process last started, crashed, paused or resumed.
    troubled: Option<Time>,
    /// The latest membership view.
    view: View,
    /// History of the size of the node thread's view.
    sizes: Vec<(Time, usize)>,
    /// Intervals in which the node was the leader.
    led: Vec<(Time, Option<Time>)>,
    /// Since when a pending log write has been waiting without any write completing.
    writes_since: Option<Time>,
    /// Intervals in which the log disk hung.
    hung: Vec<(Time, Time)>,
    /// Intervals in which the disk was slow.
    slow: Vec<(Time, Time)>,
    /// Intervals in which the disk was full.
    full: Vec<(Time, Time)>,
    /// Intervals in which placement avoided the node, which advertised a slow link or failing disk.
    avoided: Vec<(Time, Time)>,
    /// Blobs that the disk rejected, or that the node could not fetch from any source.
    refused: BTreeSet<BlobId>,
}

/// A set of links that were blocked for some time, by the network or by a long pause.
struct Cut {
    begin: Time,
    end: Option<Time>,
    links: BTreeSet<(HostId, HostId)>,
}

impl Record {
    /// The node's leadership intervals. An open one ends at `to`.
    fn reigns(&self, to: Time) -> Vec<(Time, Time)> {
        let reigns = self.led.iter();
        reigns.map(|(begin, end)| (*begin, end.unwrap_or(to))).collect()
    }
}

impl Cut {
    fn separates(&self, a: HostId, b: HostId) -> bool {
        self.links.contains(&(a, b)) || self.links.contains(&(b, a))
    }

    /// Whether a link to or from `id` was blocked.
    fn touches(&self, id: HostId) -> bool {
        let mut links = self.links.iter();
        links.any(|(from, to)| *from == id || *to == id)
    }

    fn is_recent(&self, from: Time, now: Time) -> bool {
        self.begin <= now && self.end.is_none_or(|end| end >= from)
    }
}

/// The state of all invariant checks.
#[derive(Default)]
pub struct Watchers {
    nodes: Vec<Record>,
    /// Since when all links have been open. `None` while any is blocked.
    whole_since: Option<Time>,
    /// Since when packet loss and delay have been at their baseline.
    fair_since: Option<Time>,
    cuts: Vec<Cut>,
    /// Pairs of nodes in which the first has been told that it cannot connect to the second.
    unconnected: Vec<Cut>,
    leaders: BTreeMap<Term, Server>,
    /// The first entry that any node applied at each index.
    applied: BTreeMap<Index, Entry>,
    /// The node that ran each task.
    runs: BTreeMap<AssignmentId, HostId>,
    /// How many tasks included each input.
    assigned: BTreeMap<(JobId, u32), u32>,
    /// The inputs of each job, keyed by job id and submission time.
    pub inputs: BTreeMap<(JobId, WallTime), Arc<[Blob]>>,
    pub had_faults: bool,
    /// Number of wiped disks plus departed nodes.
    pub lost_disks: u64,
    /// `rebuild` ran on one side of a partition, so there are two logs and P10 does not hold.
    pub has_two_logs: bool,
    /// When intact replicas were lost or corrupted.
    pub copies_lost_at: Vec<Time>,
    pub deletions: crate::deletions::Deletions,
    /// Number of final checks still in progress.
    pub auditing: usize,
    /// Coverage counters. A situation that never occurs in a sweep has not been tested.
    pub happened: Counts,
}

impl Watchers {
    pub fn new(nodes: usize) -> Watchers {
        Watchers {
            nodes: vec![Record::default(); nodes],
            whole_since: Some(Time(0)),
            fair_since: Some(Time(0)),
            ..Watchers::default()
        }
    }

    pub fn started(&mut self, now: Time, id: HostId) {
        let node = &mut self.nodes[id];
        node.joined = None;
        node.is_leaving = false;
        node.view = View::default();
        node.troubled = Some(now);
    }

    pub fn stopped(&mut self, now: Time, id: HostId) {
        // The other nodes remember for a while that its disk hung.
        self.disk_wrote(id, now, false);
        self.says(now, id, Condition::default());
        let node = &mut self.nodes[id];
        node.troubled = Some(now);
        if let Some((_, end @ None)) = node.led.last_mut() {
            *end = Some(now);
        }
    }

    /// Whether `id` has started, crashed, paused or resumed since `from`.
    pub fn is_troubled(&self, id: HostId, from: Time) -> bool {
        self.nodes[id].troubled.is_some_and(|at| at >= from)
    }

    /// How many times any node has become the leader since `from`.
    pub fn reigns_since(&self, from: Time) -> u32 {
        let reigns = self.nodes.iter().flat_map(|node| &node.led);
        reigns.filter(|(begin, _)| *begin >= from).count() as u32
    }

    pub fn disk_writes(&mut self, id: HostId, now: Time) {
        self.nodes[id].writes_since.get_or_insert(now);
    }

    /// Records a completed log write on `id`. `has_more` is whether another one is pending.
    pub fn disk_wrote(&mut self, id: HostId, now: Time, has_more: bool) {
        let node = &mut self.nodes[id];
        let since = std::mem::replace(&mut node.writes_since, has_more.then_some(now));
        if let Some(hangs) = since.map(|since| since + DISK_HANGS).filter(|at| *at < now) {
            node.hung.push((hangs, now + DISK_RECOVERS));
        }
    }

    /// Whether the log disk of `id` has hung since `from`.
    pub fn has_hung(&self, id: HostId, from: Time) -> bool {
        self.nodes[id].hung.iter().any(|(_, end)| *end >= from)
    }

    /// Whether a pending log write on `id` is taking longer than on a healthy disk.
    pub fn is_disk_late(&self, id: HostId, now: Time) -> bool {
        let since = self.nodes[id].writes_since;
        since.is_some_and(|since| since + DISK_USUAL < now)
    }

    /// Records that the disk of `id` is slow from `now` until `end`.
    pub fn disk_slow(&mut self, id: HostId, now: Time, end: Time) {
        self.nodes[id].slow.push((now, end));
    }

    /// Records that the disk of `id` is full from `now` until `end`.
    pub fn disk_full(&mut self, id: HostId, now: Time, end: Time) {
        self.nodes[id].full.push((now, end + DISK_RECOVERS));
    }

    /// Records that the disk of `id` rejected these blobs, or that no source was reachable.
    pub fn refused(&mut self, id: HostId, blobs: &[BlobId]) {
        for blob in blobs {
            self.nodes[id].refused.insert(*blob);
        }
    }

    pub fn joined(&mut self, now: Time, id: HostId) {
        self.nodes[id].joined = Some(now);
        self.nodes[id].has_left = false;
    }

    /// Records that a node has started to leave.
    pub fn leaves(&mut self, now: Time, id: HostId) {
        self.nodes[id].is_leaving = true;
        self.nodes[id].troubled = Some(now);
    }

    /// Records that a node has announced its departure to the members.
    pub fn left(&mut self, now: Time, id: HostId) {
        self.leaves(now, id);
        self.nodes[id].has_left = true;
    }

    /// The nodes that have left and not rejoined.
    pub fn left_now(&self) -> BTreeSet<HostId> {
        (0..self.nodes.len()).filter(|id| self.nodes[*id].has_left).collect()
    }

    /// Records the start of a pause. One that P2 does not cover counts as a partition.
    pub fn paused(&mut self, now: Time, id: HostId, span: Duration) {
        let node = &mut self.nodes[id];
        node.troubled = Some(now);
        if span > PAUSE_COVERED {
            let links = (0..self.nodes.len()).map(|other| (id, other));
            self.cuts.push(Cut { begin: now, end: Some(now + span), links: links.collect() });
        }
    }

    pub fn resumed(&mut self, now: Time, id: HostId) {
        self.nodes[id].troubled = Some(now);
    }

    /// Records that links were blocked or unblocked.
    pub fn network_changed(&mut self, now: Time, is_whole: bool) {
        let since = self.whole_since.or(Some(now));
        self.whole_since = since.filter(|_| is_whole);
    }

    /// Records that `links` are blocked. Pass the result to [`InvariantChecker::on_partition_end`].
    pub fn cut_began(&mut self, now: Time, links: &[(HostId, HostId)]) -> usize {
        self.cuts.push(Cut { begin: now, end: None, links: links.iter().copied().collect() });
        self.cuts.len() - 1
    }

    pub fn cut_ended(&mut self, now: Time, cut: usize) {
        self.cuts[cut].end.get_or_insert(now);
    }

    /// Records that all links are open and no process is paused.
    pub fn all_healed(&mut self, now: Time) {
        for cut in &mut self.cuts {
            cut.end = Some(cut.end.map_or(now, |end| end.min(now)));
        }
    }

    /// Whether a link to or from `id` has been blocked since `from`.
    pub fn is_cut(&self, id: HostId, from: Time, now: Time) -> bool {
        let mut cuts = self.cuts.iter();
        cuts.any(|cut| cut.is_recent(from, now) && cut.touches(id))
    }

    /// How many tasks included this input of `job`.
    pub fn times_assigned(&self, job: JobId, input: &Blob) -> u32 {
        let lists = self.inputs.iter().filter(|((id, _), _)| *id == job);
        let places = lists.filter_map(|(_, list)| list.iter().position(|it| it == input));
        let assigned = places.filter_map(|place| self.assigned.get(&(job, place as u32)));
        assigned.copied().max().unwrap_or(0)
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
    fn a_cut_explains(&self, from: Time, now: Time, by: HostId, removed: HostId) -> bool {
        let recent = self.cuts.iter().filter(|cut| cut.is_recent(from, now));
        let recent: Vec<&Cut> = recent.collect();
        let has_ended = |cut: &&Cut| cut.end.is_some_and(|end| end <= now);
        let brought = recent.iter().any(has_ended) && recent.iter().any(|cut| cut.touches(removed));
        let is_fair = self.fair_since.is_some_and(|at| at <= from || at == Time(0));
        let is_cut = |other: &HostId| recent.iter().any(|cut| cut.separates(*other, removed));
        let accusers = (0..self.nodes.len()).filter(is_cut).count();
        let is_new = self.nodes[by].joined.is_none_or(|at| at >= from);
        let several = (recent.len() > 1 && accusers > 1) || (is_new && accusers > 0);
        !recent.is_empty() && (!is_fair || brought || is_cut(&by) || several)
    }

    /// Records a change in packet loss or delay.
    pub fn weather_changed(&mut self, now: Time, is_fair: bool) {
        let since = self.fair_since.or(Some(now));
        self.fair_since = since.filter(|_| is_fair);
    }

    /// Whether packet loss and delay are at their baseline.
    pub fn is_fair(&self) -> bool {
        self.fair_since.is_some()
    }

    /// Whether, since `from`, all links have been open and no process started, crashed or paused.
    pub fn is_calm(&self, from: Time) -> bool {
        self.whole_since.is_some_and(|since| since <= from)
            && self.nodes.iter().all(|node| node.troubled.is_none_or(|at| at <= from))
    }

    /// The size of the smallest view that a leader had between `from` and `to`, or `None` if there
    /// was no leader.
    fn smallest_membership(&self, from: Time, to: Time) -> Option<usize> {
        let led = |node: &&Record| {
            node.led.iter().any(|(begin, end)| *begin <= to && end.is_none_or(|end| end >= from))
        };
        let sizes = self.nodes.iter().filter(led).flat_map(|node| {
            let before = node.sizes.iter().rev().find(|(at, _)| *at <= from);
            let within = node.sizes.iter().filter(move |(at, _)| *at > from && *at <= to);
            before.into_iter().chain(within).map(|(_, size)| *size)
        });
        sizes.min()
    }

    /// The latest view of `id`.
    pub fn view(&self, id: HostId) -> &View {
        &self.nodes[id].view
    }
}

/// The entries applied since the last check, except those covered by a snapshot.
fn newly_applied(process: &Process) -> Vec<Entry> {
    let indices = process.applied_seen + 1..=process.node.state().applied.0;
    let entries = indices.filter_map(|index| process.node.consensus().entry(Index(index)));
    entries.cloned().collect()
}

impl Sim {
    /// P1: schedules a check that all live members detect the failure of `id` within `limit`. Call
    /// it immediately before a crash, or before a pause that ends in one.
    pub fn watch_detection(&mut self, id: HostId, limit: Duration) {
        let Some(process) = self.hosts[id].process() else {
            return;
        };
        let (server, incarnation) = (process.server.clone(), process.membership.me().incarnation);
        if self.watchers.nodes[id].joined.is_none() || !self.hosts[id].is_active() {
            return;
        }
        let began = self.now;
        let observers: Vec<Life> = (0..self.nodes)
            .filter(|other| *other != id && self.hosts[*other].is_active())
            .filter(|other| self.watchers.view(*other).server(&server).is_some())
            .map(|other| self.life(other))
            .collect();
        self.after(limit, move |sim| {
            sim.check_detection(began, id, &server, incarnation, &observers);
        });
    }

    fn check_detection(
        &mut self,
        began: Time,
        id: HostId,
        server: &Server,
        incarnation: Incarnation,
        observers: &[Life],
    ) {
        // The failed node may already have been restarted.
        if self.now > Time(0) + HEAL_AT {
            return;
        }
        let calm_from = began - Duration::from_secs(3);
        let is_calm = |since: Option<Time>| since.is_some_and(|since| since <= calm_from);
        let troubled = self
            .watchers
            .nodes
            .iter()
            .filter(|node| node.troubled.is_some_and(|at| at >= calm_from));
        if !is_calm(self.watchers.whole_since)
            || !is_calm(self.watchers.fair_since)
            || troubled.count() > FAILURES_MAX
        {
            return;
        }
        self.count("failures with a checked detection time");
        for life in observers {
            let node = &self.watchers.nodes[life.0];
            let is_same = self.life(life.0) == *life && self.hosts[life.0].is_active();
            if !is_same || node.troubled.is_some_and(|at| at >= calm_from) {
                continue;
            }
            let still = node.view.server(server).filter(|member| member.incarnation <= incarnation);
            if let Some(member) = still {
                let what = format!(
                    "node-{id} failed at {began}, but node-{} still sees it as {:?}, incarnation {}",
                    life.0, member.state, member.incarnation.0
                );
                return self.violate("P1", what);
            }
        }
    }

    /// P2: checks that every removal from the view of `id` is justified.
    pub fn watch_view(&mut self, id: HostId, view: &View) {
        let old = std::mem::replace(&mut self.watchers.nodes[id].view, view.clone());
        let gone = old.members.values().filter(|member| view.server(&member.server()).is_none());
        let gone: Vec<(HostId, Member)> =
            gone.filter_map(|member| Some((self.host_at(member.addr)?, member.clone()))).collect();
        for (removed, member) in gone {
            if removed == id {
                continue;
            }
            match self.excuse_for_removal(id, removed, &member) {
                Some(excuse) => self.count(excuse),
                None => {
                    let what =
                        format!("node-{id} removed node-{removed}, which is alive and reachable");
                    return self.violate("P2", what);
                }
            }
        }
    }

    /// Returns why `by` was allowed to remove `removed`, or `None` if it was not.
    fn excuse_for_removal(
        &self,
        by: HostId,
        removed: HostId,
        member: &Member,
    ) -> Option<&'static str> {
        let host = &self.hosts[removed];
        let is_same = |process: &Process| {
            process.server == member.server() && process.membership.me().joined == member.joined
        };
        let is_alive = host.is_active() && host.process().is_some_and(is_same);
        let from = self.now - EXCUSED;
        // A new member ignores pings until it learns of its admission, which others may see first.
        let joined = self.watchers.nodes[removed].joined;
        let is_settled = joined.is_some_and(|at| at + SETTLED <= self.now);
        let excuses = [
            (!is_alive, "removed: dead"),
            (!is_settled, "removed: just joined"),
            (self.watchers.nodes[removed].is_leaving, "removed: leaving"),
            (self.watchers.a_cut_explains(from, self.now, by, removed), EXCUSED_BY_CUT),
        ];
        let excuse = excuses.into_iter().find(|(is_valid, _)| *is_valid);
        excuse.map(|(_, what)| what)
    }

    /// P3: when a put is acknowledged, its replicas and log entry must be durable on enough disks.
    pub fn watch_put(&mut self, content: &FileContent, blob: BlobId, put: PutId) {
        let (began, now) = (self.clients.histories.began(put), self.now);
        if self.watchers.copies_lost_at.iter().any(|at| *at >= began) {
            return;
        }
        if !self.clients.histories.must_exist(put) {
            return;
        }
        let Some(members) = self.watchers.smallest_membership(began, now) else {
            return self.violate("P10", "a put was acknowledged without a leader".into());
        };
        let disks = self.counting_disks(began);
        let disks = disks.filter(|id| self.hosts[*id].disk.keeps(blob, content.digest));
        let (without_entry, without_copy) = self.watchers.bad_disks(began, now, blob);
        let needed = |bad| members.saturating_sub(bad).clamp(1, REPLICAS);
        let half = members.div_ceil(2).min(REPLICAS);
        // Packet loss can stall a connection for as long as a partition.
        let is_fair =
            self.watchers.fair_since.is_some_and(|at| at + EXCUSED <= began || at == Time(0));
        let needed_copies = if is_fair { needed(without_copy) } else { 1 };
        let (copies, wanted) = (disks.count(), needed_copies.max(half));
        if copies < wanted {
            let what = format!(
                "the put of {} ({blob}) was acknowledged with {copies} synced replicas, expected \
                 {wanted}",
                content.name
            );
            return self.violate("P3", what);
        }
        let entry = self.unsafe_entry(blob, began, needed(without_entry));
        if let Some(what) = entry.filter(|_| is_fair) {
            self.violate("P3", what);
        }
    }

    /// The nodes whose disks count toward a put's durability: all except those already known to be
    /// dead when it started.
    fn counting_disks(&self, began: Time) -> impl Iterator<Item = HostId> {
        let counts = move |id: &HostId| {
            let troubled = self.watchers.nodes[*id].troubled;
            self.hosts[*id].is_running() || troubled.is_some_and(|at| at + DETECTION_MAX >= began)
        };
        (0..self.nodes).filter(counts)
    }

    /// Returns an error message if the log entry for `blob` is on fewer than `required` disks.
    fn unsafe_entry(&self, blob: BlobId, began: Time, wanted: usize) -> Option<String> {
        let names_it = |bytes: &[u8]| {
            matches!(
                decode::<LogCommand>(bytes),
                Ok(LogCommand { change: Change::Catalog(CatalogCommand::Put(uploads)), .. })
                    if uploads.iter().any(|upload| upload.blob.id == blob)
            )
        };
        let disks = (0..self.nodes).map(|id| self.hosts[id].disk.entries());
        // Older entries are on all disks.
        let recent = disks.flat_map(|entries| entries.iter().rev().take(40));
        let mut naming = recent.filter_map(|entry| match &entry.payload {
            Payload::Command(bytes) if names_it(bytes) => Some((entry.index, entry.term)),
            _ => None,
        });
        let (index, term) = naming.next()?;
        let has_it = |id: &HostId| {
            let disk = &self.hosts[*id].disk;
            disk.has_entry(index, term)
        };
        let disks = self.counting_disks(began).filter(has_it).count();
        (disks < wanted).then(|| {
            format!(
                "a put was acknowledged with log entry {} on {disks} disks, expected {wanted}",
                index.0
            )
        })
    }

    /// P10: checks a node after each input to its node thread.
    pub fn watch_node(&mut self, id: HostId) {
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        let consensus = process.node.consensus();
        let (term, leads) = (consensus.term(), consensus.role() == Role::Leader);
        let applied = process.node.state().applied.0;
        let new = newly_applied(process);
        let went_back = applied < process.applied_seen;
        process.applied_seen = applied;
        process.turns += 1;
        if process.turns.is_multiple_of(CHECK_INTERVAL) {
            process.node.check_invariants();
            process.membership.check_invariants();
            for job in process.node.state().jobs.unfinished() {
                let inputs = 0..job.total as u32;
                let rows = inputs.filter(|input| job.has_row(*input)).count() as u64;
                assert_eq!(rows, job.counted, "rows and counter of job {} disagree", job.id);
            }
        }
        for job in process.node.state().jobs.unfinished() {
            let known = self.watchers.inputs.entry((job.id, job.submitted));
            known.or_insert_with(|| job.inputs.clone());
        }
        let (server, size) = (process.server.clone(), process.view.members.len());
        if self.watchers.has_two_logs {
            return;
        }
        if went_back {
            let what = format!("the applied index of node-{id} moved backwards");
            return self.violate("P10", what);
        }
        self.watch_applied(id, new);
        self.watch_leader(id, server, size, leads.then_some(term));
    }

    /// P10: all nodes apply the same entry at each index (Raft's State Machine Safety).
    fn watch_applied(&mut self, id: HostId, new: Vec<Entry>) {
        for entry in new {
            let applied = &mut self.watchers.applied;
            let known = applied.entry(entry.index).or_insert_with(|| entry.clone());
            if *known != entry {
                let index = entry.index.0;
                let what =
                    format!("node-{id} applied a different entry at index {index} than others");
                return self.violate("P10", what);
            }
        }
    }

    /// P10: each term has at most one leader (Raft's Election Safety). `leader_term` is the node's
    /// term if it is currently the leader.
    fn watch_leader(&mut self, id: HostId, server: Server, size: usize, led: Option<Term>) {
        let now = self.now;
        let node = &mut self.watchers.nodes[id];
        if node.sizes.last().is_none_or(|(_, last)| *last != size) {
            node.sizes.push((now, size));
        }
        let was_leader = node.led.last().is_some_and(|(_, end)| end.is_none());
        let Some(term) = led else {
            if was_leader {
                node.led.last_mut().expect("node was the leader").1 = Some(now);
            }
            return;
        };
        if !was_leader {
            node.led.push((now, None));
            self.count("leaders elected");
            self.trace.story(now, "leader", || format!("node-{id} in term {}", term.0));
        }
        let leaders = &mut self.watchers.leaders;
        let first = leaders.entry(term).or_insert_with(|| server.clone());
        if *first != server {
            let what = format!("{first:?} and {server:?} are both leaders in term {}", term.0);
            self.violate("P10", what);
        }
    }

    /// Increments a coverage counter.
    pub fn count(&mut self, what: &'static str) {
        self.count_in("coverage", what);
    }

    pub fn count_in(&mut self, group: &'static str, what: &'static str) {
        *self.watchers.happened.entry((group, what)).or_default() += 1;
    }

    /// Reads a counter that [`Sim::count`] increments.
    pub fn counted(&self, what: &'static str) -> u64 {
        let count = self.watchers.happened.get(&("coverage", what));
        count.copied().unwrap_or(0)
    }

    /// P3: a node only acknowledges log entries that are synced to its disk.
    pub fn watch_send(&mut self, id: HostId, message: &PeerMessage) {
        let PeerMessage::Consensus(message) = message else {
            return;
        };
        match &message.content {
            Content::Snapshot { part, .. } if !part.is_empty() => self.count("snapshot chunks"),
            Content::Vote(_) => self.count("votes requested"),
            _ => {}
        }
        let safe = self.hosts[id].disk.last_safe();
        if let Content::Appended { matched, .. } = message.content
            && matched > safe
        {
            let what = format!(
                "node-{id} acknowledged entry {}, but has only synced up to {}",
                matched.0, safe.0
            );
            self.violate("P3", what);
        }
    }

    /// P8: no task runs on two nodes. Without faults, no input is part of more than two tasks.
    pub fn watch_run(&mut self, id: HostId, assignment: &Assignment) {
        for input in &assignment.inputs {
            let input_of_job = (assignment.job, input.index);
            let runs = self.watchers.assigned.entry(input_of_job).or_default();
            *runs += 1;
            // Two are allowed because of speculative execution.
            let is_surplus = *runs > 2;
            if *runs == 2 {
                self.count("inputs re-executed");
            }
            let has_failed = self.devices.failed_inputs.contains_key(&input.blob.id);
            if is_surplus && !has_failed && !self.watchers.had_faults {
                let what = format!(
                    "input {} of job {} ran a third time, on node-{id}, without any fault",
                    input.index, assignment.job
                );
                return self.violate("P8", what);
            }
        }
        if let Some(other) = self.watchers.runs.insert(assignment.id, id) {
            let what = format!("{:?} ran on both node-{other} and node-{id}", assignment.id);
            self.violate("P8", what);
        }
    }

    /// The nodes that consider themselves members.
    pub fn members_now(&self) -> BTreeSet<HostId> {
        (0..self.nodes)
            .filter(|id| self.hosts[*id].process().is_some_and(|p| p.membership.is_member()))
            .collect()
    }
}
