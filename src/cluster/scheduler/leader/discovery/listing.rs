//! Lists a job's root: asks a node that can read it for one page at a time.
//!
//! The nodes may have different copies of a dataset. The job should have the files that its user
//! sees, so the [client's node](dlc_types::job::JobSpec::client_node) lists whenever it can.
//!
//! The log has the cursor, so any node can continue for any leader. See
//! [`dlc_types::source::listing`]. The shards that the listing finds are left to
//! [`shard_reads`](super::shard_reads).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::scheduler::JobCommand;
use dlc_messages::scheduler::listing::ListRequest;
use dlc_types::source::listing::{Access, Cursor, CursorId, PAGE_SHARDS_MAX};
use dlc_types::{Digest, JobId, NodeId, Time};

use crate::Retransmitter;
use crate::leader::context::Context;
use crate::leader::nodes::Nodes;
use crate::leader::outbox::SchedulerOutput;
use crate::leader::readers::CHECK_PATIENCE;
use crate::leader::source_health::SourceHealth;
use crate::state::{Job, Listing};
use crate::worker::WINDOW_MAX;

/// Retransmission interval of a request for a page. A node ignores requests while it lists, so
/// repeating a slow request is harmless.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// How long the start of a listing waits for all nodes that may read the root to check it.
const CHECK_GRACE: Duration = Duration::from_secs(1);

/// The leader's side of listing one job.
#[derive(Clone, Debug, Default)]
pub(super) struct Lister {
    /// The node that was last asked for a page. It is preferred, because it has listed ahead.
    node: Option<NodeId>,
    /// The request for the next page. `None` while no page is awaited.
    awaited: Option<Retransmitter>,
    /// The request for a lost page, or the proposal to fail the job.
    remedy: Retransmitter,
    /// Since when the listing waits for nodes to check the root. `None` if no check is missing.
    waiting_since: Option<Time>,
}

impl Lister {
    /// Asks for the page that begins with input `lost_page` again, or else for the next page if
    /// that
    /// `is_wanted`. Fails the job if no node has its root.
    pub(super) fn plan(
        &mut self,
        ctx: &mut Context,
        source: &SourceHealth,
        lost_page: Option<u32>,
        is_wanted: bool,
    ) {
        let Context { now, job, nodes, .. } = *ctx;
        let Some(listing) = job.inputs.listing() else { return };
        // Wait until the job's table is open. Its settings go into each request, and if it has
        // rows, the listed inputs must be compared with those rows.
        if job.awaits_destination() || !job.is_listing() && lost_page.is_none() {
            return;
        }
        if let Some(patience) = patience_for_checks(job, listing, nodes) {
            let end = *self.waiting_since.get_or_insert(now) + patience;
            if now < end {
                return ctx.outbox.wake_at(end);
            }
        } else {
            self.waiting_since = None;
        }
        let capable = capable_nodes(job, listing, nodes, source);
        if ctx.outbox.is_due(now, self.remedy) {
            let remedy = match self.choose_node(job, &capable) {
                Some(node) => lost_page.map(|first| list_again(job, listing, node, first)),
                None => give_up(job, listing, nodes, source),
            };
            if let Some(output) = remedy {
                ctx.outbox.must_send(now, &mut self.remedy, RESEND_INTERVAL);
                ctx.outbox.push(output);
            }
        }
        // A node lists one page at a time, and a lost page goes first.
        if lost_page.is_none() && is_wanted {
            self.request_next_page(ctx, listing, &capable);
        }
    }

    /// Returns the node that should list next, among the `capable` nodes.
    fn choose_node<'a>(&self, job: &Job, capable: &[&'a NodeId]) -> Option<&'a NodeId> {
        let find =
            |wanted: &Option<NodeId>| capable.iter().find(|node| Some(**node) == wanted.as_ref());
        find(&job.spec.client_node).or(find(&self.node)).or(capable.first()).copied()
    }

    fn request_next_page(&mut self, ctx: &mut Context, listing: &Listing, capable: &[&NodeId]) {
        let Some(cursor) = listing.cursors.get(&CursorId::ROOT) else { return };
        // Every member stores a cursor for each unfinished shard, so the listing of the root pauses
        // while there are too many of them. With `--limit`, it also pauses until the known shards
        // have been read, so that the same inputs always fall within the limit.
        let shards_max = 2 * PAGE_SHARDS_MAX + WINDOW_MAX * capable.len();
        if listing.cursors.len() > shards_max || !listing.is_in_turn(CursorId::ROOT) {
            return;
        }
        let node = self.choose_node(ctx.job, capable).cloned();
        if node != self.node {
            self.node = node;
            self.awaited = None;
        }
        let Some(node) = &self.node else { return };
        if ctx.outbox.must_send(ctx.now, self.awaited.get_or_insert_default(), RESEND_INTERVAL) {
            let request = request(ctx.job.id, listing, CursorId::ROOT, cursor);
            ctx.outbox.push(SchedulerOutput::List(node.clone(), request));
        }
    }

    /// Ends the wait for the next page, if `node` has answered that request. Returns whether it
    /// has. Requests are repeated and move between nodes, so a page may arrive twice, or after its
    /// cursor has moved on.
    pub(super) fn accept(&mut self, listing: &Listing, node: &NodeId, asked: &ListRequest) -> bool {
        let is_current =
            self.node.as_ref() == Some(node) && listing.is_at(CursorId::ROOT, &asked.cursor);
        is_current && self.awaited.take().is_some()
    }

    /// Explains why the next page of `job` is late. Returns `None` if the job is not listing.
    pub(super) fn explain(
        &self,
        job: &Job,
        nodes: &Nodes,
        source: &SourceHealth,
    ) -> Option<String> {
        let listing = job.inputs.listing().filter(|_| job.is_listing())?;
        let root = &listing.source.root;
        if self.awaited.is_none()
            && let Some(node) = &job.spec.client_node
            && patience_for_checks(job, listing, nodes) == Some(CHECK_PATIENCE)
        {
            return Some(format!(
                "{node}, which the client has contacted, is still checking {root}"
            ));
        }
        if let Some(node) = self.choose_node(job, &capable_nodes(job, listing, nodes, source)) {
            return Some(format!("{node} is listing {root}, which is slow or has few images"));
        }
        for (name, node) in nodes.iter() {
            if let Some(Access::Unconfirmed(reason)) = node.access(job.id) {
                return Some(format!("{name} {reason}"));
            }
            if let Some(reason) = source.explain_node(job.id, name, node) {
                return Some(format!("{name} {reason}"));
            }
        }
        Some(format!("the nodes are still checking {root}, which is slow"))
    }
}

/// Fails `job`, whose root no node can list, unless the cause is an outage.
fn give_up(
    job: &Job,
    listing: &Listing,
    nodes: &Nodes,
    source: &SourceHealth,
) -> Option<SchedulerOutput> {
    // A directory that was never there is probably a typing error. A directory that vanishes after
    // the first page is an outage, for whose end the job waits.
    let reason = if listing.is_new() && is_missing_everywhere(job.id, nodes) {
        source.explain_outage(job, nodes)
    } else {
        broken_listing(job.id, nodes)?
    };
    Some(SchedulerOutput::Log(JobCommand::Fail { job: job.id, reason }))
}

/// Returns the nodes that may list the next page. All nodes later check their directory against the
/// first page, so that page is left to one group of nodes that report the same fingerprint of the
/// directory: the group of the client's node, or else the largest. The others presumably have a
/// wrong mount.
fn capable_nodes<'a>(
    job: &Job,
    listing: &Listing,
    nodes: &'a Nodes,
    source: &SourceHealth,
) -> Vec<&'a NodeId> {
    let mut groups: BTreeMap<Option<Digest>, Vec<&NodeId>> = BTreeMap::new();
    for (name, node) in nodes.iter() {
        let fingerprint = match node.access(job.id) {
            Some(Access::Listable(fingerprint)) if listing.is_new() => Some(*fingerprint),
            Some(Access::Ready) if !listing.is_new() => None,
            // The witnesses may have been deleted. Having read an input shows just as well that the
            // node has the right mount.
            Some(Access::Unconfirmed(_)) if source.has_read(name) => None,
            _ => continue,
        };
        groups.entry(fingerprint).or_default().push(name);
    }
    let best = groups.into_values().max_by_key(|group| {
        let has_client_node =
            job.spec.client_node.as_ref().is_some_and(|node| group.contains(&node));
        // The names break a tie, so that jobs over the same mounts choose alike.
        (has_client_node, group.len(), Reverse(group[0]))
    });
    best.unwrap_or_default()
}

/// Returns how long the listing should wait for nodes to check the root, or `None` if no check is
/// missing that could change who lists.
fn patience_for_checks(job: &Job, listing: &Listing, nodes: &Nodes) -> Option<Duration> {
    if let Some(node) = job.spec.client_node.as_ref().and_then(|name| nodes.get(name)) {
        let may_share = node.status().is_none() || listing.source.is_within(node.shares());
        match node.access(job.id) {
            Some(Access::Listable(_)) if listing.is_new() => return None,
            // After the first page, every node checks the root again, even the node that listed it.
            Some(Access::Listable(_)) | None if may_share => return Some(CHECK_PATIENCE),
            _ => {}
        }
    }
    // The node that lists the first page decides what the other nodes must see in the root. Without
    // a wait, that would be the fastest node, even if only it has a wrong mount.
    (listing.is_new() && is_check_missing(job.id, listing, nodes)).then_some(CHECK_GRACE)
}

/// Returns whether a node that may read the job's directory has not checked it yet.
fn is_check_missing(job: JobId, listing: &Listing, nodes: &Nodes) -> bool {
    nodes
        .records()
        .any(|node| node.access(job).is_none() && listing.source.is_within(node.shares()))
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
    let answers = || nodes.records().map(|node| node.access(job));
    answers().all(|access| matches!(access, Some(Access::Unusable(_) | Access::NotShared)))
        && answers().any(|access| matches!(access, Some(Access::Unusable(_))))
}

/// Returns the request for the page of the root or the shard `id` that begins at `cursor`.
pub(super) fn request(job: JobId, listing: &Listing, id: CursorId, cursor: &Cursor) -> ListRequest {
    let source = listing.source.clone();
    ListRequest {
        job,
        source,
        id,
        cursor: cursor.clone(),
        uploaded: None,
        lost_inputs: None,
        read: None,
        to_hash: Vec::new(),
    }
}

/// Asks `node` to list the lost page that begins with input `first` again.
fn list_again(job: &Job, listing: &Listing, node: &NodeId, first: u32) -> SchedulerOutput {
    let split = listing.split_of(first);
    let mut request = request(job.id, listing, split.id, &split.cursor);
    request.lost_inputs = Some(split.inputs.clone());
    SchedulerOutput::List(node.clone(), request)
}
