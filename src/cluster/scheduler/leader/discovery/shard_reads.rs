//! Decides which node reads which range of a shard.
//!
//! A node reads the next range of a shard to find a new [split](dlc_messages::scheduler::splits).
//! It reads the range of a known split again to take over that split from a node that is lost or
//! slow. Either way the node then has the images, and gets the lease.
//!
//! Reads are counted in *shard batches*. A shard batch is one range of a large shard, or many small
//! shards. A node has two at first, so that it reads one while it computes the other. Its *window*
//! grows by one each time that it runs out of inputs, so it has as many reads in flight as its rate
//! needs.
//!
//! A list is read like a shard. Its reader also finds the versions of the files that it names,
//! which decide what a table computes again. That is a part of [listing](super::listing), so the
//! client's node reads the lists of a job with a table.
//!
//! A shard that cannot be read is retried like an input, to [tell](crate::leader::blame) a bad
//! shard from an outage.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dlc_messages::scheduler::leases::LeasedRead;
use dlc_messages::scheduler::listing::ReadId;
use dlc_messages::scheduler::splits::{ReadOrder, ReadReply, ShardRead};
use dlc_types::row::Row;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::{Cursor, CursorId, PAGE_SHARDS_MAX};
use dlc_types::source::selection::Format;
use dlc_types::{InputSet, NodeId, Term, Time};

use super::new_splits::{NewSplit, NewSplits, keeps_order};
use super::shard_failures::{describe_failure, evidence, row_of_lost_member, with_recent_witness};
use crate::Retransmitter;
use crate::leader::blame::{Attempt, Blame, RETRY_INTERVAL};
use crate::leader::context::Context;
use crate::leader::input_kind::InputKind;
use crate::leader::leases::Leases;
use crate::leader::outbox::SchedulerOutput;
use crate::leader::readers::{CHECK_PATIENCE, Readers};
use crate::state::{Job, Listing, Split};
use crate::worker::{SHARD_BATCH_BYTES, WINDOW_MAX};

/// Retransmission interval of a [`ReadOrder`].
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// Small shards are handed out in at least this many batches per node, so that a dataset of few
/// small shards spreads evenly.
const BATCHES_PER_NODE_MIN: usize = 4;
/// The initial size of a node's window, in shard batches.
const WINDOW_MIN: usize = 2;

/// The range of a shard that a node is asked to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// The range of the split that begins with this input.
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

/// The reads of one job's shards that the leader has requested.
#[derive(Clone, Debug, Default)]
pub(super) struct ShardReads {
    term: Term,
    counter: u64,
    pending: BTreeMap<ReadId, PendingRead>,
    /// When each node with pending reads next gets its order.
    orders: BTreeMap<NodeId, Retransmitter>,
    /// For each node, the number of shard batches by which its window exceeds [`WINDOW_MIN`].
    growth: BTreeMap<NodeId, usize>,
    /// The node that has last read each shard. That node can continue a compressed shard without
    /// seeking.
    last_readers: BTreeMap<CursorId, NodeId>,
    /// The ranges whose reads have just failed, each with the time of its next attempt.
    backoff_until: BTreeMap<Target, Time>,
    blame: Blame<Target>,
    /// The node, the shard and the cause of the latest failed read, as text for the user.
    last_failure: Option<String>,
    /// When the leader has begun to plan reads, which limits the wait for the client's node.
    started: Option<Time>,
}

impl ShardReads {
    pub(super) fn new(term: Term) -> ShardReads {
        ShardReads { term, ..ShardReads::default() }
    }

    /// Iterates over the node of each pending read.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.pending.values().map(|read| &read.node)
    }

    /// Returns the leased inputs that other nodes will steal once their pending reads finish.
    pub(super) fn being_stolen(&self) -> InputSet {
        self.pending.values().flat_map(|read| read.stolen.iter().cloned()).collect()
    }

    /// Returns whether the next range of `shard` could not be read, and waits for a retry.
    pub(super) fn has_failed(&self, shard: CursorId) -> bool {
        self.blame.has_failed(Target::Next(shard))
    }

    /// Grows the window of `node`, which has run out of inputs. `parallel` is the number
    /// of images that the node computes at once. It caps the growth, because a node with few cores
    /// probably has little memory too.
    pub(super) fn widen_window(&mut self, node: &NodeId, parallel: usize) {
        let growth = self.growth.entry(node.clone()).or_default();
        *growth = (*growth + 1).min(parallel).min(WINDOW_MAX - WINDOW_MIN);
    }

    fn window(&self, node: &NodeId) -> u64 {
        (WINDOW_MIN + self.growth.get(node).unwrap_or(&0)) as u64
    }

    /// Has `thief` read the ranges of shards that contain `inputs`, which are leased to other
    /// nodes.
    pub(super) fn read_again(&mut self, job: &Job, thief: &NodeId, inputs: &InputSet) {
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
        self.orders.insert(node.clone(), Retransmitter::default());
        let read = PendingRead { node: node.clone(), target, request, stolen: InputSet::default() };
        self.pending.entry(id).or_insert(read)
    }

    /// Decides which node should read each of the unread ranges of shards.
    fn group_by_reader(
        &self,
        now: Time,
        demand: &Demand,
        list_reader: Option<&NodeId>,
    ) -> UnreadTargets {
        let Demand { job, readers, .. } = *demand;
        let mut unread = UnreadTargets::default();
        let keeps_order = keeps_order(job, readers);
        for target in self.unread_targets(demand) {
            if self.blame.has_failed(target) {
                if let Some(reader) = self.blame.next_reader(now, readers, target) {
                    unread.reserved.entry(reader).or_default().push_back(target);
                }
                continue;
            }
            let Target::Next(shard) = target else {
                unread.unowned.push_back(target);
                continue;
            };
            if let Some(reader) = list_reader {
                unread.reserved.entry(reader.clone()).or_default().push_back(target);
                continue;
            }
            match self.last_readers.get(&shard) {
                Some(reader) if readers.has(reader) && !keeps_order => {
                    unread.begun.entry(reader.clone()).or_default().push_back(target)
                }
                _ => unread.new.push_back(target),
            }
        }
        unread
    }

    /// Asks `node` to read the next `unread` ranges of shards, up to [`SHARD_BATCH_BYTES`] in
    /// total.
    fn request_batch(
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
            if bytes > SHARD_BATCH_BYTES {
                return;
            }
            self.request(job, node, queue.pop_front().expect("the queue is not empty"));
        }
    }

    /// Says why the job waits for its shards, if it does.
    pub(super) fn explain(&self, job: &Job) -> Option<String> {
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
    /// The ranges that only one node may read: its lists, and the retries that are its turn.
    reserved: BTreeMap<NodeId, VecDeque<Target>>,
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
        if let Some(reserved) = self.reserved.get_mut(node).filter(|queue| !queue.is_empty()) {
            return Some(reserved);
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

/// Returns how many bytes the range at `cursor` counts for in a node's window, at most
/// [`SHARD_BATCH_BYTES`]. A small shard may count for more than its size, to spread shards over the
/// nodes.
fn weight(listing: &Listing, readers: &Readers, cursor: &Cursor) -> u64 {
    let nodes = readers.expected_count();
    let batch_length = listing.shard_count as usize / (BATCHES_PER_NODE_MIN * nodes.max(1));
    let weight_min = SHARD_BATCH_BYTES / batch_length.clamp(1, PAGE_SHARDS_MAX) as u64;
    cursor.shard_bytes.clamp(weight_min, SHARD_BATCH_BYTES)
}

/// What the planning of reads needs to know about the rest of its job.
pub(super) struct Demand<'a> {
    pub(super) job: &'a Job,
    pub(super) listing: &'a Listing,
    pub(super) kind: InputKind,
    /// The inputs that a node can find only by reading their shards.
    pub(super) in_shards: &'a InputSet,
    pub(super) new_splits: &'a NewSplits,
    pub(super) leases: &'a Leases,
    pub(super) readers: &'a Readers,
}

/// Filling the windows.
impl ShardReads {
    /// Requests reads until the windows of all readers are full.
    pub(super) fn plan(&mut self, ctx: &mut Context, demand: &Demand) {
        let Demand { job, readers, .. } = *demand;
        self.forget_stale(ctx, demand);
        let list_reader = self.choose_list_reader(ctx, demand);
        // Each round gives one shard batch to every node whose window has room.
        loop {
            let nodes = self.nodes_with_room(demand);
            if nodes.is_empty() {
                return;
            }
            let mut unread = self.group_by_reader(ctx.now, demand, list_reader);
            let count_before = self.pending.len();
            for node in &nodes {
                self.request_batch(job, readers, node, &mut unread);
            }
            if self.pending.len() == count_before {
                return;
            }
        }
    }

    /// Returns the client's node, if the job's shards may be lists of local files, and that node is
    /// a reader or may soon be one.
    fn choose_list_reader<'a>(
        &mut self,
        ctx: &mut Context,
        demand: &Demand<'a>,
    ) -> Option<&'a NodeId> {
        let Demand { job, listing, kind, readers, .. } = *demand;
        // A Parquet file may be a list until its first range turns out to have images.
        let may_be_list =
            kind == InputKind::Objects && listing.source.selection.format() != Format::Tar;
        if !may_be_list || job.writing.is_none() || is_in_bucket(&listing.source.root) {
            return None;
        }
        let node = job.spec.client_node.as_ref()?;
        let deadline = *self.started.get_or_insert(ctx.now) + CHECK_PATIENCE;
        if readers.is_starting(node) && ctx.now < deadline {
            ctx.outbox.wake_at(deadline);
            return Some(node);
        }
        readers.has(node).then_some(node)
    }

    /// Forgets the reads and the failures that no longer matter, and the expired backoffs.
    fn forget_stale(&mut self, ctx: &mut Context, demand: &Demand) {
        let Demand { listing, leases, readers, .. } = *demand;
        // For example, a slow owner may have finished a split that no other node could read.
        self.blame.retain(|target| match target {
            Target::Split(first) => {
                listing.splits.get(first).is_some_and(|split| leases.has_outstanding(&split.inputs))
            }
            Target::Next(shard) => listing.cursors.contains_key(shard),
        });
        self.pending.retain(|_, read| readers.has(&read.node) && read.is_current(listing));
        self.last_readers.retain(|shard, _| listing.cursors.contains_key(shard));
        self.backoff_until.retain(|_, until| ctx.now < *until);
        // No event says that a retry has become due.
        if !self.backoff_until.is_empty() || !self.blame.is_empty() {
            ctx.outbox.wake_at(ctx.now + RETRY_INTERVAL);
        }
    }

    /// Returns the ranges that a node should read: first the splits with free inputs, and then the
    /// next range of each shard.
    fn unread_targets(&self, demand: &Demand) -> Vec<Target> {
        let Demand { job, listing, readers, .. } = *demand;
        let pending = BTreeSet::from_iter(self.pending.values().map(|read| read.target));
        let unowned = listing.splits_of(&demand.leases.free().common(demand.in_shards));
        let mut targets =
            Vec::from_iter(unowned.iter().map(|split| Target::Split(split.inputs.start)));
        targets.retain(|target| !pending.contains(target));
        let keeps_order = keeps_order(job, readers);
        for (shard, _) in listing.shards().take_while(|(shard, _)| listing.is_in_turn(*shard)) {
            let target = Target::Next(shard);
            if !pending.contains(&target) && !demand.new_splits.has(shard) {
                targets.push(target);
            } else if keeps_order && !self.has_failed(shard) {
                // A later shard could not be committed before this shard has ended.
                break;
            }
        }
        targets.retain(|target| !self.backoff_until.contains_key(target));
        targets
    }

    /// Returns the readers whose windows have room for another shard batch, the emptiest first.
    fn nodes_with_room(&self, demand: &Demand) -> Vec<NodeId> {
        let Demand { job, listing, leases, readers, .. } = *demand;
        let mut ranges =
            Vec::from_iter(self.pending.values().map(|read| (&read.node, &read.request.cursor)));
        // Splits that wait for an earlier shard must not keep that shard from being read.
        if !keeps_order(job, readers) {
            ranges.extend(demand.new_splits.reads().map(|(node, _, cursor)| (node, cursor)));
        }
        if demand.kind == InputKind::Members {
            for (node, lease) in leases.iter() {
                let in_memory = listing.splits_of(&leases.untried(lease));
                ranges.extend(in_memory.iter().map(|split| (node, &split.cursor)));
            }
        }
        let mut loads = BTreeMap::from_iter(readers.unblocked().map(|node| (node, 0)));
        for (node, cursor) in ranges {
            loads.entry(node).and_modify(|load| *load += weight(listing, readers, cursor));
        }
        let mut nodes = Vec::from_iter(loads);
        nodes.retain(|(node, load)| {
            load + SHARD_BATCH_BYTES <= self.window(node) * SHARD_BATCH_BYTES
        });
        nodes.sort_by_key(|(_, load)| *load);
        nodes.into_iter().map(|(node, _)| node.clone()).collect()
    }
}

/// Orders and replies.
impl ShardReads {
    /// Sends a [`ReadOrder`] to each node that has new reads, or whose replies are overdue.
    pub(super) fn send_orders(&mut self, ctx: &mut Context, new_splits: &NewSplits) {
        let Context { now, job, nodes, .. } = *ctx;
        let Some(listing) = job.inputs.listing() else { return };
        self.orders.retain(|node, retransmitter| {
            if !ctx.outbox.is_due(now, *retransmitter) {
                return true;
            }
            if !nodes.contains(node) {
                return false;
            }
            let own = self.pending.values().filter(|read| read.node == *node);
            let wanted = Vec::from_iter(own.map(|read| read.request.clone()));
            // An order without wanted reads only lets the node free its unneeded reads, and is not
            // retransmitted.
            let is_awaited =
                !wanted.is_empty() && ctx.outbox.must_send(now, retransmitter, RESEND_INTERVAL);
            let uncommitted = new_splits.reads().filter(|(finder, ..)| *finder == node);
            let kept = uncommitted.map(|(_, read, _)| read).collect();
            let source = with_recent_witness(job, listing);
            let order = ReadOrder { job: job.id, source, uploaded: None, wanted, kept };
            ctx.outbox.push(SchedulerOutput::ReadShards(node.clone(), order));
            is_awaited
        });
    }

    /// Handles the `reply` of `node`. A new split goes to `new_splits`, and the node gets its share
    /// of a known split in `leases`. Returns the error rows of the inputs that are lost with a
    /// shard.
    pub(super) fn handle_reply(
        &mut self,
        sender: Sender,
        reply: ReadReply,
        new_splits: &mut NewSplits,
        leases: &mut Leases,
    ) -> Vec<Row> {
        let Sender { now, job, node, readers } = sender;
        // Orders are repeated, and move between nodes, so a reply may no longer be awaited.
        let Some((read, listing)) = self.pending.remove(&reply.id).zip(job.inputs.listing()) else {
            return Vec::new();
        };
        if read.node != *node || !readers.has(node) || !read.is_current(listing) {
            return Vec::new();
        }
        let evidence = evidence(job, &listing.source, reply.page.failure);
        let attempt = Attempt { now, job, node, evidence, readers };
        match read.target {
            Target::Next(_) => {
                self.handle_next_range(&attempt, read, reply, new_splits);
                Vec::new()
            }
            Target::Split(first) => {
                self.handle_known_range(&attempt, &listing.splits[&first], read, reply, leases)
            }
        }
    }

    fn handle_next_range(
        &mut self,
        attempt: &Attempt,
        read: PendingRead,
        reply: ReadReply,
        new_splits: &mut NewSplits,
    ) {
        if reply.page.failure.is_none() {
            self.blame.handle_read(&read.node, read.target);
        } else if !self.blame.handle_failure(attempt, read.target) {
            // The failure is not final yet, so drop the error row in the page and retry later.
            return self.back_off(attempt, read.target, &reply);
        }
        let ShardRead { shard, cursor, .. } = read.request;
        new_splits.add(attempt.job, shard, NewSplit::of_shard(read.node, cursor, reply));
    }

    fn handle_known_range(
        &mut self,
        attempt: &Attempt,
        split: &Split,
        read: PendingRead,
        reply: ReadReply,
        leases: &mut Leases,
    ) -> Vec<Row> {
        if reply.summary.is_some_and(|summary| summary.digest == split.digest) {
            self.blame.handle_read(&read.node, read.target);
            let run = attempt.job.table_run();
            let range = LeasedRead::Range { read: reply.id, inputs: split.inputs.clone(), run };
            leases.grant_read(&read.node, &leases.claimable(&split.inputs, &read.stolen), range);
            return Vec::new();
        }
        let free = leases.free().common(&split.inputs.clone().into());
        // If no input is free, the read was only an attempt to steal work. Its failure costs
        // nothing, because the owner still has the inputs.
        if free.is_empty() || !self.blame.handle_failure(attempt, read.target) {
            self.back_off(attempt, read.target, &reply);
            return Vec::new();
        }
        let lost = leases.finish_anywhere(&free);
        lost.indexes().map(|input| row_of_lost_member(attempt.job, input, &reply.page)).collect()
    }

    /// Delays the next read of `target`, and records the cause that `reply` gives.
    fn back_off(&mut self, attempt: &Attempt, target: Target, reply: &ReadReply) {
        self.backoff_until.insert(target, attempt.now + RETRY_INTERVAL);
        let (shard, cause) = describe_failure(attempt.job, &reply.page);
        self.last_failure = Some(format!("on {}, {shard}: {cause}", attempt.node));
    }
}

/// The node that has replied to a [`ReadOrder`], and the circumstances.
#[derive(Clone, Copy)]
pub(crate) struct Sender<'a> {
    pub(crate) now: Time,
    pub(crate) job: &'a Job,
    pub(crate) node: &'a NodeId,
    pub(crate) readers: &'a Readers,
}

#[cfg(test)]
mod tests {
    use dlc_types::source::listing::{Findings, ListedPage, Survey};
    use test_fixtures::node;

    use super::*;
    use crate::tests::{Log, shards_of};

    const SHARD: CursorId = CursorId(1);

    #[test]
    fn a_job_says_that_it_verifies_a_changed_shard() {
        let mut findings = shards_of(&[1]);
        findings.shards[0].needs_verification = true;
        let log = Log::new(None, findings);
        let mut reads = ShardReads::new(Term(1));
        reads.request(log.job(), &node("a"), Target::Next(SHARD));
        let expected = "a is reading a changed shard of /data to verify it";
        assert_eq!(reads.explain(log.job()).as_deref(), Some(expected));
    }

    #[test]
    fn only_the_node_that_was_asked_can_answer_a_read() {
        let log = Log::new(None, Findings { survey: Some(Survey::default()), ..shards_of(&[1]) });
        let job = log.job();
        let readers =
            &Readers::new(vec![node("a"), node("b")], Vec::new(), None, Default::default());
        for (name, is_accepted) in [("a", true), ("b", false)] {
            let mut reads = ShardReads::new(Term(1));
            let id = reads.request(job, &node("a"), Target::Next(SHARD)).request.id;
            let reply = ReadReply { id, page: ListedPage::default(), summary: None };
            let sender = Sender { now: Time(0), job, node: &node(name), readers };
            let mut splits = NewSplits::default();
            reads.handle_reply(sender, reply, &mut splits, &mut Leases::default());
            assert_eq!(splits.has(SHARD), is_accepted);
        }
    }
}
