//! Finds the inputs of one job, and knows their names and locations.
//!
//! 1. [`listing`] asks one node for the pages of the root, which name files and shards.
//! 2. [`shard_reads`] has all nodes read ranges of those shards.
//! 3. [`new_splits`] proposes each page and each range to the log, which numbers their inputs. In a
//!    repeated run, [`lookup`] first removes the inputs that have rows.
//! 4. [`pages`] keeps the pages in memory whose inputs are about to be leased.
//!
//! A job over SDFS files has its inputs from the start. It needs only the last step.

mod hashing;
mod listing;
mod lookup;
mod new_splits;
mod pages;
mod shard_failures;
mod shard_reads;

use std::collections::BTreeSet;
use std::sync::Arc;

use dlc_messages::scheduler::leases::LeasedRead;
use dlc_messages::scheduler::listing::ListRequest;
use dlc_messages::scheduler::splits::ReadReply;
use dlc_messages::scheduler::writer::LookupReply;
use dlc_types::migrations::is_digest_of_page;
use dlc_types::row::Row;
use dlc_types::source::listing::{CursorId, ListedFile, ListedPage};
use dlc_types::{InputSet, NodeId, Term, Time};

use self::listing::Lister;
pub use self::lookup::apply_verdicts;
use self::new_splits::{Finder, NewSplit, NewSplits};
pub(crate) use self::pages::{Pages, pages_with_logged_rows};
pub(crate) use self::shard_reads::Sender;
use self::shard_reads::{Demand, ShardReads};
use super::context::Context;
use super::input_kind::InputKind;
use super::leases::Leases;
use super::nodes::Nodes;
use super::outbox::SchedulerOutput;
use super::readers::Readers;
use super::source_health::SourceHealth;
use crate::Retransmitter;
use crate::state::Job;

/// How far the leader has got with finding the inputs of one job.
#[derive(Clone, Debug)]
pub(crate) struct Discovery {
    kind: InputKind,
    lister: Lister,
    shard_reads: ShardReads,
    new_splits: NewSplits,
    pages: Pages,
    /// The inputs that are in no page, so that a node can find them only by reading their shards.
    in_shards: InputSet,
    /// When the next page may be loaded from SDFS.
    loading: Retransmitter,
    /// The first input of a page that could not be loaded, and must be listed again.
    lost_page: Option<u32>,
}

impl Discovery {
    pub(crate) fn new(job: &Job, term: Term) -> Discovery {
        Discovery {
            kind: InputKind::of(job),
            lister: Lister::default(),
            shard_reads: ShardReads::new(term),
            new_splits: NewSplits::default(),
            pages: Pages::default(),
            in_shards: InputSet::default(),
            loading: Retransmitter::default(),
            lost_page: None,
        }
    }

    pub(crate) fn kind(&self) -> InputKind {
        self.kind
    }

    pub(crate) fn pages(&self) -> &Pages {
        &self.pages
    }

    pub(crate) fn in_shards(&self) -> &InputSet {
        &self.in_shards
    }

    /// Returns the inputs that the leader can tell a node how to read.
    pub(crate) fn locatable(&self) -> InputSet {
        let mut inputs = self.in_shards.clone();
        inputs.add(self.pages.described());
        inputs
    }

    /// Returns the nodes that will soon get inputs, because they read or have read a shard.
    pub(crate) fn reading_nodes(&self) -> BTreeSet<NodeId> {
        let finders = self.new_splits.reads().map(|(node, ..)| node);
        self.shard_reads.nodes().chain(finders).cloned().collect()
    }

    /// Returns the leased inputs that other nodes will get once they have read them.
    pub(crate) fn being_stolen(&self) -> InputSet {
        self.shard_reads.being_stolen()
    }

    pub(crate) fn awaits_lookup(&self) -> bool {
        self.new_splits.awaits_lookup()
    }

    /// Says why the job waits for its inputs, if it does.
    pub(crate) fn explain(
        &self,
        job: &Job,
        nodes: &Nodes,
        source: &SourceHealth,
    ) -> Option<String> {
        if let Some(node) = self.new_splits.hashing_node() {
            return Some(format!(
                "{node} is reading files with new times, to find those that have changed"
            ));
        }
        self.shard_reads.explain(job).or_else(|| self.lister.explain(job, nodes, source))
    }
}

/// Following the log.
impl Discovery {
    /// Handles the splits that the log has added from input `from` on, and opens further pages.
    /// Returns the rows of the inputs that need no task.
    pub(crate) fn catch_up(
        &mut self,
        job: &Job,
        from: u32,
        nodes: &Nodes,
        leases: &mut Leases,
    ) -> Vec<Row> {
        self.kind = self.kind.max(InputKind::of(job));
        self.lease_new_splits(job, from, nodes, leases);
        self.pages.catch_up(job, &self.in_shards, nodes.capacity());
        if self.pages.has_urls() {
            self.kind = InputKind::Urls;
        }
        let settled = leases.free().common(self.pages.settled()).common(self.pages.described());
        let settled = leases.finish_anywhere(&settled);
        settled.indexes().map(|input| self.pages.settled_row(job, input)).collect()
    }

    /// Leases each split from input `from` on to the node that has its images, if there is one.
    fn lease_new_splits(&mut self, job: &Job, from: u32, nodes: &Nodes, leases: &mut Leases) {
        let Some(listing) = job.inputs.listing() else { return };
        let mut finders = self.new_splits.take_applied(listing);
        for (&first, split) in listing.splits.range(from..) {
            let inputs = InputSet::from(split.inputs.clone());
            if split.page.is_none() {
                self.in_shards.add(&inputs);
                self.kind = self.kind.max(InputKind::Members);
            }
            let finder = finders.remove(&split.id).filter(|finder| nodes.contains(&finder.node));
            let Some(Finder { node, read, files }) = finder else { continue };
            if split.page.is_none() {
                // The node knows the names, and only needs to learn the indexes.
                let range =
                    LeasedRead::Range { read, inputs: split.inputs.clone(), run: job.table_run() };
                leases.grant_read(&node, &inputs, range);
            } else if self.pages.insert(job, first, files.into()) {
                self.kind = self.kind.max(InputKind::Members);
                let unsettled = inputs.without(self.pages.settled());
                leases.grant_page(&node, self.pages.describe(job, &unsettled), read);
            }
        }
    }

    /// Stops finding inputs. The pages stay, because logged rows need their names.
    pub(crate) fn cancel(&mut self) {
        self.shard_reads = ShardReads::default();
        self.new_splits = NewSplits::default();
    }
}

/// Planning.
impl Discovery {
    /// Returns the first input of the page that must be loaded next. `leasable` counts the inputs
    /// that can still be leased.
    pub(crate) fn needed_page(&self, ctx: &Context, leasable: usize) -> Option<u32> {
        self.pages.next_to_load(ctx.job, leasable, ctx.nodes.capacity())
    }

    /// Starts loading the `needed_page`, if that is due.
    pub(crate) fn plan_load(&mut self, ctx: &mut Context, needed_page: Option<u32>) {
        // Listing a lost page again holds up the rest of the listing, so stop once that page is no
        // longer needed.
        if self.lost_page != needed_page {
            self.lost_page = None;
        }
        if let Some(first) = needed_page
            && ctx.outbox.is_due(ctx.now, self.loading)
        {
            self.loading.await_driver();
            ctx.outbox.push(SchedulerOutput::LoadPage(ctx.job.id, first));
        }
    }

    pub(crate) fn plan_listing(&mut self, ctx: &mut Context, source: &SourceHealth) {
        // The next page begins where the last page ends, so that page must be in the log first.
        let is_wanted = !ctx.job.is_aborted() && !self.new_splits.has(CursorId::ROOT);
        self.lister.plan(ctx, source, self.lost_page, is_wanted);
    }

    /// Proposes the splits that were found, and decides who reads the next ranges of shards.
    pub(crate) fn plan_splits(&mut self, ctx: &mut Context, readers: &Readers, leases: &Leases) {
        self.new_splits.commit(ctx, readers, |shard| self.shard_reads.has_failed(shard));
        let job = ctx.job;
        let Some(listing) = job.inputs.listing().filter(|listing| listing.shard_count > 0) else {
            return;
        };
        let Discovery { kind, ref in_shards, ref new_splits, .. } = *self;
        let demand = Demand { job, listing, kind, in_shards, new_splits, leases, readers };
        self.shard_reads.plan(ctx, &demand);
    }

    /// Has `thief` read the leased `inputs` that are in shards. Their owner goes on until then.
    pub(crate) fn read_again(&mut self, job: &Job, thief: &NodeId, inputs: &InputSet) {
        self.shard_reads.read_again(job, thief, &inputs.common(&self.in_shards));
    }

    /// Lets `node`, which has run out of inputs, read further ahead.
    pub(crate) fn widen_window(&mut self, node: &NodeId, parallelism: usize) {
        if self.kind == InputKind::Members {
            self.shard_reads.widen_window(node, parallelism);
        }
    }

    pub(crate) fn send_read_orders(&mut self, ctx: &mut Context) {
        self.shard_reads.send_orders(ctx, &self.new_splits);
    }
}

/// Answers.
impl Discovery {
    /// Handles the next `page` of the root, or the digests of a page's files. Returns whether the
    /// job may now go on.
    pub(crate) fn handle_listed(
        &mut self,
        job: &Job,
        node: &NodeId,
        asked: &ListRequest,
        page: ListedPage,
    ) -> bool {
        let Some(listing) = job.inputs.listing().filter(|_| !job.is_aborted()) else {
            return false;
        };
        if !asked.to_hash.is_empty() {
            self.new_splits.handle_digests(node, asked, page);
            return true;
        }
        if !self.lister.accept(listing, node, asked) {
            return false;
        }
        let split = NewSplit::of_root(node.clone(), asked.cursor.clone(), page);
        self.new_splits.add(job, CursorId::ROOT, split);
        true
    }

    /// Handles a lost `page` that was listed again. Returns whether it is loaded now.
    pub(crate) fn handle_listed_again(
        &mut self,
        job: &Job,
        asked: &ListRequest,
        mut page: ListedPage,
    ) -> bool {
        let Some((first, listing)) = self.lost_page.zip(job.inputs.listing()) else { return false };
        let Some(split) = listing.splits.get(&first) else { return false };
        page.files.truncate(listing.source.selection.room_after(first.into()));
        // The log knows inputs only by index, so the page must be identical. Otherwise rows would
        // get the names of other files.
        let is_identical = asked.lost_inputs.as_ref() == Some(&split.inputs)
            && is_digest_of_page(&page.files, split.digest);
        is_identical && self.pages.insert(job, first, page.files.into())
    }

    /// Handles the end of loading the page that begins with input `first`.
    pub(crate) fn handle_page(
        &mut self,
        now: Time,
        job: &Job,
        first: u32,
        files: Option<Arc<[ListedFile]>>,
    ) {
        let is_loaded = files.is_some_and(|files| self.pages.insert(job, first, files));
        self.loading.handle_answer(now, is_loaded);
        // After a failure, a node lists the page again while loading it is retried. Either may
        // succeed first.
        self.lost_page = if is_loaded { None } else { Some(first) };
    }

    /// Handles the reply to a shard read. Returns the error rows of the inputs that are lost with
    /// their shard.
    pub(crate) fn handle_shard_read(
        &mut self,
        sender: Sender,
        reply: ReadReply,
        leases: &mut Leases,
    ) -> Vec<Row> {
        self.shard_reads.handle_reply(sender, reply, &mut self.new_splits, leases)
    }

    pub(crate) fn handle_lookup_reply(&mut self, reply: LookupReply) {
        self.new_splits.handle_lookup_reply(&reply);
    }

    /// Handles a page that SDFS has refused to store.
    pub(crate) fn handle_failed_store(&mut self, now: Time) {
        self.new_splits.handle_failed_store(now);
    }
}

#[cfg(test)]
mod tests {
    use dlc_types::source::listing::Findings;

    use super::*;
    use crate::tests::{Log, shards_of};

    #[test]
    fn a_page_that_matches_no_split_of_the_log_is_not_loaded() {
        let mut log = Log::new(None, shards_of(&[1]));
        log.add_range(1, 2, Findings::default());
        let mut discovery = Discovery::new(log.job(), Term(1));
        let file = ListedFile::new("a".into(), Err("broken".into()));
        discovery.handle_page(Time(0), log.job(), 0, Some([file].into()));
        assert_eq!(discovery.lost_page, Some(0), "the split has two inputs");

        // The log forgets a split once all its rows are stored.
        discovery.handle_page(Time(0), log.job(), 2, None);
        let asked = ListRequest {
            job: log.job().id,
            source: log.listing().source.clone(),
            id: CursorId::ROOT,
            cursor: Default::default(),
            uploaded: None,
            lost_inputs: Some(2..2),
            read: None,
            to_hash: Vec::new(),
        };
        assert!(!discovery.handle_listed_again(log.job(), &asked, ListedPage::default()));
    }
}
