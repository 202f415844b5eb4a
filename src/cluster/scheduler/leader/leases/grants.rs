//! Chooses the inputs that a node gets while that costs nothing.
//!
//! | inputs | a node gets them | because |
//! |---|---|---|
//! | files and objects | with a task, for a few more tasks | they are ready at once |
//! | URLs | as soon as they are listed | a slow host must not hold up the other hosts |
//! | members of a shard | when it has read them | it has their images then |
//!
//! A free input is *leasable* once the leader knows its name and location. When no such input is
//! left, a node gets *spare* inputs: leased inputs that their owner has not read yet.

use dlc_types::{InputSet, NodeId};

use super::{Lease, Leases};
use crate::leader::context::Context;
use crate::leader::input_kind::InputKind;
use crate::leader::readers::Readers;

/// To find SDFS files of which a node has a replica, the leader searches this many inputs for each
/// input that it leases, and at least [`LOCALITY_WINDOW_MIN`].
const LOCALITY_WINDOW_FACTOR: usize = 16;
/// Minimum number of free inputs that are searched for files with a local replica.
const LOCALITY_WINDOW_MIN: usize = 256;
/// Maximum number of a job's URLs that are leased to one node. It is large, so that the node finds
/// URLs of other hosts to download while one host is slow.
const URLS_MAX: usize = 20_000;
/// A node may lease this many URLs even if that exceeds its fair share, so that it has other URLs
/// to download while some servers do not respond.
const URLS_MIN: usize = 96;
/// A node gets this many URLs at most with one update of its lease.
const URLS_PER_UPDATE: usize = 1_024;

/// What one job can give to its nodes.
pub(crate) struct Grants<'a> {
    pub(crate) kind: InputKind,
    pub(crate) leases: &'a Leases,
    /// The inputs whose names and locations the leader knows.
    pub(crate) described: &'a InputSet,
}

impl Grants<'_> {
    pub(crate) fn leasable(&self) -> InputSet {
        self.leases.free.common(self.described)
    }

    pub(crate) fn has_leasable(&self) -> bool {
        self.leases.free.intersects(self.described)
    }

    /// Returns whether a node without a lease could start a task now.
    pub(crate) fn has_work_for_any_node(&self) -> bool {
        if self.kind == InputKind::Urls {
            return false;
        }
        self.has_leasable() || self.leases.iter().any(|(_, lease)| !self.spare_of(lease).is_empty())
    }

    /// Returns the inputs that `node` needs for a task of `size` inputs, and to read `depth` inputs
    /// ahead, as far as the job has any left.
    pub(crate) fn for_task(
        &self,
        ctx: &Context,
        node: &NodeId,
        size: usize,
        depth: usize,
    ) -> InputSet {
        let ready = self.leases.of(node).map_or(0, |lease| lease.ready.count());
        if self.kind == InputKind::Urls || ready >= size + depth {
            return InputSet::default();
        }
        // Near the end of the job, every other node gets a task before this node gets its next
        // task.
        let nodes = ctx.nodes.count();
        let fair_share = self.leases.waiting().saturating_sub(nodes * size) / nodes;
        // Refill to twice the depth, so that most tasks need no lease update.
        let wanted = (size + fair_share.min(2 * depth)).saturating_sub(ready);
        let mut inputs = prefer_local(ctx, node, &self.leasable(), wanted);
        if ready + inputs.count() < size {
            inputs.add(&self.spare(node, size - ready - inputs.count()));
        }
        inputs
    }

    /// Returns one input for a source probe of `node`, if the job has any left.
    pub(crate) fn for_probe(&self, node: &NodeId) -> InputSet {
        if self.has_leasable() { self.leasable().lowest(1) } else { self.spare(node, 1) }
    }

    /// Spreads the leasable inputs of a list with URLs over the `readers`.
    pub(crate) fn spread_urls<'r>(&self, readers: &'r Readers) -> Vec<(&'r NodeId, InputSet)> {
        // A node that is still starting must find some URLs left.
        let nodes = readers.expected_count();
        let leased = self.leases.outstanding() - self.leases.free.count();
        let mut leasable = self.leasable();
        let free = leasable.count();
        let mut grants = Vec::new();
        for node in readers.unblocked() {
            let owned = self.leases.count_of(node);
            let room =
                (leased + free).div_ceil(nodes).clamp(URLS_MIN, URLS_MAX).saturating_sub(owned);
            // Skip small additions, because each update lists the whole lease. Also wait until the
            // node has confirmed the last update, so that its link is not flooded.
            let is_unconfirmed =
                self.leases.of(node).is_some_and(|lease| lease.updates.is_unconfirmed());
            if room < URLS_PER_UPDATE.min(owned / 2) || is_unconfirmed {
                continue;
            }
            let count = room.min(URLS_PER_UPDATE).min(free.div_ceil(nodes));
            grants.push((node, leasable.subtract(&leasable.lowest(count))));
        }
        grants
    }

    /// Returns up to `count` spare inputs for `node`, from the node that has the most.
    pub(crate) fn spare(&self, node: &NodeId, count: usize) -> InputSet {
        // URLs wait for their hosts and not for the model, so a node needs more of them long before
        // it is idle. They move only from a much longer lease, or they would move back and forth.
        let length_min = match self.kind {
            InputKind::Urls => 4 * self.leases.count_of(node),
            _ => 0,
        };
        let mut most = InputSet::default();
        for (owner, lease) in self.leases.iter() {
            if owner == node || lease.inputs.count() < length_min {
                continue;
            }
            let spare = self.spare_of(lease);
            if spare.count() >= most.count() {
                most = spare;
            }
        }
        // The owner has probably decoded its first inputs already.
        most.highest(count)
    }

    fn spare_of(&self, lease: &Lease) -> InputSet {
        let unread = if self.kind.is_read_ahead() { &lease.spare } else { &lease.ready };
        // An input that has failed stays on the node that was chosen for its retry. The input of a
        // straggler stays on the fastest idle node, which has stolen it.
        unread.without(&self.leases.failed).without(&self.leases.duplicated).common(self.described)
    }
}

/// Chooses up to `count` inputs from a window at the start of `free`, and prefers the files of
/// which `node` has a replica.
fn prefer_local(ctx: &Context, node: &NodeId, free: &InputSet, count: usize) -> InputSet {
    let Some(list) = ctx.job.inputs.stored() else { return free.lowest(count) };
    let Some(first) = free.indexes().next() else { return InputSet::default() };
    // The window begins at the oldest free input, so an input without a local replica is overtaken
    // by at most one window.
    let window = LOCALITY_WINDOW_MIN.max(LOCALITY_WINDOW_FACTOR * count);
    let near = free.indexes().take_while(|input| ((input - first) as usize) < window);
    let local = near.filter(|input| (ctx.holders)(list.files[*input as usize].id).contains(node));
    let mut chosen = InputSet::from_iter(local.take(count));
    chosen.add(&free.lowest(count).without(&chosen).lowest(count - chosen.count()));
    chosen
}
