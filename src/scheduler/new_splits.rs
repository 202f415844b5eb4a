//! Proposes the splits that nodes have found to the log, and leases each split to the node that has
//! its images. A *split* is a run of consecutive inputs: a page of a listing, or a range of a
//! shard.
//!
//! A *cursor* says where the listing of a shard, or of the *root* (the job's input directory),
//! continues. A *repeated run* writes to a table that has rows already. Its *lookup* asks the
//! *writer*, the node that manages that table, which inputs of a page are unchanged.
//!
//! The ranges of shards are independent, so many share one log entry. Pages go one at a time: each
//! is stored in SDFS first, and in a repeated run its [lookup](crate::lookup) depends on all
//! earlier pages.

use std::collections::BTreeMap;

use crate::blame::Readers;
use crate::job_file::{JobFile, JobFileContent};
use crate::jobs::{Job, Listing};
use crate::lookup::Lookup;
use crate::pages::Pages;
use crate::shard_reads::ShardReads;
use crate::timer::{NextAttempt, Timer};
use crate::{ActiveJob, Nodes, Scheduler, SchedulerOutput};

use dlc_protocol::parts::LookupReply;
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::leases::LeasedRead;
use dlc_protocol::scheduler::splits::{LoggedSplit, RangeSummary, SplitContent};
use dlc_protocol::source::kept;
use dlc_protocol::source::listing::{
    Cursor, CursorId, ListedPage, PAGE_INPUTS_MAX, PAGE_SHARDS_MAX, ReadId, WITNESSES_MAX,
};
use dlc_protocol::types::{JobId, NodeId, Time};

/// A range of inputs that a node has found, and that the log has not applied yet.
#[derive(Clone, Debug)]
pub(crate) struct NewSplit {
    pub(crate) node: NodeId,
    pub(crate) cursor: Cursor,
    pub(crate) page: ListedPage,
    /// The id of the shard read that has found these inputs. `None` if they are not from a shard.
    pub(crate) read: Option<ReadId>,
    /// The count and digest of the inputs, if the split is a range of a shard whose inputs need not
    /// be listed one by one.
    pub(crate) summary: Option<RangeSummary>,
    pub(crate) is_proposed: bool,
}

impl NewSplit {
    /// Describes a `page` that `node` has listed from `cursor`.
    pub(crate) fn new(node: NodeId, cursor: Cursor, page: ListedPage) -> NewSplit {
        NewSplit { node, cursor, page, read: None, summary: None, is_proposed: false }
    }

    fn is_page(&self) -> bool {
        self.summary.is_none()
    }

    fn is_valid(&self, listing: &Listing) -> bool {
        let findings = &self.page.findings;
        let count = self.summary.map_or(self.page.files.len(), |summary| summary.count as usize);
        count <= PAGE_INPUTS_MAX
            && findings.shards.len() <= PAGE_SHARDS_MAX
            // A cursor that does not move would add the same split forever.
            && findings.next.iter().all(|next| next.position != self.cursor.position)
            // The first page, and no other page, must have the facts about the whole dataset. They
            // include sample files (`witnesses`), by which nodes verify that they see that dataset.
            && findings.survey.is_some() == listing.is_new()
            && findings.survey.iter().all(|survey| survey.witnesses.len() <= WITNESSES_MAX)
    }

    /// Marks the split as proposed, and returns its log record. A proposal is lost only if the
    /// leader's term ends, so no split needs to be proposed twice.
    fn propose(
        &mut self,
        job: JobId,
        id: CursorId,
        count: u32,
        content: SplitContent,
    ) -> LoggedSplit {
        assert!(!self.is_proposed, "the split is proposed twice");
        self.is_proposed = true;
        let findings = self.page.findings.clone();
        LoggedSplit { job, id, cursor: self.cursor.clone(), count, content, findings }
    }
}

/// The ranges of one job's inputs that nodes have found, and that the log has not applied yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct NewSplits {
    /// The pending split (run of consecutive inputs) of the input directory and of each shard. Each
    /// has at most one, because the next split begins where the pending split ends.
    splits: BTreeMap<CursorId, NewSplit>,
    /// In a rerun, the pending query for which inputs of the listing's next page have rows already.
    lookup: Option<Lookup>,
    /// When the next page of the listing may be stored in SDFS.
    next_store: NextAttempt,
}

/// Returns whether the input ranges of `job` must enter the log in the order of their shards. Users
/// expect that order if only one node reads the inputs. A job with `--out DIR/` is exempt, because
/// its table is unordered, unless its dataset is a list of addresses. A list may repeat an address,
/// and a rerun matches the occurrences with their earlier rows in the order of the log.
pub(crate) fn keeps_order(job: &Job, readers: &Readers) -> bool {
    let is_list = job
        .inputs
        .listing()
        .is_some_and(|listing| listing.source.selection.format().is_text_list());
    readers.nodes.len() == 1 && (job.writing.is_none() || is_list)
}

impl NewSplits {
    /// Queues `split`, the next range of inputs in the directory or shard `id`, to be proposed to
    /// the Raft log. A malformed split is ignored.
    pub(crate) fn add(&mut self, job: &Job, id: CursorId, split: NewSplit) {
        assert!(!self.has(id), "{id:?} was listed twice");
        if job.inputs.listing().is_some_and(|listing| split.is_valid(listing)) {
            self.splits.insert(id, split);
        }
    }

    /// Returns whether the directory or shard `id` has a range of inputs that the log has yet to
    /// apply.
    pub(crate) fn has(&self, id: CursorId) -> bool {
        self.splits.contains_key(&id)
    }

    /// Iterates over the new ranges of inputs that were read from shards.
    pub(crate) fn of_shards(&self) -> impl Iterator<Item = &NewSplit> {
        self.splits.values().filter(|split| split.read.is_some())
    }

    /// Returns whether the listing's next page is being looked up in the existing output table.
    pub(crate) fn awaits_lookup(&self) -> bool {
        self.lookup.is_some()
    }

    /// Handles the reply that says which inputs of a listed page have rows from an earlier run.
    fn handle_lookup_reply(&mut self, reply: LookupReply) {
        if let Some(lookup) = &mut self.lookup {
            lookup.handle_reply(reply);
        }
    }

    /// Forgets the page that SDFS has refused, so that it is listed again.
    pub(crate) fn handle_failed_store(&mut self, next: NextAttempt) {
        self.splits.retain(|_, split| !(split.is_proposed && split.is_page()));
        self.next_store = next;
    }

    /// Forgets each unproposed split in which the type of a `--keep` column conflicts with its type
    /// in the earlier splits. The split's shard is then read again, and gets an error row.
    fn drop_conflicts(&mut self, listing: &Listing) {
        let mut columns = listing.source.selection.kept.clone();
        // The proposed splits go first, because they are certain to enter the log.
        for is_proposed in [true, false] {
            self.splits.retain(|_, split| {
                if split.is_proposed != is_proposed || split.page.findings.kept.is_empty() {
                    return true;
                }
                let Ok(widened) = kept::widen(&columns, &split.page.findings.kept) else {
                    return is_proposed;
                };
                columns = widened;
                true
            });
        }
        self.lookup.take_if(|lookup| !self.splits.contains_key(&lookup.id));
    }

    /// Returns the listing cursors whose newly listed inputs can be proposed to the Raft log
    /// without overtaking the inputs of an earlier shard.
    fn in_order(&self, listing: &Listing, reads: &ShardReads) -> Vec<CursorId> {
        let mut ids = Vec::new();
        // A shard that cannot be read is skipped, so that it does not hold up the others.
        for (id, _) in listing.shards().filter(|(id, _)| !reads.has_failed(*id)) {
            let Some(split) = self.splits.get(&id) else { break };
            // Pages and ranges take different ways into the log, so a page goes alone.
            if split.is_page() && !ids.is_empty() {
                break;
            }
            ids.push(id);
            if split.is_page() || split.page.findings.next.is_some() {
                break;
            }
        }
        if self.has(CursorId::ROOT) {
            ids.push(CursorId::ROOT);
        }
        ids
    }

    /// Takes the next step in committing one page of listed inputs from the cursors `ids`: looks up
    /// the inputs' earlier rows if necessary, and then stores and logs the page.
    fn commit_page(
        &mut self,
        now: Time,
        job: &Job,
        ids: &[CursorId],
        timer: &mut Timer,
    ) -> Option<SchedulerOutput> {
        let listing = job.inputs.listing()?;
        if self.splits.values().any(|split| split.is_proposed && split.is_page()) {
            return None;
        }
        if !self.next_store.is_due(now) {
            timer.wake_for(self.next_store);
            return None;
        }
        // A pending lookup must be applied to its own page. Otherwise the oldest read goes first.
        let pages = ids.iter().copied().filter(|id| self.splits[id].is_page());
        let oldest = pages.min_by_key(|id| self.splits[id].read);
        let id = self.lookup.as_ref().map(|lookup| lookup.id).or(oldest)?;
        let split = self.splits.get_mut(&id).expect("a lookup ends with its split");
        let number = listing.page_count;
        if listing.source.selection.is_repeated() {
            let writing = job.writing.as_ref()?;
            let lookup =
                self.lookup.get_or_insert_with(|| Lookup::new(job.id, number, id, &split.page));
            assert!(lookup.is_for(number), "another page has overtaken the lookup");
            if !lookup.is_answered() {
                let request = lookup.poll_request(now, timer)?;
                return Some(SchedulerOutput::Lookup(writing.writer.clone()?, request));
            }
            self.lookup.take()?.apply(writing.root_index, &mut split.page);
        }
        split.page.files.truncate(listing.source.selection.room_after(job.total));
        // If the node has read the images too, keep a copy of the list of files, so that the page
        // can be leased as soon as it is committed, without being loaded from SDFS.
        let page = &mut split.page;
        let files =
            if page.has_images { page.files.clone() } else { std::mem::take(&mut page.files) };
        let entry = split.propose(
            job.id,
            id,
            files.len() as u32,
            SplitContent::Page { number, file: None },
        );
        if files.is_empty() {
            // There is no file to store, but the log needs the page's cursors and other findings.
            return Some(SchedulerOutput::Log(JobCommand::AddSplits(vec![entry])));
        }
        let content = JobFileContent::Page { files, number, entry: entry.into() };
        Some(SchedulerOutput::Store(JobFile { job: job.id, content }))
    }
}

impl ActiveJob {
    /// Handles the ranges of inputs (splits) that the Raft log has added, starting at input `from`.
    /// If a live node has read a split's images while listing it, the split is leased to that node.
    pub(crate) fn handle_new_splits(
        &mut self,
        job: &Job,
        from: u32,
        pages: &mut Pages,
        nodes: &Nodes,
    ) {
        let Some(listing) = job.inputs.listing() else { return };
        // The log has applied a split once its cursor has moved on.
        let applied =
            self.new_splits.splits.extract_if(.., |id, split| !listing.is_at(*id, &split.cursor));
        let mut applied = BTreeMap::from_iter(applied);
        for (&first, split) in listing.splits.range(from..) {
            let inputs = InputSet::from(split.inputs.clone());
            // `split.page` is the SDFS file that lists the inputs. A range of a shard has no such
            // file: its inputs and their images are in the memory of the node that has read it.
            if split.page.is_none() {
                self.in_shards.add(&inputs);
                self.in_memory.add(&inputs);
            }
            // An earlier leader may have proposed the split.
            let Some(NewSplit { node, page, read: Some(read), .. }) =
                applied.remove(&split.id).filter(|new| new.is_proposed)
            else {
                continue;
            };
            if !page.has_images || !nodes.contains_key(&node) {
                continue;
            }
            // For a range of a shard, the lease only tells the node the indexes of what it has
            // read. For a page, the lease describes each input, except for the `settled` inputs,
            // whose outcome the listing already determines.
            if split.page.is_none() {
                let range =
                    LeasedRead::Range { read, inputs: split.inputs.clone(), run: job.table_run() };
                self.leases.grant_read(&node, &inputs, range);
            } else if pages.insert(job, first, page.files.into()) {
                self.in_memory.add(&inputs);
                self.leases.grant(&node, pages.describe(job, &inputs.without(pages.settled(job))));
                self.leases.of(&node).mark_changed().reads.push(LeasedRead::Page(read));
            }
        }
    }
}

impl Scheduler {
    /// Proposes to the Raft log the newly read ranges of the shards of `job`, and the next page of
    /// its listing.
    pub(crate) fn commit_splits(
        &mut self,
        now: Time,
        job: &Job,
        readers: &Readers,
        timer: &mut Timer,
    ) {
        let Some(listing) = job.inputs.listing() else { return };
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        let new = &mut active.new_splits;
        new.drop_conflicts(listing);
        let ids = if keeps_order(job, readers) {
            new.in_order(listing, &active.shard_reads)
        } else {
            new.splits.keys().copied().collect()
        };
        self.outputs.extend(new.commit_page(now, job, &ids, timer));
        let mut ranges = Vec::new();
        for id in ids {
            let split = new.splits.get_mut(&id).expect("each of the cursors has a split");
            if let Some(RangeSummary { count, digest }) = split.summary
                && !split.is_proposed
            {
                ranges.push(split.propose(job.id, id, count, SplitContent::Shard(digest)));
            }
        }
        if !ranges.is_empty() {
            self.propose_by(now + self.proposal_delay());
            self.found.extend(ranges);
        }
    }

    /// Handles the reply that says which inputs of a listed page have rows from an earlier run.
    pub fn handle_lookup_reply(&mut self, reply: LookupReply) {
        if let Some(active) = self.jobs.get_mut(&reply.job) {
            active.new_splits.handle_lookup_reply(reply);
            self.needs_visit = true;
        }
    }
}
