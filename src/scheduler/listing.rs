//! Has a shared directory listed, one page at a time, by a node that can read it.
//!
//! The log has the cursor, so any node can continue for any leader. See [`dlc_protocol::listing`].

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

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
        let listing = job.inputs.listing().filter(|_| job.is_listing())?;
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
                SchedulerOutput::List(self.node.insert(node.clone()).clone(), request(job, listing))
            }
            None if listing.pages.is_empty() && is_missing_everywhere(job.id, nodes) => {
                let reason = describe_nodes(job.id, listing, nodes);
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
}

/// Returns the nodes that may list the next page. The first page defines the job's directory, so it
/// is left to the largest group that agrees on a fingerprint: the others have a wrong mount.
fn capable_nodes<'a>(job: JobId, listing: &Listing, nodes: &'a Nodes) -> Vec<&'a NodeId> {
    let mut groups: BTreeMap<Option<Digest>, Vec<&NodeId>> = BTreeMap::new();
    for (name, node) in nodes {
        let fingerprint = match node.access(job) {
            Some(Access::Listable(fingerprint)) if listing.pages.is_empty() => Some(*fingerprint),
            Some(Access::Ready) if !listing.pages.is_empty() => None,
            _ => continue,
        };
        groups.entry(fingerprint).or_default().push(name);
    }
    // The names break a tie, so that jobs over the same mounts choose alike.
    let largest = groups.into_values().min_by_key(|group| (Reverse(group.len()), group[0]));
    largest.unwrap_or_default()
}

fn request(job: &Job, listing: &Listing) -> ListRequest {
    ListRequest { job: job.id, root: listing.source.root.clone(), after: listing.cursor.clone() }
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
fn describe_nodes(job: JobId, listing: &Listing, nodes: &Nodes) -> String {
    let reason = |(name, node): (&NodeId, &WorkerRecord)| {
        node.source_problem(job).map(|reason| format!("{name} {reason}"))
    };
    let reasons: Vec<String> = nodes.iter().filter_map(reason).take(REASONS_MAX).collect();
    let root = &listing.source.root;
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
    pub(crate) fn source_problem(&self, job: JobId) -> Option<&str> {
        match self.access(job)? {
            Access::Unusable(reason) | Access::Unavailable(reason) | Access::Broken(reason) => {
                Some(reason)
            }
            Access::Ready | Access::Listable(_) | Access::NotShared => None,
        }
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

    /// Says why `job` waits, if no node can read its directory.
    pub(crate) fn explain_wait(&self, job: &Job) -> Option<String> {
        let listing = job.inputs.listing().filter(|_| !job.is_final())?;
        let may_read = |node: &WorkerRecord| {
            matches!(node.access(job.id), None | Some(Access::Ready | Access::Listable(_)))
        };
        (!self.nodes.values().any(may_read)).then(|| describe_nodes(job.id, listing, &self.nodes))
    }

    /// Handles a node's reply to a request for a page. Only the next page of a job counts.
    pub fn handle_listed(&mut self, now: Time, jobs: &Jobs, asked: &ListRequest, page: ListedPage) {
        self.handle_applied(jobs);
        let (Some(job), Some(files)) = (jobs.job(asked.job), self.files.get_mut(&asked.job)) else {
            return;
        };
        let is_next = job.inputs.listing().is_some_and(|it| request(job, it) == *asked);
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
        fail(format!("there are no images below {root}: check the path, and any mount below it"))
    } else if total > u64::from(u32::MAX) {
        fail(format!("{root} has more than {} images: run a job per subdirectory", u32::MAX))
    } else if page.files.is_empty() {
        SchedulerOutput::Log(JobCommand::EndListing { job: job.id, total, skipped: page.skipped })
    } else {
        let content = JobFileContent::Page { first: job.total as u32, page };
        SchedulerOutput::Store(JobFile { job: job.id, content })
    }
}
