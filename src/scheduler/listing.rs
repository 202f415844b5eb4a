//! Has a shared directory and its shards listed, page by page, by the nodes that can read them.
//!
//! The log has the cursors, so any node can continue for any leader. See [`dlc_protocol::listing`].
//! A node lists one page at a time. It gets a shard only when it will soon need more inputs (see
//! [`holdings`](crate::holdings)). A shard that cannot be read is judged like an input.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::kept;
use dlc_protocol::listing::{
    Access, Cursor, CursorId, ListRequest, ListedPage, PAGE_INPUTS_MAX, PAGE_SHARDS_MAX, Source,
    WITNESSES_MAX,
};
use dlc_protocol::omissions::Skipped;
use dlc_protocol::parts::LookupReply;
use dlc_protocol::scheduler::{JobCommand, LoggedPage};
use dlc_protocol::selection::join_glob;
use dlc_protocol::stored::Stored as _;
use dlc_protocol::types::{Digest, JobId, NodeId, Time};

use crate::blame::{Attempt, Blame, Evidence, Readers};
use crate::holdings::Holdings;
use crate::job_file::{JobFile, JobFileContent};
use crate::jobs::{Job, Jobs, Listing};
use crate::lookup::Lookup;
use crate::retries::RETRY_INTERVAL;
use crate::sealing::JobFiles;
use crate::timer::{NextAttempt, Timer};
use crate::{Nodes, Scheduler, SchedulerOutput, WorkerRecord};

/// Retransmission interval of a request for a page, and of a proposal that needs no file.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// How long a new leader waits to learn the shares of all members.
const SHARES_GRACE: Duration = Duration::from_secs(2);
/// How long the first page waits for nodes that share the directory to check it.
const CHECK_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of nodes whose reasons are named.
const REASONS_MAX: usize = 3;

/// The leader's side of listing one job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lister {
    /// The pages that are asked for, and not committed yet.
    pending: BTreeMap<CursorId, PendingPage>,
    /// The node that was asked last for each cursor. It is preferred, because it need not seek.
    last_nodes: BTreeMap<CursorId, NodeId>,
    /// The page that is being committed. The indexes of the next one depend on it.
    committing: Option<CursorId>,
    /// In a repeated run, it precedes each commit.
    lookup: Option<Lookup>,
    /// When that is given up, or when the next commit may start.
    next_commit: NextAttempt,
    /// When to ask for a lost page again, or to fail the job.
    next_remedy: NextAttempt,
    /// When the [`CHECK_GRACE`] ends.
    grace_end: Option<Time>,
    /// The first input of a page that could not be loaded, and is listed again.
    pub(crate) lost_page: Option<u32>,
    /// The evidence against the shards, by their [`CursorId`].
    blame: Blame,
    /// Why a shard was last not read.
    last_failure: Option<String>,
}

#[derive(Clone, Debug)]
struct PendingPage {
    node: NodeId,
    cursor: Cursor,
    stage: Stage,
}

#[derive(Clone, Debug)]
enum Stage {
    /// With the time at which the request is sent again.
    Requested(Time),
    Listed(Box<ListedPage>),
    Committing,
    /// The shard could not be read, and rests until this time.
    Failed(Time),
}

impl Scheduler {
    /// Commits the next page of `job`, and asks for further ones. Fails the job if no node has its
    /// directory.
    pub(crate) fn plan_listing(&mut self, now: Time, job: &Job, timer: &mut Timer) {
        let Some(listing) = job.inputs.listing() else { return };
        // What a listing reports depends on the table: its columns, and whether it has rows.
        if job.awaits_destination() {
            return;
        }
        let active = if job.is_listing() { self.jobs.get(&job.id) } else { None };
        let readers = active.map(|active| self.readers(active)).unwrap_or_default();
        let Some(JobFiles { lister, holdings, .. }) = self.files.get_mut(&job.id) else { return };
        lister.forget_committed(now, listing, timer);
        let is_needed = job.is_listing() || lister.lost_page.is_some();
        if !is_needed {
            return;
        }
        // The first page defines the directory. Without a wait, the fastest node would list it, even
        // if that is the only node with a wrong mount.
        if listing.is_new() {
            let grace_end = *lister.grace_end.get_or_insert(now + CHECK_GRACE);
            if now < grace_end && is_check_missing(job.id, listing, &self.nodes) {
                timer.wake_at(grace_end);
                return;
            }
        }
        let capable = capable_nodes(job.id, listing, &self.nodes);
        self.outputs.extend(lister.remedy(now, job, &capable, &self.nodes, timer));
        // A node lists one page at a time, and no later page can open before the lost one.
        if lister.lost_page.is_some() {
            return;
        }
        let Some(active) = active else { return };
        self.outputs.extend(lister.commit_next(now, job, holdings, timer));
        lister.drop_requests(now, &capable, &readers, timer);
        lister.request_root(now, listing, &capable);
        for node in holdings.hungry_nodes(&readers.nodes, &active.backlog) {
            lister.request_shard(now, job, &readers, node);
        }
        self.outputs.extend(lister.send_requests(now, job, listing, timer));
    }
}

impl Lister {
    fn forget_committed(&mut self, now: Time, listing: &Listing, timer: &mut Timer) {
        self.pending.retain(|id, page| listing.is_at(*id, &page.cursor));
        // Another page may have given a kept column a conflicting type in the meantime. The shard is
        // then listed again, and gets its error row.
        self.pending.retain(|_, pending| match &pending.stage {
            Stage::Listed(page) => {
                kept::widen(&listing.source.selection.kept, &page.findings.kept).is_ok()
            }
            _ => true,
        });
        self.last_nodes.retain(|id, _| listing.cursors.contains_key(id));
        // Verdicts depend on the claims of all earlier pages, so another commit makes them stale.
        self.lookup.take_if(|lookup| !lookup.is_for(listing.page_count));
        let Some(id) = self.committing else { return };
        // The driver reports the end of a commit that stores a file.
        if matches!(self.next_commit, NextAttempt::AfterRunning) {
            return;
        }
        // A commit without a file gets no reply. Either its cursor has moved, or it is given up.
        if !self.pending.contains_key(&id) || self.next_commit.is_due(now) {
            self.handle_stored(NextAttempt::default());
        } else {
            timer.wake_for(self.next_commit);
        }
    }

    /// Ends a commit. If it has failed, its page is listed again.
    pub(crate) fn handle_stored(&mut self, next: NextAttempt) {
        self.pending.retain(|_, page| !matches!(page.stage, Stage::Committing));
        self.committing = None;
        self.next_commit = next;
    }

    /// Asks for a lost page, or fails a job that no node can list.
    fn remedy(
        &mut self,
        now: Time,
        job: &Job,
        capable: &[&NodeId],
        nodes: &Nodes,
        timer: &mut Timer,
    ) -> Option<SchedulerOutput> {
        let listing = job.inputs.listing()?;
        if !self.next_remedy.is_due(now) {
            timer.wake_for(self.next_remedy);
            return None;
        }
        let fail = |reason| SchedulerOutput::Log(JobCommand::Fail { job: job.id, reason });
        let output = match capable.first() {
            Some(node) => {
                SchedulerOutput::List((*node).clone(), repetition(job, listing, self.lost_page?))
            }
            // A directory that was never there is probably a typing error. A directory that
            // vanishes after the first page is an outage, for whose end the job waits.
            None if listing.is_new() && is_missing_everywhere(job.id, nodes) => {
                fail(describe_nodes(job, nodes))
            }
            None => fail(broken_listing(job.id, nodes)?),
        };
        self.next_remedy = NextAttempt::NotBefore(now + RESEND_INTERVAL);
        timer.wake_for(self.next_remedy);
        Some(output)
    }

    fn commit_next(
        &mut self,
        now: Time,
        job: &Job,
        holdings: &mut Holdings,
        timer: &mut Timer,
    ) -> Option<SchedulerOutput> {
        if self.committing.is_some() {
            return None;
        }
        if !self.next_commit.is_due(now) {
            timer.wake_for(self.next_commit);
            return None;
        }
        let listed =
            self.pending.iter_mut().filter(|(_, page)| matches!(page.stage, Stage::Listed(_)));
        // A pending lookup must be applied to its own page. Otherwise the page of the node that has
        // the least work goes first.
        let asked = self.lookup.as_ref().map(|lookup| lookup.id);
        let (id, pending) = listed
            .min_by_key(|(id, page)| (Some(**id) != asked, holdings.page_count(&page.node)))?;
        let listing = job.inputs.listing()?;
        if let Stage::Listed(page) = &pending.stage
            && listing.source.selection.is_repeated()
        {
            let ask = || Lookup::new(job.id, listing.page_count, *id, page);
            let lookup = self.lookup.get_or_insert_with(ask);
            if !lookup.is_answered() {
                let writer = job.writing.as_ref()?.writer.clone()?;
                return Some(SchedulerOutput::Lookup(writer, lookup.poll_request(now, timer)?));
            }
        }
        let Stage::Listed(mut page) = std::mem::replace(&mut pending.stage, Stage::Committing)
        else {
            return None;
        };
        if let Some(lookup) = self.lookup.take() {
            lookup.apply(job.writing.as_ref()?.root_index, &mut page);
        }
        page.files.truncate(listing.source.selection.room_after(job.total));
        // The holder is not in the log, and must be known by the time that the page opens.
        holdings.record(job.total as u32, page.files.len(), page.is_held.then_some(&pending.node));
        let output = commit(job, *id, pending.cursor.clone(), *page)?;
        self.committing = Some(*id);
        self.next_commit = match output {
            SchedulerOutput::Store(_) => NextAttempt::AfterRunning,
            _ => NextAttempt::NotBefore(now + RESEND_INTERVAL),
        };
        timer.wake_for(self.next_commit);
        Some(output)
    }

    /// Frees the cursors whose nodes can no longer list, and the shards that have rested. Any reader
    /// may list a shard, because its cursor has a stamp that another directory would not match.
    fn drop_requests(
        &mut self,
        now: Time,
        capable: &[&NodeId],
        readers: &Readers,
        timer: &mut Timer,
    ) {
        self.pending.retain(|id, page| match page.stage {
            Stage::Requested(_) if *id == CursorId::ROOT => capable.contains(&&page.node),
            Stage::Requested(_) => readers.nodes.contains(&page.node),
            Stage::Failed(until) => now < until,
            // The leader has the page, so it no longer needs the node.
            Stage::Listed(_) | Stage::Committing => true,
        });
        for page in self.pending.values() {
            if let Stage::Failed(until) = page.stage {
                timer.wake_at(until);
            }
        }
    }

    /// Returns whether the next page waits for the job's writer.
    pub(crate) fn awaits_lookup(&self) -> bool {
        self.lookup.is_some()
    }

    /// Returns whether a page of `node` is on its way.
    pub(crate) fn is_busy(&self, node: &NodeId) -> bool {
        let mut own = self.pending.values().filter(|page| page.node == *node);
        own.any(|page| !matches!(page.stage, Stage::Failed(_)))
    }

    /// The root is listed only a little ahead of its shards, whose cursors every member keeps.
    fn request_root(&mut self, now: Time, listing: &Listing, capable: &[&NodeId]) {
        let is_wanted = listing.cursors.len() <= PAGE_SHARDS_MAX.max(2 * capable.len())
            && listing.is_in_turn(CursorId::ROOT)
            && !self.pending.contains_key(&CursorId::ROOT);
        if !is_wanted {
            return;
        }
        let free = capable.iter().filter(|node| !self.is_busy(node));
        let last = self.last_nodes.get(&CursorId::ROOT);
        if let Some(node) = free.min_by_key(|node| Some(**node) != last) {
            self.request(now, listing, CursorId::ROOT, node);
        }
    }

    /// A node continues its own shard, or begins a new one, or else continues that of another.
    fn request_shard(&mut self, now: Time, job: &Job, readers: &Readers, node: &NodeId) {
        let Some(listing) = job.inputs.listing() else { return };
        if self.is_busy(node) {
            return;
        }
        // A shard that has failed goes only to the node whose attempt would add evidence.
        let is_for_node = |id: &CursorId| {
            !self.blame.is_set_aside(id.0)
                || self.blame.next_reader(now, readers, id.0).as_ref() == Some(node)
        };
        let shards =
            listing.cursors.keys().filter(|id| **id != CursorId::ROOT && listing.is_in_turn(**id));
        let free = shards.filter(|id| !self.pending.contains_key(id) && is_for_node(id));
        // Taking a shard from a node that can go on would make both nodes seek.
        let rank = |id: &&CursorId| match self.last_nodes.get(id) {
            Some(last) if last == node || self.blame.is_set_aside(id.0) => 0,
            Some(last) if readers.nodes.contains(last) => 2,
            _ => 1,
        };
        if let Some(id) = free.min_by_key(rank) {
            self.request(now, listing, *id, node);
        }
    }

    fn request(&mut self, now: Time, listing: &Listing, id: CursorId, node: &NodeId) {
        let Some(cursor) = listing.cursors.get(&id).cloned() else { return };
        let stage = Stage::Requested(now);
        self.pending.insert(id, PendingPage { node: node.clone(), cursor, stage });
        self.last_nodes.insert(id, node.clone());
    }

    fn send_requests(
        &mut self,
        now: Time,
        job: &Job,
        listing: &Listing,
        timer: &mut Timer,
    ) -> Vec<SchedulerOutput> {
        // No event says that the retry of a shard has become due.
        if !self.blame.is_empty() {
            timer.wake_at(now + RETRY_INTERVAL);
        }
        let mut requests = Vec::new();
        for (id, PendingPage { node, cursor, stage }) in &mut self.pending {
            let Stage::Requested(due) = stage else { continue };
            if now < *due {
                timer.wake_at(*due);
                continue;
            }
            // A node ignores requests while it lists, so repeating a slow request is harmless.
            *due = now + RESEND_INTERVAL;
            timer.wake_at(*due);
            let source = listing.source.clone();
            let cursor = cursor.clone();
            let request = ListRequest {
                job: job.id,
                source,
                id: *id,
                cursor,
                uploaded: None,
                lost_inputs: None,
            };
            requests.push(SchedulerOutput::List(node.clone(), request));
        }
        requests
    }

    /// Accepts a page, unless it is the error row of a shard that may be readable after all.
    fn handle_page(&mut self, attempt: &Attempt, id: CursorId, page: ListedPage) {
        let is_accepted = match page.failure {
            Some(_) => self.blame.handle_failure(attempt, id.0),
            None => {
                self.blame.handle_read(attempt.node, id.0);
                true
            }
        };
        let Some(pending) = self.pending.get_mut(&id) else { return };
        if is_accepted {
            pending.stage = Stage::Listed(page.into());
            return;
        }
        pending.stage = Stage::Failed(attempt.now + RETRY_INTERVAL);
        self.last_failure = page.files.first().and_then(|file| {
            Some(format!("on {}, {}: {}", attempt.node, file.key, file.locator.as_ref().err()?))
        });
    }

    /// Says why the next page of `job` is late, if it has one.
    pub(crate) fn explain(&self, job: &Job, nodes: &Nodes) -> Option<String> {
        if !job.is_listing() {
            return None;
        }
        let listing = job.inputs.listing()?;
        let root = &listing.source.root;
        if let Some(failure) = &self.last_failure
            && !self.blame.is_empty()
        {
            return Some(format!("some shards cannot be read, and are tried again: {failure}"));
        }
        if let Some(node) = capable_nodes(job.id, listing, nodes).first() {
            let node = self.pending.values().next().map_or(*node, |page| &page.node);
            return Some(format!("{node} is listing {root}, which is slow or has few images"));
        }
        let reason = |(name, node): (&NodeId, &WorkerRecord)| match node.access(job.id) {
            Some(Access::Unconfirmed(reason)) => Some(format!("{name} {reason}")),
            _ => Some(format!("{name} {}", node.source_problem(job.id)?)),
        };
        let reason = nodes.iter().find_map(reason);
        Some(
            reason.unwrap_or_else(|| format!("the nodes are still checking {root}, which is slow")),
        )
    }
}

/// Returns the nodes that may list the next page. The first page defines the job's directory, so it
/// is left to the largest group that agrees on a fingerprint: the others have a wrong mount.
fn capable_nodes<'a>(job: JobId, listing: &Listing, nodes: &'a Nodes) -> Vec<&'a NodeId> {
    let mut groups: BTreeMap<Option<Digest>, Vec<&NodeId>> = BTreeMap::new();
    for (name, node) in nodes {
        let fingerprint = match node.access(job) {
            Some(Access::Listable(fingerprint)) if listing.is_new() => Some(*fingerprint),
            Some(Access::Ready) if !listing.is_new() => None,
            // The witnesses may have been deleted. Having read an input is evidence enough.
            Some(Access::Unconfirmed(_)) if node.has_read.contains(&job) => None,
            _ => continue,
        };
        groups.entry(fingerprint).or_default().push(name);
    }
    // The names break a tie, so that jobs over the same mounts choose alike.
    let largest = groups.into_values().min_by_key(|group| (Reverse(group.len()), group[0]));
    largest.unwrap_or_default()
}

/// Returns whether a node that shares the job's directory has not checked it yet.
fn is_check_missing(job: JobId, listing: &Listing, nodes: &Nodes) -> bool {
    nodes.values().any(|node| node.access(job).is_none() && listing.source.is_within(node.shares()))
}

/// Returns why the listing cannot be completed, if a node has found that.
fn broken_listing(job: JobId, nodes: &Nodes) -> Option<String> {
    nodes.iter().find_map(|(name, node)| match node.access(job)? {
        Access::Broken(reason) => Some(format!("{name} {reason}")),
        _ => None,
    })
}

/// Returns whether some nodes share the job's directory, and all of them find it unusable.
fn is_missing_everywhere(job: JobId, nodes: &Nodes) -> bool {
    let answers = || nodes.values().map(|node| node.access(job));
    answers().all(|access| matches!(access, Some(Access::Unusable(_) | Access::NotShared)))
        && answers().any(|access| matches!(access, Some(Access::Unusable(_))))
}

/// Says why none of `nodes` can read the job's directory.
pub(crate) fn describe_nodes(job: &Job, nodes: &Nodes) -> String {
    let reason = |(name, node): (&NodeId, &WorkerRecord)| {
        node.source_problem(job.id).map(|reason| format!("{name} {reason}"))
    };
    let reasons: Vec<String> = nodes.iter().filter_map(reason).take(REASONS_MAX).collect();
    let root =
        job.inputs.listing().map_or(job.spec.dataset.as_str(), |listing| &listing.source.root);
    if reasons.is_empty() {
        return format!("no live node shares {root}: start one with `--share`");
    }
    format!("no node can read {root}: {}", reasons.join("; "))
}

impl WorkerRecord {
    pub(crate) fn access(&self, job: JobId) -> Option<&Access> {
        self.status.as_ref()?.sources.get(&job)
    }

    fn shares(&self) -> &[String] {
        self.status.as_ref().map_or(&[], |status| &status.shares)
    }

    /// Returns why the node cannot read the directory of `job`, although it shares it.
    pub(crate) fn source_problem(&self, job: JobId) -> Option<String> {
        if let Some(
            Access::Unusable(reason) | Access::Unavailable(reason) | Access::Broken(reason),
        ) = self.access(job)
        {
            return Some(reason.clone());
        }
        let reason = self.cut_off(job)?;
        Some(format!("cannot even read the inputs that job {job} has read before: {reason}"))
    }
}

impl Scheduler {
    /// Returns whether a member has a share that `is_wanted`, or `None` if a member that has not
    /// reported to this new leader yet may have one.
    pub fn has_share(&self, now: Time, is_wanted: impl Fn(&str) -> bool) -> Option<bool> {
        let is_shared =
            self.nodes.values().flat_map(WorkerRecord::shares).any(|share| is_wanted(share));
        (is_shared || self.knows_all_shares(now)).then_some(is_shared)
    }

    /// Returns whether all members have reported to this leader, or have had the time.
    pub(crate) fn knows_all_shares(&self, now: Time) -> bool {
        self.grace_end().is_none() || self.elected_at + SHARES_GRACE <= now
    }

    /// Handles a writer's reply to a lookup.
    pub fn handle_lookup_reply(&mut self, reply: LookupReply) {
        let files = self.files.get_mut(&reply.job);
        if let Some(lookup) = files.and_then(|files| files.lister.lookup.as_mut()) {
            lookup.handle_reply(reply);
            self.files_stale = true;
        }
    }

    /// Handles a node's reply to a request for a page. It counts only if that is still awaited.
    pub fn handle_listed(
        &mut self,
        now: Time,
        jobs: &Jobs,
        node: &NodeId,
        asked: &ListRequest,
        mut page: ListedPage,
    ) {
        self.handle_applied(jobs);
        let readers =
            self.jobs.get(&asked.job).map(|active| self.readers(active)).unwrap_or_default();
        let (Some(job), Some(files)) = (jobs.job(asked.job), self.files.get_mut(&asked.job)) else {
            return;
        };
        let Some(listing) = job.inputs.listing() else { return };
        if let Some(lost) = &asked.lost_inputs {
            page.files.truncate(listing.source.selection.room_after(lost.start.into()));
        }
        // The log knows inputs only by index, so a page that is listed again must be identical.
        // Otherwise rows would get the names of other files.
        if let Some(first) = files.lister.lost_page
            && asked.lost_inputs == Some(job.page_of(first))
            && Digest::of(&page.files.to_stored()) == listing.page(first).digest
        {
            files.pages.insert(job, first, page.files.into());
            return self.refresh(jobs);
        }
        // Requests are repeated and move between nodes, so a page may arrive twice, or after its
        // cursor has moved on.
        let is_awaited = |pending_page: &PendingPage| {
            pending_page.node == *node
                && pending_page.cursor == asked.cursor
                && matches!(pending_page.stage, Stage::Requested(_))
        };
        let is_awaited = files.lister.pending.get(&asked.id).is_some_and(is_awaited);
        if !is_awaited || asked.lost_inputs.is_some() || !is_valid(listing, asked, &page) {
            return;
        }
        // A witness is to a shard what a control is to an input: it tells a bad shard from an
        // outage.
        let evidence = match page.failure {
            Some(failure) if failure.has_reached_store => Evidence::SourceWorks,
            _ if listing.source.witnesses.iter().all(Vec::is_empty) => Evidence::NeverRead,
            // A repeated run has not read its witnesses, so they may never have been readable.
            _ if listing.source.selection.is_repeated() && job.controls.is_empty() => {
                Evidence::NeverRead
            }
            _ => Evidence::Inconclusive,
        };
        files.lister.handle_page(&Attempt { now, job, node, evidence, readers }, asked.id, page);
        self.files_stale = true;
    }
}

/// Returns the request for the lost page that begins with input `first`.
fn repetition(job: &Job, listing: &Listing, first: u32) -> ListRequest {
    let page = listing.page(first);
    ListRequest {
        job: job.id,
        source: listing.source.clone(),
        id: page.id,
        cursor: page.cursor.clone(),
        uploaded: None,
        lost_inputs: Some(job.page_of(first)),
    }
}

fn is_valid(listing: &Listing, asked: &ListRequest, page: &ListedPage) -> bool {
    let findings = &page.findings;
    page.files.len() <= PAGE_INPUTS_MAX
        && findings.shards.len() <= PAGE_SHARDS_MAX
        // A cursor that does not move would add the same page forever.
        && findings.next.as_ref() != Some(&asked.cursor)
        && findings.survey.is_some() == listing.is_new()
        && findings.survey.iter().all(|survey| survey.witnesses.len() <= WITNESSES_MAX)
}

/// Returns what makes `page` the next one of `job`.
fn commit(job: &Job, id: CursorId, cursor: Cursor, page: ListedPage) -> Option<SchedulerOutput> {
    let listing = job.inputs.listing()?;
    let ListedPage { files, findings, .. } = page;
    let fail = |reason| Some(SchedulerOutput::Log(JobCommand::Fail { job: job.id, reason }));
    let Ok(total) = u32::try_from(job.total + files.len() as u64) else {
        let root = &listing.source.root;
        return fail(format!(
            "{root} has more than {} images: split it into several jobs",
            u32::MAX
        ));
    };
    let is_last =
        listing.cursors.len() == 1 && findings.next.is_none() && findings.shards.is_empty();
    let unchanged =
        findings.unchanged + job.writing.as_ref().map_or(0, |writing| writing.unchanged);
    // A repeated run with nothing to compute is a success, unlike a dataset without images.
    if is_last && total == 0 && unchanged == 0 {
        return fail(describe_absence(listing, &findings.skipped));
    }
    let inputs = job.total as u32..total;
    let number = listing.page_count;
    let entry =
        Box::new(LoggedPage { job: job.id, number, id, cursor, inputs, file: None, findings });
    Some(if files.is_empty() {
        // There is nothing to store, but the log needs the page's cursors and claims.
        SchedulerOutput::Log(JobCommand::AddPage(entry))
    } else {
        let content = JobFileContent::Page { files, entry };
        SchedulerOutput::Store(JobFile { job: job.id, content })
    })
}

/// Says that a listing has ended without inputs. Its last page has `skipped` some entries.
fn describe_absence(listing: &Listing, skipped: &Skipped) -> String {
    let Source { root, selection, .. } = &listing.source;
    let mut all = listing.skipped.clone();
    all.merge(skipped);
    let place = match selection.glob.as_deref() {
        Some(glob) => format!("in {}", join_glob(root, Some(glob))),
        None => format!("below {root}"),
    };
    let mut text = format!("there are no images {place}: check the path, and any mount below it");
    if let Some(files) = all.files.groups().first() {
        text += &format!(". Other files were skipped, such as {}", files.example);
    }
    if let Some(others) = all.others.groups().first() {
        text += &format!(". The path {} was skipped ({})", others.example, others.cause);
    }
    text
}
