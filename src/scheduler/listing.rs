//! The leader's side of listing a job's root directory: requests one page of files at a time from a
//! node that can read the directory.
//!
//! A node *shares* the directories that it may read (`--share`). The log has the *cursor*, the
//! position where the listing continues, so any node can continue for any leader. See
//! [`dlc_protocol::source::listing`]. The shards that the listing finds are left to
//! [`shard_reads`](crate::shard_reads).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::encoding::stored::Stored as _;
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::source::listing::{
    Access, Cursor, CursorId, ListRequest, ListedPage, PAGE_SHARDS_MAX,
};
use dlc_protocol::types::{Digest, JobId, NodeId, Time};

use crate::jobs::{Job, Jobs, Listing};
use crate::new_splits::NewSplit;
use crate::sealing::JobFiles;
use crate::shard_reads::WINDOW_MAX;
use crate::timer::{NextAttempt, Timer};
use crate::{Nodes, Scheduler, SchedulerOutput, WorkerRecord};

/// Retransmission interval of a request for a page of a directory's listing.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// How long a new leader waits to learn which directories each member may read (`--share`).
const SHARES_GRACE: Duration = Duration::from_secs(2);
/// How long the start of a listing waits for all nodes that may read the directory to check it.
const CHECK_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of nodes that the error about an unreadable directory names.
const REASONS_MAX: usize = 3;

/// The leader's side of listing one job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lister {
    /// The node that was last asked for a page. That node is preferred, because it has listed
    /// ahead.
    node: Option<NodeId>,
    /// When to retransmit the request for the next page. `None` while no page is awaited.
    resend_at: Option<Time>,
    /// When to ask for a lost page of the listing again, or to fail the job.
    next_remedy: NextAttempt,
    /// When the [`CHECK_GRACE`] ends.
    grace_end: Option<Time>,
    /// The index of the first input of a page that could not be loaded from SDFS and must be listed
    /// again. `None` if no page is lost.
    pub(crate) lost_page: Option<u32>,
}

impl Scheduler {
    /// Asks for the next page of files in the input directory of `job`. Fails the job if no node
    /// has its directory.
    pub(crate) fn plan_listing(&mut self, now: Time, job: &Job, timer: &mut Timer) {
        let Some(listing) = job.inputs.listing() else { return };
        // Wait until the job's output table is open. Its settings go into each listing request, and
        // if it has rows, the listed inputs must be compared with those rows.
        if job.awaits_destination() {
            return;
        }
        let Some(JobFiles { lister, .. }) = self.files.get_mut(&job.id) else { return };
        let is_needed = job.is_listing() || lister.lost_page.is_some();
        if !is_needed {
            return;
        }
        // The node that lists the first page decides what the other nodes must see in the
        // directory. Without a wait, that would be the fastest node, even if only it has a wrong
        // mount.
        if listing.is_new() {
            let grace_end = *lister.grace_end.get_or_insert(now + CHECK_GRACE);
            if now < grace_end && is_check_missing(job.id, listing, &self.nodes) {
                timer.wake_at(grace_end);
                return;
            }
        }
        let capable = capable_nodes(job.id, listing, &self.nodes);
        self.outputs.extend(lister.remedy(now, job, &capable, &self.nodes, timer));
        // A node lists one page at a time, and a lost page must be listed again before new pages.
        if lister.lost_page.is_some() {
            return;
        }
        // The next page begins where the last page ends, so that page must be in the log first.
        if self.jobs.get(&job.id).is_some_and(|active| !active.new_splits.has(CursorId::ROOT)) {
            self.outputs.extend(lister.request_root(now, job, &capable, timer));
        }
    }
}

impl Lister {
    /// If a stored page of the job's listing is lost, asks a node to list that page's files again.
    /// Fails the job if no node can list its dataset, unless the cause is an outage.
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
            // If a node can list and no page is lost, there is nothing to do.
            Some(node) => SchedulerOutput::List(
                (*node).clone(),
                lost_page_request(job, listing, self.lost_page?),
            ),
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

    /// Returns the request for the next page of files in the job's input directory, if that request
    /// is due.
    fn request_root(
        &mut self,
        now: Time,
        job: &Job,
        capable: &[&NodeId],
        timer: &mut Timer,
    ) -> Option<SchedulerOutput> {
        let listing = job.inputs.listing()?;
        let cursor = listing.cursors.get(&CursorId::ROOT)?;
        // Every member stores a cursor for each unfinished shard, so the listing of the root pauses
        // while there are too many of them. With `--limit`, it also pauses until the known shards
        // have been read, so that the same inputs always fall within the limit.
        let shards_max = 2 * PAGE_SHARDS_MAX + WINDOW_MAX * capable.len();
        if listing.cursors.len() > shards_max || !listing.is_in_turn(CursorId::ROOT) {
            return None;
        }
        if self.node.as_ref().is_none_or(|node| !capable.contains(&node)) {
            self.node = capable.first().copied().cloned();
            self.resend_at = None;
        }
        let node = self.node.clone()?;
        if let Some(at) = self.resend_at.filter(|at| now < *at) {
            timer.wake_at(at);
            return None;
        }
        // A node ignores requests while it lists, so repeating a slow request is harmless.
        self.resend_at = Some(now + RESEND_INTERVAL);
        timer.wake_at(now + RESEND_INTERVAL);
        Some(SchedulerOutput::List(node, request(job.id, listing, CursorId::ROOT, cursor)))
    }

    /// Explains why the next page of the listing of `job` is late. Returns `None` if the job is not
    /// listing.
    pub(crate) fn explain(&self, job: &Job, nodes: &Nodes) -> Option<String> {
        if !job.is_listing() {
            return None;
        }
        let listing = job.inputs.listing()?;
        let root = &listing.source.root;
        if let Some(node) = capable_nodes(job.id, listing, nodes).first() {
            let node = self.node.as_ref().unwrap_or(node);
            return Some(format!("{node} is listing {root}, which is slow or has few images"));
        }
        for (name, node) in nodes {
            if let Some(Access::Unconfirmed(reason)) = node.access(job.id) {
                return Some(format!("{name} {reason}"));
            }
            if let Some(reason) = node.source_problem(job.id) {
                return Some(format!("{name} {reason}"));
            }
        }
        Some(format!("the nodes are still checking {root}, which is slow"))
    }
}

/// Returns the nodes that may list the next page. All nodes later check their directory against the
/// first page, so that page is left to the largest group of nodes that report the same fingerprint
/// of the directory. The others presumably have a wrong mount.
fn capable_nodes<'a>(job: JobId, listing: &Listing, nodes: &'a Nodes) -> Vec<&'a NodeId> {
    let mut groups: BTreeMap<Option<Digest>, Vec<&NodeId>> = BTreeMap::new();
    for (name, node) in nodes {
        let fingerprint = match node.access(job) {
            Some(Access::Listable(fingerprint)) if listing.is_new() => Some(*fingerprint),
            Some(Access::Ready) if !listing.is_new() => None,
            // The sample files that identify the directory may have been deleted. Having read an
            // input shows just as well that the node has the right mount.
            Some(Access::Unconfirmed(_)) if node.has_read.contains(&job) => None,
            _ => continue,
        };
        groups.entry(fingerprint).or_default().push(name);
    }
    // The names break a tie, so that jobs over the same mounts choose alike.
    let largest = groups.into_values().min_by_key(|group| (Reverse(group.len()), group[0]));
    largest.unwrap_or_default()
}

/// Returns whether a node that may read the job's directory has not checked it yet.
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

/// Returns whether some nodes are allowed to read the job's directory, and all of them find it
/// unusable.
fn is_missing_everywhere(job: JobId, nodes: &Nodes) -> bool {
    let answers = || nodes.values().map(|node| node.access(job));
    answers().all(|access| matches!(access, Some(Access::Unusable(_) | Access::NotShared)))
        && answers().any(|access| matches!(access, Some(Access::Unusable(_))))
}

/// Says why none of `nodes` can read the job's directory.
pub(crate) fn describe_nodes(job: &Job, nodes: &Nodes) -> String {
    let mut reasons = Vec::new();
    for (name, node) in nodes {
        if reasons.len() == REASONS_MAX {
            break;
        }
        if let Some(reason) = node.source_problem(job.id) {
            reasons.push(format!("{name} {reason}"));
        }
    }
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

    /// Returns why the node cannot read the directory of `job`, although its `--share` allows that.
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
    /// Returns whether a member has a `--share` path that `is_wanted`, or `None` if a member that
    /// has not reported to this new leader yet may have one.
    pub fn has_share(&self, now: Time, is_wanted: impl Fn(&str) -> bool) -> Option<bool> {
        let is_shared =
            self.nodes.values().flat_map(WorkerRecord::shares).any(|share| is_wanted(share));
        if !is_shared && !self.knows_all_shares(now) {
            return None;
        }
        Some(is_shared)
    }

    /// Returns whether all members have told this leader which directories they may read
    /// (`--share`), or [`SHARES_GRACE`] has passed since its election.
    pub(crate) fn knows_all_shares(&self, now: Time) -> bool {
        let have_all_reported = self.grace_end().is_none();
        have_all_reported || self.elected_at + SHARES_GRACE <= now
    }

    /// Handles a node's reply to a request for a page of a directory's listing. Ignores a page that
    /// is no longer awaited.
    pub fn handle_listed(
        &mut self,
        jobs: &Jobs,
        node: &NodeId,
        asked: &ListRequest,
        mut page: ListedPage,
    ) {
        self.handle_applied(jobs);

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
            && let Some(split) = listing.splits.get(&first)
            && asked.lost_inputs.as_ref() == Some(&split.inputs)
            && page.files.has_digest(split.digest)
        {
            files.pages.insert(job, first, page.files.into());
            return self.refresh(jobs);
        }
        // Requests are repeated and move between nodes, so a page may arrive twice, or after its
        // cursor has moved on.
        let lister = &mut files.lister;
        let is_awaited = lister.resend_at.is_some()
            && lister.node.as_ref() == Some(node)
            && asked.lost_inputs.is_none()
            && listing.is_at(CursorId::ROOT, &asked.cursor);
        if !is_awaited {
            return;
        }
        let Some(active) = self.jobs.get_mut(&job.id) else { return };
        lister.resend_at = None;
        active.new_splits.add(
            job,
            CursorId::ROOT,
            NewSplit::new(node.clone(), asked.cursor.clone(), page),
        );
        self.needs_visit = true;
    }
}

fn request(job: JobId, listing: &Listing, id: CursorId, cursor: &Cursor) -> ListRequest {
    let source = listing.source.clone();
    ListRequest {
        job,
        source,
        id,
        cursor: cursor.clone(),
        uploaded: None,
        lost_inputs: None,
        read: None,
    }
}

/// Returns the request to recreate a page of the job's input listing that could not be loaded from
/// SDFS. The page begins with input `first`.
fn lost_page_request(job: &Job, listing: &Listing, first: u32) -> ListRequest {
    let split = listing.split_of(first);
    ListRequest {
        lost_inputs: Some(split.inputs.clone()),
        ..request(job.id, listing, split.id, &split.cursor)
    }
}
