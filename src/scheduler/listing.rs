//! Has a shared directory listed, one page at a time, by a node that can read it.
//!
//! The log has the cursor, so any node can continue for any leader. See [`dlc_protocol::listing`].

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::encode;
use dlc_protocol::listing::{
    Access, ListRequest, ListedPage, PAGE_INPUTS_MAX, WITNESSES_MAX, is_below,
};
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::types::{Digest, JobId, NodeId, Time};

use crate::job_file::{JobFile, JobFileContent};
use crate::jobs::{Job, Jobs, Listing};
use crate::sealing::{NextAttempt, Timer};
use crate::{Scheduler, SchedulerOutput, WorkerRecord};

/// Retransmission interval of a request for a page, and of a proposal that ends the listing.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// How long a new leader waits to learn the shares of all members.
const SHARES_GRACE: Duration = Duration::from_secs(2);
/// How long the first page waits for nodes that share the directory to check it.
const CHECK_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of nodes whose reasons are named.
const REASONS_MAX: usize = 3;

type Nodes = BTreeMap<NodeId, WorkerRecord>;

/// The leader's side of listing one job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lister {
    /// The node that was asked last. It is preferred, because it need not seek to the cursor.
    node: Option<NodeId>,
    /// When to ask again. An attempt runs while its page is being stored.
    pub(crate) next: NextAttempt,
    /// When the [`CHECK_GRACE`] ends.
    grace_end: Option<Time>,
    /// The first input of a page that could not be loaded, and is listed again.
    pub(crate) lost_page: Option<u32>,
}

impl Lister {
    /// Asks for the next page if that is due, or fails the job if no node has its directory.
    pub(crate) fn plan(
        &mut self,
        now: Time,
        job: &Job,
        nodes: &Nodes,
        timer: &mut Timer,
    ) -> Option<SchedulerOutput> {
        let listing =
            job.inputs.listing().filter(|_| job.is_listing() || self.lost_page.is_some())?;
        if !self.next.is_due(now, timer) {
            return None;
        }
        let is_unchecked = |node: &WorkerRecord| {
            node.access(job.id).is_none() && node.shares(&listing.source.root)
        };
        let grace_end = *self.grace_end.get_or_insert(now + CHECK_GRACE);
        if listing.pages.is_empty()
            && nodes.values().any(is_unchecked)
            && !timer.has_passed(now, grace_end)
        {
            return None;
        }
        let capable = capable_nodes(job.id, listing, nodes).into_iter();
        let node = capable.min_by_key(|name| Some(*name) != self.node.as_ref());
        let output = match node {
            Some(node) => {
                self.node = Some(node.clone());
                SchedulerOutput::List(node.clone(), self.request(job, listing))
            }
            None if listing.pages.is_empty() && is_missing_everywhere(job.id, nodes) => {
                let reason = describe_nodes(job, nodes);
                SchedulerOutput::Log(JobCommand::Fail { job: job.id, reason })
            }
            None => {
                let reason = broken_listing(job.id, nodes)?;
                SchedulerOutput::Log(JobCommand::Fail { job: job.id, reason })
            }
        };
        self.next = NextAttempt::NotBefore(now + RESEND_INTERVAL);
        self.next.is_due(now, timer);
        Some(output)
    }

    fn request(&self, job: &Job, listing: &Listing) -> ListRequest {
        ListRequest {
            job: job.id,
            root: listing.source.root.clone(),
            after: listing.cursor_before(self.lost_page.unwrap_or(job.total as u32)),
            lost_inputs: self.lost_page.map(|first| job.page_of(first)),
        }
    }

    /// Says why the next page of `job` is late, if it has one.
    pub(crate) fn explain(&self, job: &Job, nodes: &Nodes) -> Option<String> {
        let listing = job.inputs.listing().filter(|_| job.is_listing())?;
        let root = &listing.source.root;
        if let Some(node) = capable_nodes(job.id, listing, nodes).first() {
            let node = self.node.as_ref().unwrap_or(node);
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
            Some(Access::Listable(fingerprint)) if listing.pages.is_empty() => Some(*fingerprint),
            Some(Access::Ready) if !listing.pages.is_empty() => None,
            Some(Access::Unconfirmed(_)) if node.has_read.contains(&job) => None,
            _ => continue,
        };
        groups.entry(fingerprint).or_default().push(name);
    }
    // The names break a tie, so that jobs over the same mounts choose alike.
    let largest = groups.into_values().min_by_key(|group| (Reverse(group.len()), group[0]));
    largest.unwrap_or_default()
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
    answers().all(|it| matches!(it, Some(Access::Unusable(_) | Access::NotShared)))
        && answers().any(|it| matches!(it, Some(Access::Unusable(_))))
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

    fn shares(&self, root: &str) -> bool {
        self.status.iter().flat_map(|status| &status.shares).any(|share| is_below(root, share))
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
    /// Returns whether `root` is below the share of a member, or `None` if a member that has not
    /// reported to this new leader yet may share it.
    pub fn is_shared(&self, now: Time, root: &str) -> Option<bool> {
        let is_shared = self.nodes.values().any(|node| node.shares(root));
        let is_certain = self.grace_end().is_none() || self.elected_at + SHARES_GRACE <= now;
        (is_shared || is_certain).then_some(is_shared)
    }

    /// Handles a node's reply to a request for a page. Only the next page of a job counts.
    pub fn handle_listed(&mut self, now: Time, jobs: &Jobs, asked: &ListRequest, page: ListedPage) {
        self.handle_applied(jobs);
        let (Some(job), Some(files)) = (jobs.job(asked.job), self.files.get_mut(&asked.job)) else {
            return;
        };
        let Some(listing) = job.inputs.listing() else { return };
        let is_next = files.lister.request(job, listing) == *asked;
        if is_next && let Some(first) = files.lister.lost_page {
            if Digest::of(&encode(&page.files)) == listing.page(first).digest {
                files.pages.insert(job, first, page.files.into());
                self.refresh(jobs);
            }
            return;
        }
        let is_storing = matches!(files.lister.next, NextAttempt::AfterRunning);
        let is_valid = page.files.len() <= PAGE_INPUTS_MAX
            && page.witnesses.len() <= WITNESSES_MAX
            && (page.is_last || !page.files.is_empty());
        if !job.is_listing() || !is_next || is_storing || !is_valid {
            return;
        }
        let output = commit(job, &asked.root, page);
        files.lister.next = match output {
            SchedulerOutput::Store(_) => NextAttempt::AfterRunning,
            _ => NextAttempt::NotBefore(now + RESEND_INTERVAL),
        };
        self.outputs.push_back(output);
        self.files_stale = true;
    }
}

/// Returns what makes `page` the next one of `job`.
fn commit(job: &Job, root: &str, page: ListedPage) -> SchedulerOutput {
    let fail = |reason| SchedulerOutput::Log(JobCommand::Fail { job: job.id, reason });
    let total = job.total + page.files.len() as u64;
    if total == 0 {
        let skipped = page
            .skipped
            .files
            .groups()
            .first()
            .map(|group| format!(". Other files were skipped, such as {}", group.example));
        let skipped = skipped.unwrap_or_default();
        fail(format!(
            "there are no images below {root}: check the path, and any mount below it{skipped}"
        ))
    } else if total > u64::from(u32::MAX) {
        fail(format!("{root} has more than {} images: run a job per subdirectory", u32::MAX))
    } else if page.files.is_empty() {
        SchedulerOutput::Log(JobCommand::EndListing { job: job.id, total, skipped: page.skipped })
    } else {
        let content = JobFileContent::Page { first: job.total as u32, page };
        SchedulerOutput::Store(JobFile { job: job.id, content })
    }
}
