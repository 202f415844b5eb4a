//! Decides which node reads which range of a shard.
//!
//! A *shard* is a file with many inputs, such as a tar archive, and its *cursor* says where its
//! next range begins. A *split* is a range whose inputs the Raft log has numbered. A node's *lease*
//! is the inputs that it owns. A read returns a *page*, the list of the inputs in its range.
//!
//! A node reads the next range of a shard to find a new [split](dlc_protocol::scheduler::splits).
//! It reads the range of a known split again to take over that split from a node that is lost or
//! slow. Either way the node then has the images, and gets the lease.
//!
//! Reads are counted in *runs*. A run is one range of a large shard, or many small shards. A node
//! has two runs at first, so that it reads one while it computes the other. Its *window* grows by a
//! run each time that it runs out of inputs, so it has as many reads in flight as its rate needs.
//!
//! A shard that cannot be read is retried like an input, to [tell](crate::blame) a bad shard from
//! an outage.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::{Identity, IdentityKind};
use dlc_protocol::results::Row;
use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::leases::LeasedRead;
use dlc_protocol::scheduler::splits::{ReadOrder, ReadReply, ShardRead};
use dlc_protocol::source::listing::{
    Cursor, CursorId, ListedFile, ListedPage, Locator, PAGE_SHARDS_MAX, ReadId, ShardFailure,
    Source, Witness,
};
use dlc_protocol::types::{JobId, NodeId, Term, Time};

use crate::blame::{Attempt, Blame, Evidence, RETRY_INTERVAL, Readers};
use crate::jobs::{Job, Jobs, Listing, Split};
use crate::new_splits::{NewSplit, keeps_order};
use crate::timer::Timer;
use crate::{ActiveJob, Scheduler, SchedulerOutput};

/// Retransmission interval of the message that tells a node which ranges of shards to read.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum total size of a *run*: the small shards that a node is asked to read in one step.
pub(crate) const RUN_BYTES: u64 = 16 << 20;
/// Small shards are handed out in at least this many groups (runs) per node, so that a dataset of
/// few small shards spreads evenly.
const RUNS_PER_NODE_MIN: usize = 4;
/// The initial size of a node's read-ahead window, in runs. A run is one range of a large shard, or
/// many small shards.
const WINDOW_MIN: usize = 2;
/// The maximum size of a node's read-ahead window, in runs. A run is one range of a large shard, or
/// many small shards, and takes up to 64 MiB of memory.
pub(crate) const WINDOW_MAX: usize = 8;

/// The range of a shard that a node is asked to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// A range that was read before and is recorded in the Raft log, identified by the index of its
    /// first input.
    Split(u32),
    /// The next range of this shard.
    Next(CursorId),
}

/// Converts a target to the number by which [`Blame`] spreads retries over the nodes.
impl From<Target> for u32 {
    fn from((Target::Split(number) | Target::Next(CursorId(number))): Target) -> u32 {
        number
    }
}

#[derive(Clone, Debug)]
struct PendingRead {
    node: NodeId,
    target: Target,
    request: ShardRead,
    /// The inputs that the node will take from other leases.
    stolen: InputSet,
}

/// The ranges of one job's shards that the leader has asked nodes to read, and whose replies it
/// awaits.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardReads {
    term: Term,
    counter: u64,
    pending: BTreeMap<ReadId, PendingRead>,
    /// When each node with pending reads is next sent the list of those reads.
    send_at: BTreeMap<NodeId, Time>,
    /// For each node, the number of runs by which its read-ahead window exceeds [`WINDOW_MIN`].
    growth: BTreeMap<NodeId, usize>,
    /// The node that has last read each shard. That node can continue a compressed shard without
    /// seeking.
    last_readers: BTreeMap<CursorId, NodeId>,
    /// The ranges whose reads have just failed, each with the time of its next attempt.
    backoff_until: BTreeMap<Target, Time>,
    blame: Blame<Target>,
    /// The node, the shard and the cause of the latest failed read, as text for the user.
    last_failure: Option<String>,
}

impl ShardReads {
    pub(crate) fn new(term: Term) -> ShardReads {
        ShardReads { term, ..ShardReads::default() }
    }

    /// Iterates over the node of each pending read.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.pending.values().map(|read| &read.node)
    }

    /// Returns the leased inputs that other nodes will steal once their pending reads finish.
    pub(crate) fn being_stolen(&self) -> InputSet {
        self.pending.values().flat_map(|read| read.stolen.iter().cloned()).collect()
    }

    /// Returns whether the next range of `shard` could not be read, and waits for a retry.
    pub(crate) fn has_failed(&self, shard: CursorId) -> bool {
        self.blame.has_failed(Target::Next(shard))
    }

    /// Grows the read-ahead window of `node`, which has run out of inputs. `parallel` is the number
    /// of images that the node computes at once. It caps the growth, because a node with few cores
    /// probably has little memory too.
    pub(crate) fn widen_window(&mut self, node: &NodeId, parallel: usize) {
        let growth = self.growth.entry(node.clone()).or_default();
        *growth = (*growth + 1).min(parallel).min(WINDOW_MAX - WINDOW_MIN);
    }

    fn window(&self, node: &NodeId) -> u64 {
        (WINDOW_MIN + self.growth.get(node).unwrap_or(&0)) as u64
    }

    /// Has `thief` read the ranges of shards that contain `inputs`, which are leased to other
    /// nodes.
    pub(crate) fn read_again(&mut self, job: &Job, thief: &NodeId, inputs: &InputSet) {
        let Some(listing) = job.inputs.listing() else { return };
        for split in listing.splits_of(inputs) {
            let target = Target::Split(split.inputs.start);
            if !self.backoff_until.contains_key(&target) {
                self.request(job, thief, target).stolen =
                    inputs.common(&split.inputs.clone().into());
            }
        }
    }

    fn request(&mut self, job: &Job, node: &NodeId, target: Target) -> &mut PendingRead {
        let (shard, cursor) = start_of(job, target);
        if let Target::Next(_) = target {
            self.last_readers.insert(shard, node.clone());
        }
        self.counter += 1;
        let id = ReadId { term: self.term, counter: self.counter };
        let needs_page = cursor.needs_lookup || job.logs_rows();
        let request = ShardRead { id, shard, cursor: cursor.clone(), needs_page };
        // A time in the past makes the order due at once.
        self.send_at.insert(node.clone(), Time(0));
        let read = PendingRead { node: node.clone(), target, request, stolen: InputSet::default() };
        self.pending.entry(id).or_insert(read)
    }

    /// Forgets the reads that are no longer needed, and the backoffs that have expired.
    fn forget_stale(&mut self, now: Time, listing: &Listing, readers: &Readers, timer: &mut Timer) {
        self.pending.retain(|_, read| readers.has(&read.node) && read.is_current(listing));
        self.last_readers.retain(|shard, _| listing.cursors.contains_key(shard));
        self.backoff_until.retain(|_, until| now < *until);
        // No event says that a retry has become due.
        if !self.backoff_until.is_empty() || !self.blame.is_empty() {
            timer.wake_at(now + RETRY_INTERVAL);
        }
    }

    /// Decides which node among `readers` should read each of the shard ranges `targets`.
    fn group_by_reader(
        &self,
        now: Time,
        job: &Job,
        readers: &Readers,
        targets: Vec<Target>,
    ) -> UnreadTargets {
        let mut unread = UnreadTargets::default();
        let keeps_order = keeps_order(job, readers);
        for target in targets {
            if self.blame.has_failed(target) {
                if let Some(reader) = self.blame.next_reader(now, readers, target) {
                    unread.retries.entry(reader).or_default().push_back(target);
                }
                continue;
            }
            let Target::Next(shard) = target else {
                unread.unowned.push_back(target);
                continue;
            };
            match self.last_readers.get(&shard) {
                Some(reader) if readers.has(reader) && !keeps_order => {
                    unread.begun.entry(reader.clone()).or_default().push_back(target)
                }
                _ => unread.new.push_back(target),
            }
        }
        unread
    }

    /// Asks `node` to read the next `unread` ranges of shards, up to [`RUN_BYTES`] in total.
    fn request_run(
        &mut self,
        job: &Job,
        readers: &Readers,
        node: &NodeId,
        unread: &mut UnreadTargets,
    ) {
        let listing = job.inputs.listing().expect("only a share has shards");
        let mut bytes = 0;
        while let Some(queue) = unread.queue_for(node, self) {
            bytes += weight(listing, readers, start_of(job, queue[0]).1);
            if bytes > RUN_BYTES {
                return;
            }
            self.request(job, node, queue.pop_front().expect("the queue is not empty"));
        }
    }

    /// Says why the job waits for its shards, if it does.
    pub(crate) fn explain(&self, job: &Job) -> Option<String> {
        if let Some(failure) = self.last_failure.as_ref().filter(|_| !self.blame.is_empty()) {
            return Some(format!("some shards cannot be read, and are tried again: {failure}"));
        }
        let root = &job.inputs.listing()?.source.root;
        let mut reads = self.pending.values();
        if let Some(PendingRead { node, .. }) =
            reads.find(|read| read.request.cursor.needs_verification)
        {
            return Some(format!("{node} is reading a changed shard of {root} to verify it"));
        }
        let node = self.nodes().next()?;
        Some(format!("{node} is reading the shards of {root}, which are slow or have few images"))
    }
}

/// The ranges of shards that need a reader, in the order in which nodes take them.
#[derive(Default)]
struct UnreadTargets {
    /// The ranges that could not be read, by the node that should try next.
    retries: BTreeMap<NodeId, VecDeque<Target>>,
    /// The ranges that were read before, and whose inputs no node owns any more.
    unowned: VecDeque<Target>,
    /// The shards that a reader has begun, by that reader.
    begun: BTreeMap<NodeId, VecDeque<Target>>,
    /// The shards that have no preferred reader.
    new: VecDeque<Target>,
}

impl UnreadTargets {
    /// Returns the queue from which `node` should take the next range of a shard to read.
    fn queue_for(&mut self, node: &NodeId, reads: &ShardReads) -> Option<&mut VecDeque<Target>> {
        if let Some(retries) = self.retries.get_mut(node).filter(|queue| !queue.is_empty()) {
            return Some(retries);
        }
        if !self.unowned.is_empty() {
            return Some(&mut self.unowned);
        }
        if self.begun.get(node).is_some_and(|queue| !queue.is_empty()) {
            return self.begun.get_mut(node);
        }
        if !self.new.is_empty() {
            return Some(&mut self.new);
        }
        // Taking the shard of another node makes both nodes seek, so only a node without a shard
        // does that. This is how one large shard spreads over the cluster.
        let foreign = self.begun.values_mut().find(|queue| !queue.is_empty())?;
        if reads.last_readers.values().any(|reader| reader == node) { None } else { Some(foreign) }
    }
}

impl PendingRead {
    fn is_current(&self, listing: &Listing) -> bool {
        match self.target {
            Target::Split(first) => listing.splits.contains_key(&first),
            Target::Next(shard) => listing.is_at(shard, &self.request.cursor),
        }
    }
}

/// Returns the shard of `target`, and where its range begins.
fn start_of(job: &Job, target: Target) -> (CursorId, &Cursor) {
    let listing = job.inputs.listing().expect("only a share has shards");
    match target {
        Target::Split(first) => (listing.splits[&first].id, &listing.splits[&first].cursor),
        Target::Next(shard) => (shard, &listing.cursors[&shard]),
    }
}

/// Returns how many bytes the range at `cursor` counts for in a node's read-ahead window, at most
/// [`RUN_BYTES`]. A small shard may count for more than its size, to spread shards over the nodes.
fn weight(listing: &Listing, readers: &Readers, cursor: &Cursor) -> u64 {
    let nodes = readers.nodes.len() + readers.starting;
    let run_length = listing.shard_count as usize / (RUNS_PER_NODE_MIN * nodes.max(1));
    let weight_min = RUN_BYTES / run_length.clamp(1, PAGE_SHARDS_MAX) as u64;
    cursor.shard_bytes.clamp(weight_min, RUN_BYTES)
}

impl ActiveJob {
    /// Returns the ranges of shards that a node should read: first the listed ranges (splits) with
    /// inputs that no node owns any more, and then the next unlisted range of each shard.
    fn unread_targets(&self, job: &Job, listing: &Listing, readers: &Readers) -> Vec<Target> {
        let reads = &self.shard_reads;
        let pending = BTreeSet::from_iter(reads.pending.values().map(|read| read.target));
        let unowned = listing.splits_of(&self.leases.free.common(&self.in_shards));
        let mut targets =
            Vec::from_iter(unowned.iter().map(|split| Target::Split(split.inputs.start)));
        targets.retain(|target| !pending.contains(target));
        let keeps_order = keeps_order(job, readers);
        for (shard, _) in listing.shards().take_while(|(shard, _)| listing.is_in_turn(*shard)) {
            let target = Target::Next(shard);
            if !pending.contains(&target) && !self.new_splits.has(shard) {
                targets.push(target);
            } else if keeps_order && !reads.has_failed(shard) {
                // A later shard could not be committed before this shard has ended.
                break;
            }
        }
        targets.retain(|target| !reads.backoff_until.contains_key(target));
        targets
    }

    /// Returns the `readers` whose read-ahead windows have room for more shards, the emptiest
    /// first.
    fn nodes_with_room(&self, job: &Job, listing: &Listing, readers: &Readers) -> Vec<NodeId> {
        let mut ranges = Vec::new();
        ranges.extend(
            self.shard_reads.pending.values().map(|read| (&read.node, &read.request.cursor)),
        );
        // Splits that wait for an earlier shard must not keep that shard from being read.
        if !keeps_order(job, readers) {
            ranges.extend(self.new_splits.of_shards().map(|split| (&split.node, &split.cursor)));
        }
        for (node, lease) in &self.leases.by_node {
            let in_memory = lease.ready.common(&self.in_memory).without(&self.leases.failed);
            ranges.extend(listing.splits_of(&in_memory).iter().map(|split| (node, &split.cursor)));
        }
        let mut loads = BTreeMap::from_iter(readers.nodes.iter().map(|node| (node, 0)));
        for (node, cursor) in ranges {
            loads.entry(node).and_modify(|load| *load += weight(listing, readers, cursor));
        }
        let mut nodes = Vec::from_iter(loads);
        nodes.retain(|(node, load)| {
            load + RUN_BYTES <= self.shard_reads.window(node) * RUN_BYTES
                && !self.blocked_nodes.contains(node)
        });
        nodes.sort_by_key(|(_, load)| *load);
        nodes.into_iter().map(|(node, _)| node.clone()).collect()
    }

    /// Handles the reply to a read of the next range of `shard`.
    fn handle_next_range(&mut self, attempt: &Attempt, read: PendingRead, reply: ReadReply) {
        let reads = &mut self.shard_reads;
        if reply.page.failure.is_none() {
            reads.blame.handle_read(&read.node, read.target);
        } else if !reads.blame.handle_failure(attempt, read.target) {
            // The failure is not final yet, so drop the error row in the page and retry later.
            return reads.back_off(attempt, read.target, &reply.page);
        }
        let ReadReply { id, page, summary } = reply;
        let ShardRead { shard, cursor, .. } = read.request;
        let split = NewSplit { read: Some(id), summary, ..NewSplit::new(read.node, cursor, page) };
        self.new_splits.add(attempt.job, shard, split);
    }

    /// Handles the reply of a node that has read `split`, an already listed range of a shard, in
    /// order to take over inputs of that range.
    fn handle_known_range(
        &mut self,
        attempt: &Attempt,
        split: &Split,
        read: PendingRead,
        reply: ReadReply,
    ) {
        let reads = &mut self.shard_reads;
        let mut inputs = self.leases.free.common(&split.inputs.clone().into());
        if reply.summary.is_some_and(|summary| summary.digest == split.digest) {
            reads.blame.handle_read(&read.node, read.target);
            inputs.add(&read.stolen.without(&self.leases.failed));
            // An owner keeps what it has begun meanwhile, unless its task is a straggler.
            for lease in self.leases.by_node.values() {
                inputs.subtract(&lease.running.without(&self.duplicated));
                inputs.subtract(&lease.unfinished);
            }
            let run = attempt.job.table_run();
            let range = LeasedRead::Range { read: reply.id, inputs: split.inputs.clone(), run };
            return self.leases.grant_read(&read.node, &inputs, range);
        }
        // If no input is free, the read was only an attempt to steal work. Its failure costs
        // nothing, because the owner still has the inputs.
        if inputs.is_empty() || !reads.blame.handle_failure(attempt, read.target) {
            return reads.back_off(attempt, read.target, &reply.page);
        }
        for input in inputs.indexes() {
            self.settle(row_of_lost_member(attempt.job, input, &reply.page));
        }
    }
}

impl ShardReads {
    /// Delays the next read of `target` after a failed read, and records the cause. `page` is the
    /// result of the failed read.
    fn back_off(&mut self, attempt: &Attempt, target: Target, page: &ListedPage) {
        self.backoff_until.insert(target, attempt.now + RETRY_INTERVAL);
        let (shard, cause) = describe_failure(attempt.job, page);
        self.last_failure = Some(format!("on {}, {shard}: {cause}", attempt.node));
    }
}

/// Returns the name of a shard that has failed or has changed, and the cause, given its `page`.
fn describe_failure(job: &Job, page: &ListedPage) -> (String, String) {
    let shard = match page.files.first() {
        Some(ListedFile { key, locator: Err(cause), .. }) => return (key.clone(), cause.clone()),
        Some(ListedFile { locator: Ok(locator), .. }) => locator.shard().map(ToString::to_string),
        None => None,
    };
    let cause = "the file has changed while the job was reading it: run the job again";
    (shard.unwrap_or_else(|| job.spec.dataset.clone()), cause.into())
}

/// Returns the error row of an input whose shard cannot be read again. The name of the input is
/// lost with the shard, so the row has the name of the shard. With `--out DIR/`, the row is marked
/// as unavailable, so that the table keeps its earlier results for that shard (guarantee P20).
fn row_of_lost_member(job: &Job, index: u32, page: &ListedPage) -> Row {
    let (file, cause) = describe_failure(job, page);
    let run = job.table_run();
    let identity =
        run.map(|run| run.identify(Identity::new(IdentityKind::Unread, file.as_bytes()), index));
    let outcome = if run.is_some() { Outcome::Unavailable(cause) } else { Outcome::Error(cause) };
    Row { index, file, truth: None, kept: None, outcome, identity }
}

/// Returns what a read with this `failure` shows about the source. To tell a bad shard from an
/// outage, the reader also tries the job's *witnesses*, which are files that the listing has found.
fn evidence(job: &Job, source: &Source, failure: Option<ShardFailure>) -> Evidence {
    if failure.is_none_or(|failure| failure.has_reached_store) {
        return Evidence::SourceWorks;
    }
    // A rerun skips unchanged files, so its witnesses may never have been readable. `controls`
    // holds the inputs that the job has read recently.
    let is_unproven = source.selection.is_repeated() && job.canaries.is_empty();
    if is_unproven || source.witnesses.iter().all(Vec::is_empty) {
        return Evidence::NeverRead;
    }
    Evidence::Inconclusive
}

/// Returns the source of `job` with a recently read shard as a further *witness*, a file that
/// readers use to test the source. Users may delete each shard once it is computed, and the first
/// witnesses are then gone.
fn with_recent_witness(job: &Job, listing: &Listing) -> Source {
    let mut source = listing.source.clone();
    let control = job.canaries.front().and_then(|control| control.content.locator());
    if let Some(Locator::Bytes(file) | Locator::Row { file, .. } | Locator::Compressed { file, .. }) =
        control
        && let Some(witnesses) = &mut source.witnesses
    {
        witnesses.push(Witness { path: file.path.clone(), stamp: file.stamp, digest: None });
    }
    source
}

impl Scheduler {
    /// Assigns shard reads to the `readers` of `job` until their read-ahead windows are full.
    pub(crate) fn plan_shard_reads(
        &mut self,
        now: Time,
        job: &Job,
        readers: &Readers,
        timer: &mut Timer,
    ) {
        let Some(listing) = job.inputs.listing().filter(|listing| listing.shard_count > 0) else {
            return;
        };
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        // Forget the failures of ranges that need no reading any more. For example, a slow owner
        // may have finished a split that no other node could read.
        active.shard_reads.blame.retain(|target| match target {
            Target::Split(first) => listing
                .splits
                .get(first)
                .is_some_and(|split| active.leases.has_outstanding(&split.inputs)),
            Target::Next(shard) => listing.cursors.contains_key(shard),
        });
        active.shard_reads.forget_stale(now, listing, readers, timer);
        // Each round gives one run to every node whose window has room.
        loop {
            let nodes = active.nodes_with_room(job, listing, readers);
            if nodes.is_empty() {
                return;
            }
            let targets = active.unread_targets(job, listing, readers);
            let reads = &mut active.shard_reads;
            let mut unread = reads.group_by_reader(now, job, readers, targets);
            let count_before = reads.pending.len();
            for node in &nodes {
                reads.request_run(job, readers, node, &mut unread);
            }
            if reads.pending.len() == count_before {
                return;
            }
        }
    }

    /// Sends a [`ReadOrder`] to each node that has new reads, or whose replies are overdue.
    pub(crate) fn send_read_orders(&mut self, now: Time, job: &Job, timer: &mut Timer) {
        let Some(listing) = job.inputs.listing() else { return };
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        let ShardReads { pending, send_at, .. } = &mut active.shard_reads;
        for (node, _) in Vec::from_iter(send_at.extract_if(.., |_, at| *at <= now)) {
            let own = pending.values().filter(|read| read.node == node);
            let wanted = Vec::from_iter(own.map(|read| read.request.clone()));
            if !self.nodes.contains_key(&node) {
                continue;
            }
            // An order without wanted reads only lets the node free its unneeded reads, and is not
            // retransmitted.
            if !wanted.is_empty() {
                send_at.insert(node.clone(), now + RESEND_INTERVAL);
            }
            let uncommitted = active.new_splits.of_shards().filter(|split| split.node == node);
            let kept = uncommitted.filter_map(|split| split.read).collect();
            let source = with_recent_witness(job, listing);
            let order = ReadOrder { job: job.id, source, uploaded: None, wanted, kept };
            self.outputs.push_back(SchedulerOutput::ReadShards(node, order));
        }
        for at in send_at.values() {
            timer.wake_at(*at);
        }
    }

    /// Handles the replies of `node` to a [`SchedulerOutput::ReadShards`].
    pub fn handle_shards_read(
        &mut self,
        now: Time,
        jobs: &Jobs,
        node: &NodeId,
        job: JobId,
        replies: Vec<ReadReply>,
    ) {
        self.handle_applied(jobs);
        let Some(readers) = self.jobs.get(&job).map(|active| self.readers(active)) else { return };
        let job = jobs.job(job).expect("an active job is in the log");
        let Some(listing) = job.inputs.listing() else { return };
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        for reply in replies {
            // Orders are repeated, and move between nodes, so a reply may no longer be awaited.
            let Some(read) = active.shard_reads.pending.remove(&reply.id) else { continue };
            if read.node != *node || !readers.has(node) || !read.is_current(listing) {
                continue;
            }
            let evidence = evidence(job, &listing.source, reply.page.failure);
            let attempt = Attempt { now, job, node, evidence, readers: &readers };
            match read.target {
                Target::Next(_) => active.handle_next_range(&attempt, read, reply),
                Target::Split(first) => {
                    active.handle_known_range(&attempt, &listing.splits[&first], read, reply)
                }
            }
        }
        self.competition_stale |= active.sync_fairness();
        self.needs_visit = true;
    }
}
