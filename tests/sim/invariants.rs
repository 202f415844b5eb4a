//! Watches P1, P2, P3, P8 and P10 during a run, and knows under which faults each promise holds.
//!
//! The other promises: `history` has P4, `devices` has P8 on a single node, `service` has P13, and
//! `convergence` checks P3, P4, P5 and P7 at the end of a run.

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

/// P1: every live member knows of a silent failure within this time. The promise says 5 s; clocks
/// drift, and messages between threads take a while.
pub const DETECTION_MAX: Duration = Duration::from_millis(5_300);
/// P1: the same for the crash of a process, whose connections close. The promise says 1 s.
pub const CRASH_DETECTION_MAX: Duration = Duration::from_millis(1_300);
/// P2: a partition or a long pause excuses removals for this long after its end.
const EXCUSED: Duration = Duration::from_secs(8);
/// Removals that P2 does not cover for this reason are counted under this name.
pub const EXCUSED_BY_CUT: &str = "removed: a cut or a long pause";
/// P3: a disk that finishes no write for this long counts as hanging. The cores allow 4 s by their own
/// clocks.
const DISK_HANGS: Duration = Duration::from_millis(3_950);
/// P3: the leader stops waiting for a member that it alone cannot reach. The cores allow 6 s since its last
/// answer. A lost packet may have held back the answers just before the cut.
const UNREACHABLE: Duration = Duration::from_millis(5_200);
/// After a cut, a leader hears from all members within this time: an attempt to connect times out, and the next one follows a pause.
const HEARD_AGAIN: Duration = Duration::from_millis(1_500);
/// A good disk finishes every write within this time.
const DISK_USUAL: Duration = Duration::from_millis(500);
/// P3: all nodes know within this time that a disk works again.
const DISK_RECOVERS: Duration = Duration::from_secs(4);
/// P2 covers a node from this time after its own join on.
const SETTLED: Duration = Duration::from_millis(500);
/// P2 covers pauses up to this.
const PAUSE_COVERED: Duration = Duration::from_secs(1);
/// The cores of a node check their invariants each time after this many inputs of the node thread.
const CHECK_INTERVAL: u64 = 32;
/// P1 covers this many simultaneous failures.
const FAILURES_MAX: usize = 3;

/// A broken promise.
#[derive(Clone, Debug)]
pub struct Violation {
    pub at: Time,
    /// The promise, or another name of the check.
    pub watcher: &'static str,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { at, watcher, what } = self;
        write!(f, "VIOLATION of {watcher} at {at}: {what}")
    }
}

/// The record of one node.
#[derive(Clone, Debug, Default)]
struct Record {
    /// When the current process became a member.
    joined: Option<Time>,
    is_leaving: bool,
    /// It has left, because nothing depended on it any more, and has not joined again.
    has_left: bool,
    /// When the process last started, failed, paused or continued.
    troubled: Option<Time>,
    /// The newest view of membership.
    view: View,
    /// The sizes of the views of the node thread.
    sizes: Vec<(Time, usize)>,
    /// When the node was the leader.
    led: Vec<(Time, Option<Time>)>,
    /// Since when the log disk has finished no write, while there is one.
    writes_since: Option<Time>,
    /// When the log disk was hanging.
    hung: Vec<(Time, Time)>,
    /// When each write took longer.
    slow: Vec<(Time, Time)>,
    /// When the disk was full.
    full: Vec<(Time, Time)>,
    /// When it said that its link is slow or its disk fails.
    avoided: Vec<(Time, Time)>,
    /// Uploads that the disk refused, or that the node could copy from no holder.
    refused: BTreeSet<BlobId>,
}

/// Ways between nodes that were blocked, by the network or by a long pause.
struct Cut {
    begin: Time,
    end: Option<Time>,
    links: BTreeSet<(HostId, HostId)>,
}

impl Record {
    /// When the node was the leader, up to `to`.
    fn reigns(&self, to: Time) -> Vec<(Time, Time)> {
        let reigns = self.led.iter();
        reigns.map(|(begin, end)| (*begin, end.unwrap_or(to))).collect()
    }
}

impl Cut {
    fn separates(&self, a: HostId, b: HostId) -> bool {
        self.links.contains(&(a, b)) || self.links.contains(&(b, a))
    }

    /// Whether `id` could not reach another node, or was not reached.
    fn touches(&self, id: HostId) -> bool {
        let mut links = self.links.iter();
        links.any(|(from, to)| *from == id || *to == id)
    }

    fn is_recent(&self, from: Time, now: Time) -> bool {
        self.begin <= now && self.end.is_none_or(|end| end >= from)
    }
}

/// The records of all watchers.
#[derive(Default)]
pub struct Watchers {
    nodes: Vec<Record>,
    /// Since when all links are open. `None` while one is blocked.
    whole_since: Option<Time>,
    /// Since when the conditions is the usual one.
    fair_since: Option<Time>,
    cuts: Vec<Cut>,
    /// Pairs of nodes. The core of the first one knows that this node cannot connect to the second one.
    unconnected: Vec<Cut>,
    leaders: BTreeMap<Term, Server>,
    /// The log entries that were applied.
    applied: BTreeMap<Index, Entry>,
    /// The node that ran each task.
    runs: BTreeMap<AssignmentId, HostId>,
    /// How many tasks had each input.
    assigned: BTreeMap<(JobId, u32), u32>,
    /// The inputs of each job, by its number and the time of its submission.
    pub inputs: BTreeMap<(JobId, WallTime), Arc<[Blob]>>,
    pub had_faults: bool,
    /// How many disks were wiped and nodes have left.
    pub lost_disks: u64,
    /// `rebuild` ran on one side of a cut network, so there are two logs, and P10 does not hold.
    pub has_two_logs: bool,
    /// When good copies were lost or became corrupt.
    pub copies_lost_at: Vec<Time>,
    pub deletions: crate::deletions::Deletions,
    /// How many of the last checks are still running.
    pub auditing: usize,
    /// A hunt in which something never happens does not test it.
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
        // The other nodes remember for a while that its disk was hanging.
        self.disk_wrote(id, now, false);
        self.says(now, id, Condition::default());
        let node = &mut self.nodes[id];
        node.troubled = Some(now);
        if let Some((_, end @ None)) = node.led.last_mut() {
            *end = Some(now);
        }
    }

    /// Whether `id` started, failed, paused or resumed since `from`.
    pub fn is_troubled(&self, id: HostId, from: Time) -> bool {
        self.nodes[id].troubled.is_some_and(|at| at >= from)
    }

    /// How many times a node became the leader since `from`.
    pub fn reigns_since(&self, from: Time) -> u32 {
        let reigns = self.nodes.iter().flat_map(|node| &node.led);
        reigns.filter(|(begin, _)| *begin >= from).count() as u32
    }

    /// A write to the log disk of `id` begins.
    pub fn disk_writes(&mut self, id: HostId, now: Time) {
        self.nodes[id].writes_since.get_or_insert(now);
    }

    /// The log disk of `id` has finished a write. `has_more`: another one has begun before.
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

    /// Whether a write to the log disk of `id` takes longer than usual.
    pub fn is_disk_late(&self, id: HostId, now: Time) -> bool {
        let since = self.nodes[id].writes_since;
        since.is_some_and(|since| since + DISK_USUAL < now)
    }

    /// The disk of `id` is slow from `now` until `end`.
    pub fn disk_slow(&mut self, id: HostId, now: Time, end: Time) {
        self.nodes[id].slow.push((now, end));
    }

    /// The disk of `id` is full from `now` until `end`.
    pub fn disk_full(&mut self, id: HostId, now: Time, end: Time) {
        self.nodes[id].full.push((now, end + DISK_RECOVERS));
    }

    /// The disk of `id` refused an upload, or the node can connect to no holder.
    pub fn refused(&mut self, id: HostId, blobs: &[BlobId]) {
        for blob in blobs {
            self.nodes[id].refused.insert(*blob);
        }
    }

    pub fn joined(&mut self, now: Time, id: HostId) {
        self.nodes[id].joined = Some(now);
        self.nodes[id].has_left = false;
    }

    /// A node begins to leave.
    pub fn leaves(&mut self, now: Time, id: HostId) {
        self.nodes[id].is_leaving = true;
        self.nodes[id].troubled = Some(now);
    }

    /// A node tells the members that it leaves.
    pub fn left(&mut self, now: Time, id: HostId) {
        self.leaves(now, id);
        self.nodes[id].has_left = true;
    }

    /// The nodes that have left and are not back.
    pub fn left_now(&self) -> BTreeSet<HostId> {
        (0..self.nodes.len()).filter(|id| self.nodes[*id].has_left).collect()
    }

    /// A pause of `span` begins.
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

    /// Ways were blocked or opened. `is_whole`: now all are open.
    pub fn network_changed(&mut self, now: Time, is_whole: bool) {
        let since = self.whole_since.or(Some(now));
        self.whole_since = since.filter(|_| is_whole);
    }

    /// Blocks `links` until [`Watchers::cut_ended`] is called with the returned number.
    pub fn cut_began(&mut self, now: Time, links: &[(HostId, HostId)]) -> usize {
        self.cuts.push(Cut { begin: now, end: None, links: links.iter().copied().collect() });
        self.cuts.len() - 1
    }

    pub fn cut_ended(&mut self, now: Time, cut: usize) {
        self.cuts[cut].end.get_or_insert(now);
    }

    /// All links are open, and no process is paused.
    pub fn all_healed(&mut self, now: Time) {
        for cut in &mut self.cuts {
            cut.end = Some(cut.end.map_or(now, |end| end.min(now)));
        }
    }

    /// Whether a way to or from `id` was blocked since `from`.
    pub fn is_cut(&self, id: HostId, from: Time, now: Time) -> bool {
        let mut cuts = self.cuts.iter();
        cuts.any(|cut| cut.is_recent(from, now) && cut.touches(id))
    }

    /// How many tasks had an input of `job`.
    pub fn times_assigned(&self, job: JobId, input: &Blob) -> u32 {
        let lists = self.inputs.iter().filter(|((id, _), _)| *id == job);
        let places = lists.filter_map(|(_, list)| list.iter().position(|it| it == input));
        let assigned = places.filter_map(|place| self.assigned.get(&(job, place as u32)));
        assigned.copied().max().unwrap_or(0)
    }

    /// Whether cuts since `from` can be the reason why `by` removed `removed`. Long pauses count as
    /// cuts.
    ///
    /// The end of a cut explains the removal of every node that had one, because the partitioned nodes bring
    /// their beliefs back. So does any cut during unusual loss or delay. Other cuts explain a removal
    /// - where one separates the two nodes;
    /// - where several of them keep two members from `removed`: two accusations are enough;
    /// - where `by` is new and one member cannot reach `removed`: `by` adopts decisions from before its
    ///   join, and one accusation is enough in a cluster of two.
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

    /// Loss or delay changed. `is_fair`: now they are as usual.
    pub fn weather_changed(&mut self, now: Time, is_fair: bool) {
        let since = self.fair_since.or(Some(now));
        self.fair_since = since.filter(|_| is_fair);
    }

    /// Whether the loss and the delay of packets are as usual.
    pub fn is_fair(&self) -> bool {
        self.fair_since.is_some()
    }

    /// Whether all links were open since `from`, and no process has started, failed or paused.
    pub fn is_calm(&self, from: Time) -> bool {
        self.whole_since.is_some_and(|since| since <= from)
            && self.nodes.iter().all(|node| node.troubled.is_none_or(|at| at <= from))
    }

    /// The smallest view that a leader had between `from` and `to`. `None` where there was no leader.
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

    /// The newest view of `id`.
    pub fn view(&self, id: HostId) -> &View {
        &self.nodes[id].view
    }
}

/// The entries that were applied since the last call. Those in a snapshot are left out.
fn newly_applied(process: &Process) -> Vec<Entry> {
    let indices = process.applied_seen + 1..=process.node.state().applied.0;
    let entries = indices.filter_map(|index| process.node.consensus().entry(Index(index)));
    entries.cloned().collect()
}

impl Sim {
    /// P1: call this right before a crash, or before a pause that ends with a crash. All live members
    /// must detect it within `limit`.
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
        // By then the failed node was restarted.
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
        self.count("failures with a timed detection");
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

    /// P2: checks all members that the new view of `id` does not have any more.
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

    /// Why `by` was allowed to remove `removed`.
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
        // A new member answers no pings until it knows that it was admitted. Others may know before.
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

    /// P3: a put was answered, so that enough copies and its log entry must be on disks now.
    pub fn watch_put(&mut self, content: &FileContent, blob: BlobId, put: PutId) {
        let (began, now) = (self.clients.histories.began(put), self.now);
        if self.watchers.copies_lost_at.iter().any(|at| *at >= began) {
            return;
        }
        if !self.clients.histories.must_exist(put) {
            return;
        }
        let Some(members) = self.watchers.smallest_membership(began, now) else {
            return self.violate("P10", "a put was answered without a leader".into());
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
                "the put of {} ({blob}) was answered with {copies} synced copies, not {wanted}",
                content.name
            );
            return self.violate("P3", what);
        }
        let entry = self.unsafe_entry(blob, began, needed(without_entry));
        if let Some(what) = entry.filter(|_| is_fair) {
            self.violate("P3", what);
        }
    }

    /// The nodes whose disks count for a put that began at `began`: all but those that were known to be
    /// dead by then.
    fn counting_disks(&self, began: Time) -> impl Iterator<Item = HostId> {
        let counts = move |id: &HostId| {
            let troubled = self.watchers.nodes[*id].troubled;
            self.hosts[*id].is_running() || troubled.is_some_and(|at| at + DETECTION_MAX >= began)
        };
        (0..self.nodes).filter(counts)
    }

    /// The error where the log entry that names `blob` is on fewer than `wanted` disks.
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
                "a put was answered with its log entry {} on {disks} disks, not {wanted}",
                index.0
            )
        })
    }

    /// P10: checks a node after each input of its node thread.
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
                assert_eq!(rows, job.counted, "rows and count of job {}", job.id);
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
            let what = format!("node-{id} went back to an earlier state");
            return self.violate("P10", what);
        }
        self.watch_applied(id, new);
        self.watch_leader(id, server, size, leads.then_some(term));
    }

    /// P10: all nodes apply the same entries.
    fn watch_applied(&mut self, id: HostId, new: Vec<Entry>) {
        for entry in new {
            let applied = &mut self.watchers.applied;
            let known = applied.entry(entry.index).or_insert_with(|| entry.clone());
            if *known != entry {
                let index = entry.index.0;
                let what =
                    format!("node-{id} applied entry {index} with another content than others");
                return self.violate("P10", what);
            }
        }
    }

    /// P10: each term has one leader. `led`: the term in which the node is the leader now.
    fn watch_leader(&mut self, id: HostId, server: Server, size: usize, led: Option<Term>) {
        let now = self.now;
        let node = &mut self.watchers.nodes[id];
        if node.sizes.last().is_none_or(|(_, last)| *last != size) {
            node.sizes.push((now, size));
        }
        let was_leader = node.led.last().is_some_and(|(_, end)| end.is_none());
        let Some(term) = led else {
            if was_leader {
                node.led.last_mut().expect("it led").1 = Some(now);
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
            let what = format!("{first:?} and {server:?} both lead in term {}", term.0);
            self.violate("P10", what);
        }
    }

    /// Counts something that happened.
    pub fn count(&mut self, what: &'static str) {
        self.count_in("happened", what);
    }

    pub fn count_in(&mut self, group: &'static str, what: &'static str) {
        *self.watchers.happened.entry((group, what)).or_default() += 1;
    }

    /// How often [`Sim::count`] has counted `what`.
    pub fn counted(&self, what: &'static str) -> u64 {
        let count = self.watchers.happened.get(&("happened", what));
        count.copied().unwrap_or(0)
    }

    /// P3: a node only acknowledges log entries that are synced to its disk.
    pub fn watch_send(&mut self, id: HostId, message: &PeerMessage) {
        let PeerMessage::Consensus(message) = message else {
            return;
        };
        match &message.content {
            Content::Snapshot { part, .. } if !part.is_empty() => self.count("snapshot parts"),
            Content::Vote(_) => self.count("votes requested"),
            _ => {}
        }
        let safe = self.hosts[id].disk.last_safe();
        if let Content::Appended { matched, .. } = message.content
            && matched > safe
        {
            let what = format!(
                "node-{id} acknowledges entry {}, but its disk has only {}",
                matched.0, safe.0
            );
            self.violate("P3", what);
        }
    }

    /// P8: no task runs on two nodes. Without faults, no input is in more than two tasks.
    pub fn watch_run(&mut self, id: HostId, assignment: &Assignment) {
        for input in &assignment.inputs {
            let input_of_job = (assignment.job, input.index);
            let runs = self.watchers.assigned.entry(input_of_job).or_default();
            *runs += 1;
            // Two are allowed because of speculative execution.
            let is_surplus = *runs > 2;
            if *runs == 2 {
                self.count("inputs repeated");
            }
            let has_failed = self.devices.failed_inputs.contains_key(&input.blob.id);
            if is_surplus && !has_failed && !self.watchers.had_faults {
                let what = format!(
                    "input {} of job {} runs a third time, on node-{id}, without any fault",
                    input.index, assignment.job
                );
                return self.violate("P8", what);
            }
        }
        if let Some(other) = self.watchers.runs.insert(assignment.id, id) {
            let what = format!("{:?} runs on node-{id} and ran on node-{other}", assignment.id);
            self.violate("P8", what);
        }
    }

    /// The nodes that know themselves as members.
    pub fn members_now(&self) -> BTreeSet<HostId> {
        (0..self.nodes)
            .filter(|id| self.hosts[*id].process().is_some_and(|p| p.membership.is_member()))
            .collect()
    }
}
