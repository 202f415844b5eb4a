//! Proposes the splits that nodes have found to the log.
//!
//! The ranges of shards are independent, so many share one log entry. Pages go one at a time: each
//! is stored in SDFS first, and in a repeated run its [lookup](super::lookup) depends on all
//! earlier pages.

use std::collections::BTreeMap;

use dlc_messages::scheduler::JobCommand;
use dlc_messages::scheduler::listing::{ListRequest, ReadId};
use dlc_messages::scheduler::splits::{LoggedSplit, RangeSummary, ReadReply, SplitContent};
use dlc_messages::scheduler::writer::{LookupReply, LookupRequest};
use dlc_types::source::kept;
use dlc_types::source::listing::{
    Cursor, CursorId, ListedFile, ListedPage, PAGE_INPUTS_MAX, PAGE_SHARDS_MAX, WITNESSES_MAX,
};
use dlc_types::{JobId, NodeId, Time};

use super::hashing::Hashing;
use super::listing::request;
use super::lookup::{Lookup, apply_verdicts, identities};
use crate::Retransmitter;
use crate::leader::context::Context;
use crate::leader::job_file::{JobFile, JobFileContent};
use crate::leader::outbox::SchedulerOutput;
use crate::leader::readers::Readers;
use crate::state::{Job, Listing};

/// A split that a node has found, and that the log has not applied yet.
#[derive(Clone, Debug)]
pub(super) struct NewSplit {
    node: NodeId,
    cursor: Cursor,
    page: ListedPage,
    /// The shard read that has found the inputs. `None` for a page of the root.
    read: Option<ReadId>,
    /// The count and digest of the inputs, if they need not be listed one by one.
    summary: Option<RangeSummary>,
    /// Whether `node` has found the versions of files that a list names.
    has_versions: bool,
    hashing: Hashing,
    is_proposed: bool,
}

/// The node that has the images of a split in memory.
pub(super) struct Finder {
    pub(super) node: NodeId,
    pub(super) read: ReadId,
    /// The inputs of the split, if it is a page.
    pub(super) files: Vec<ListedFile>,
}

impl NewSplit {
    /// Describes a `page` of the root that `node` has listed from `cursor`.
    pub(super) fn of_root(node: NodeId, cursor: Cursor, page: ListedPage) -> NewSplit {
        let has_versions = page.files.iter().any(ListedFile::is_versioned_entry);
        NewSplit {
            node,
            cursor,
            page,
            read: None,
            summary: None,
            has_versions,
            hashing: Hashing::default(),
            is_proposed: false,
        }
    }

    /// Describes the range of a shard that `node` has read from `cursor`.
    pub(super) fn of_shard(node: NodeId, cursor: Cursor, reply: ReadReply) -> NewSplit {
        let ReadReply { id, page, summary } = reply;
        NewSplit { read: Some(id), summary, ..NewSplit::of_root(node, cursor, page) }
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
            // The first page, and no other page, must have the facts about the whole dataset.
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
        // The reader of a list has decided which of its files a table computes again.
        let lister = (id == CursorId::ROOT || self.has_versions).then(|| self.node.clone());
        LoggedSplit { job, id, cursor: self.cursor.clone(), count, content, findings, lister }
    }
}

/// The splits of one job that nodes have found, and that the log has not applied yet.
#[derive(Clone, Debug, Default)]
pub(super) struct NewSplits {
    /// The root and each shard have at most one, because their next split begins where it ends.
    splits: BTreeMap<CursorId, NewSplit>,
    /// The lookup under way, and the root or the shard whose page it is about.
    lookup: Option<(CursorId, Lookup)>,
    /// When the next page may be stored in SDFS.
    storing: Retransmitter,
}

/// Returns whether the splits of `job` must enter the log in the order of their shards. Users
/// expect that order if only one node reads the inputs. A job with `--out DIR/` is exempt, because
/// its table is unordered, unless its dataset is a list of addresses. A list may repeat an address,
/// and a rerun matches the occurrences with their earlier rows in the order of the log.
pub(super) fn keeps_order(job: &Job, readers: &Readers) -> bool {
    let is_list = job
        .inputs
        .listing()
        .is_some_and(|listing| listing.source.selection.format().is_text_list());
    readers.nodes().len() == 1 && (job.writing.is_none() || is_list)
}

impl NewSplits {
    /// Queues the next split of the root or the shard `id`. A malformed split is ignored.
    pub(super) fn add(&mut self, job: &Job, id: CursorId, split: NewSplit) {
        assert!(!self.has(id), "{id:?} was listed twice");
        if job.inputs.listing().is_some_and(|listing| split.is_valid(listing)) {
            self.splits.insert(id, split);
        }
    }

    pub(super) fn has(&self, id: CursorId) -> bool {
        self.splits.contains_key(&id)
    }

    /// Iterates over the shard reads that have found the splits, each with its node and cursor.
    pub(super) fn reads(&self) -> impl Iterator<Item = (&NodeId, ReadId, &Cursor)> {
        self.splits.values().filter_map(|split| Some((&split.node, split.read?, &split.cursor)))
    }

    pub(super) fn awaits_lookup(&self) -> bool {
        self.lookup.is_some()
    }

    pub(super) fn handle_lookup_reply(&mut self, reply: &LookupReply) {
        if let Some((_, lookup)) = &mut self.lookup {
            lookup.handle_reply(reply);
        }
    }

    /// Returns the node whose digests are awaited, if there is such a node.
    pub(super) fn hashing_node(&self) -> Option<&NodeId> {
        self.splits.values().find(|split| split.hashing.is_awaited()).map(|split| &split.node)
    }

    /// Handles the digests in the `reply` of `node`.
    pub(super) fn handle_digests(&mut self, node: &NodeId, asked: &ListRequest, reply: ListedPage) {
        if let Some(split) = self.splits.get_mut(&asked.id).filter(|split| split.node == *node) {
            split.hashing.handle_reply(asked, reply, &mut split.page);
        }
    }

    /// Forgets the page that SDFS has refused, so that it is listed again.
    pub(super) fn handle_failed_store(&mut self, now: Time) {
        self.splits.retain(|_, split| !(split.is_proposed && split.is_page()));
        self.storing.handle_answer(now, false);
    }

    /// Forgets the splits whose cursors have moved on. Returns who has the images of each.
    pub(super) fn take_applied(&mut self, listing: &Listing) -> BTreeMap<CursorId, Finder> {
        let mut finders = BTreeMap::new();
        for (id, split) in
            self.splits.extract_if(.., |id, split| !listing.is_at(*id, &split.cursor))
        {
            // The log may have applied the proposal of an earlier leader instead.
            if let Some(read) = split.read
                && split.is_proposed
                && split.page.has_images
            {
                finders.insert(id, Finder { node: split.node, read, files: split.page.files });
            }
        }
        finders
    }

    /// Proposes the new ranges of shards, and the next page. A shard that `has_failed` does not
    /// hold up the others.
    pub(super) fn commit(
        &mut self,
        ctx: &mut Context,
        readers: &Readers,
        has_failed: impl Fn(CursorId) -> bool,
    ) {
        let Some(listing) = ctx.job.inputs.listing() else { return };
        // Another node lists such a page again.
        self.splits.retain(|_, split| !split.hashing.has_failed(ctx, &split.node));
        self.drop_conflicts(listing);
        let ids = if keeps_order(ctx.job, readers) {
            self.in_order(listing, has_failed)
        } else {
            self.splits.keys().copied().collect()
        };
        if let Some(output) = self.commit_page(ctx, listing, &ids) {
            ctx.outbox.push(output);
        }
        for id in ids {
            let split = self.splits.get_mut(&id).expect("each of the cursors has a split");
            if let Some(RangeSummary { count, digest }) = split.summary
                && !split.is_proposed
            {
                let entry = split.propose(ctx.job.id, id, count, SplitContent::Shard(digest));
                ctx.outbox.proposals().add_split(ctx.now, entry);
            }
        }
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
        self.lookup.take_if(|(id, _)| !self.splits.contains_key(id));
    }

    /// Returns the cursors whose splits are next in shard order.
    fn in_order(&self, listing: &Listing, has_failed: impl Fn(CursorId) -> bool) -> Vec<CursorId> {
        let mut ids = Vec::new();
        for (id, _) in listing.shards().filter(|(id, _)| !has_failed(*id)) {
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

    /// Takes the next step with one page of the cursors `ids`: looks up its earlier rows if
    /// necessary, and then stores and logs it.
    fn commit_page(
        &mut self,
        ctx: &mut Context,
        listing: &Listing,
        ids: &[CursorId],
    ) -> Option<SchedulerOutput> {
        let job = ctx.job;
        let is_storing = self.splits.values().any(|split| split.is_proposed && split.is_page());
        if is_storing || !ctx.outbox.is_due(ctx.now, self.storing) {
            return None;
        }
        // A pending lookup must be applied to its own page. Otherwise the oldest read goes first.
        let pages = ids.iter().copied().filter(|id| self.splits[id].is_page());
        let oldest = pages.min_by_key(|id| self.splits[id].read);
        let id = self.lookup.as_ref().map(|(id, _)| *id).or(oldest)?;
        let split = self.splits.get_mut(&id).expect("a lookup ends with its split");
        let number = listing.page_count;
        if split.hashing.is_awaited() {
            split.hashing.poll(ctx, &split.node);
            return None;
        }
        if listing.source.selection.is_repeated() {
            let writing = job.writing.as_ref()?;
            let first_epoch = writing.first_epoch?;
            let (_, lookup) = self.lookup.get_or_insert_with(|| {
                let inputs = identities(&split.page);
                let request =
                    LookupRequest { job: job.id, first_epoch, page_number: number, inputs };
                (id, Lookup::new(request))
            });
            assert_eq!(lookup.page_number(), number, "another page has overtaken the lookup");
            let verdicts = lookup.poll(ctx)?;
            self.lookup = None;
            split.hashing.begin(
                request(job.id, listing, id, &split.cursor),
                &split.page,
                &verdicts,
            );
            if split.hashing.is_awaited() {
                split.hashing.poll(ctx, &split.node);
                return None;
            }
            apply_verdicts(job.id, writing.root_index, &verdicts, &mut split.page);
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

#[cfg(test)]
mod tests {
    use dlc_types::source::kept::{KeptColumn, KeptType};
    use dlc_types::source::listing::{Findings, Survey};
    use test_fixtures::node;

    use super::*;
    use crate::tests::{Log, shards_of};

    fn page() -> NewSplit {
        NewSplit::of_root(node("a"), Cursor::default(), ListedPage::default())
    }

    fn of_shards(splits: [NewSplit; 2]) -> NewSplits {
        NewSplits { splits: (1..).map(CursorId).zip(splits).collect(), ..NewSplits::default() }
    }

    #[test]
    fn a_page_waits_for_the_ranges_of_earlier_shards() {
        let log = Log::new(None, shards_of(&[1, 1]));
        let range = NewSplit { summary: Some(RangeSummary::of(&[])), ..page() };
        assert_eq!(of_shards([range, page()]).in_order(log.listing(), |_| false), [CursorId(1)]);
    }

    #[test]
    fn of_two_shards_with_conflicting_columns_the_proposed_one_stays() {
        let mut survey = Survey::default();
        survey.selection.kept = vec![KeptColumn::new("c")];
        let log = Log::new(None, Findings { survey: Some(survey), ..shards_of(&[1, 1]) });
        let with_column = |kind, is_proposed| {
            let mut split = NewSplit { is_proposed, ..page() };
            split.page.findings.kept = vec![KeptColumn { kind, ..KeptColumn::new("c") }];
            split
        };
        let mut splits =
            of_shards([with_column(KeptType::Text, false), with_column(KeptType::Boolean, true)]);
        splits.drop_conflicts(log.listing());
        assert!(!splits.has(CursorId(1)) && splits.has(CursorId(2)));
    }
}
