//! Who owns each input of a job that has no row yet.
//!
//! ```text
//!         grant             a task has made its row              the log has the row
//! free ─────────► leased ───────────────────────────► finished ─────────────────────►
//!      ◄─────────  │  ▲
//!         revoke   ▼  │ its retry is due
//!               set aside
//! ```
//!
//! Each such input is in exactly one of these four states, and in at most one lease. A task that
//! loses its inputs to another node runs on, and the first row wins. All states are sets of ranges,
//! so their cost does not depend on the number of inputs in a range.
//!
//! This module only keeps the books, and [`updates`] tells the nodes. [`grants`] says who gets
//! which inputs at first. [`stealing`] and [`retries`](super::retries) move them later.
//!
//! A lease has no fixed duration. It ends when its node is gone, hangs, or cannot run the job.

mod grants;
mod stealing;
mod updates;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::scheduler::leases::{Input, LeaseReport, LeaseUpdate, LeasedRead};
use dlc_messages::scheduler::listing::ReadId;
use dlc_types::{InputSet, JobId, NodeId, Time};

pub(crate) use self::grants::Grants;
pub(crate) use self::stealing::Stealing;
use self::updates::Updates;
use super::context::Context;
use super::nodes::Nodes;
use crate::state::Job;

/// The inputs of one job that one node owns.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lease {
    /// All inputs of the lease. `ready`, `running`, `unfinished` and `spare` are subsets.
    inputs: InputSet,
    /// The inputs that the node's next task may have.
    ready: InputSet,
    /// The inputs of the node's current task.
    running: InputSet,
    /// The images of which the node has computed only some tiles or boxes, or that await an answer.
    unfinished: InputSet,
    /// The inputs whose URLs the node has not begun to download, and which it offers to other
    /// nodes.
    spare: InputSet,
    /// The inputs that have left the lease without a row. The node may still be decoding them.
    withdrawn: InputSet,
    /// What the node's downloads are waiting for. See [`LeaseReport::delay`].
    delay: Option<String>,
    /// When the inputs that are not running are revoked, because the node cannot run the job.
    expires_at: Option<Time>,
    updates: Updates,
}

impl Lease {
    pub(crate) fn inputs(&self) -> &InputSet {
        &self.inputs
    }

    pub(crate) fn ready(&self) -> &InputSet {
        &self.ready
    }

    pub(crate) fn unfinished(&self) -> &InputSet {
        &self.unfinished
    }

    pub(crate) fn delay(&self) -> Option<&str> {
        self.delay.as_deref()
    }

    /// Removes `inputs`, and returns the inputs that the lease had.
    fn remove(&mut self, inputs: &InputSet) -> InputSet {
        let removed = self.inputs.subtract(inputs);
        if !removed.is_empty() {
            self.ready.subtract(&removed);
            self.running.subtract(&removed);
            self.unfinished.subtract(&removed);
            self.spare.subtract(&removed);
        }
        removed
    }

    /// Returns the number of inputs on which the node has begun.
    fn begun(&self) -> usize {
        // Do not add the two counts: while a task runs, it includes all of the lease's partly
        // computed images.
        self.running.count().max(self.unfinished.count())
    }

    /// Removes `inputs` without the node's doing, and returns the inputs that the lease had.
    fn withdraw(&mut self, inputs: &InputSet) -> InputSet {
        let removed = self.remove(inputs);
        if !removed.is_empty() {
            self.updates.mark_changed();
            self.withdrawn.add(&removed);
        }
        removed
    }
}

/// The state of each input of one job that has no row in the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    /// The inputs that any node may get.
    free: InputSet,
    by_node: BTreeMap<NodeId, Lease>,
    /// The inputs that wait for a [retry](super::retries).
    set_aside: InputSet,
    /// The inputs whose rows are accepted, and on their way into the log.
    finished: InputSet,
    /// The inputs that have failed before. Such an input is leased or set aside, and never free.
    failed: InputSet,
    /// The inputs that have run on a second node. They are not duplicated again.
    duplicated: InputSet,
    // The next three fields were copied from the `Job` when the leases last caught up with the log.
    total: u32,
    row_count: u64,
    drop_count: u32,
}

/// Reading the books.
impl Leases {
    pub(crate) fn free(&self) -> &InputSet {
        &self.free
    }

    pub(crate) fn set_aside(&self) -> &InputSet {
        &self.set_aside
    }

    pub(crate) fn finished(&self) -> &InputSet {
        &self.finished
    }

    pub(crate) fn failed(&self) -> &InputSet {
        &self.failed
    }

    /// Returns the number of the job's inputs so far.
    pub(crate) fn total(&self) -> u32 {
        self.total
    }

    pub(crate) fn of(&self, node: &NodeId) -> Option<&Lease> {
        self.by_node.get(node)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&NodeId, &Lease)> {
        self.by_node.iter()
    }

    /// Returns the number of inputs that are begun, finished, or have a row in the log.
    pub(crate) fn served(&self) -> u64 {
        let begun: usize = self.by_node.values().map(Lease::begun).sum();
        self.row_count + (self.finished.count() + begun) as u64
    }

    /// Returns the number of inputs that are free or leased, and not begun.
    pub(crate) fn waiting(&self) -> usize {
        let leased = self.by_node.values().map(|lease| lease.inputs.count() - lease.begun());
        self.free.count() + leased.sum::<usize>()
    }

    /// Returns the number of inputs that still need a task.
    pub(crate) fn outstanding(&self) -> usize {
        let leased: usize = self.by_node.values().map(|lease| lease.inputs.count()).sum();
        self.free.count() + leased + self.set_aside.count()
    }

    /// Returns whether some of `inputs` still need a task.
    pub(crate) fn has_outstanding(&self, inputs: &Range<u32>) -> bool {
        self.free.overlaps(inputs)
            || self.set_aside.overlaps(inputs)
            || self.by_node.values().any(|lease| lease.inputs.overlaps(inputs))
    }

    /// Returns the number of inputs that `node` owns.
    pub(crate) fn count_of(&self, node: &NodeId) -> usize {
        self.by_node.get(node).map_or(0, |lease| lease.inputs.count())
    }

    /// Returns whether `input` is leased to `node`, or to nobody.
    pub(crate) fn is_open_to(&self, node: &NodeId, input: u32) -> bool {
        self.by_node.get(node).is_some_and(|lease| lease.inputs.contains(&input))
            || self.free.contains(&input)
            || self.set_aside.contains(&input)
    }

    /// Returns whether `lease` has a ready input that has never failed.
    pub(crate) fn has_untried(&self, lease: &Lease) -> bool {
        lease.ready.iter().any(|inputs| self.failed.gaps(inputs).next().is_some())
    }

    /// Returns the ready inputs of `lease` that have never failed. Only these may be stolen: an
    /// input that has failed stays on the node that was chosen for its retry.
    pub(crate) fn untried(&self, lease: &Lease) -> InputSet {
        lease.ready.without(&self.failed)
    }

    pub(crate) fn has_unfinished(&self, node: &NodeId) -> bool {
        self.of(node).is_some_and(|lease| !lease.unfinished.is_empty())
    }

    /// Returns up to `size` ready inputs of `node`. Retries have priority.
    pub(crate) fn next_inputs(&self, node: &NodeId, size: usize) -> InputSet {
        let Some(Lease { ready, .. }) = self.of(node) else { return InputSet::default() };
        let mut inputs = ready.common(&self.failed).lowest(size);
        inputs.add(&ready.lowest(size).without(&inputs).lowest(size - inputs.count()));
        inputs
    }

    /// Returns the inputs that `node` may be decoding. A node decodes ahead, and goes on with that
    /// for a while after a thief has taken its inputs.
    pub(crate) fn touched_by(&self, node: &NodeId) -> InputSet {
        let Some(lease) = self.of(node) else { return InputSet::default() };
        let mut inputs = lease.inputs.clone();
        inputs.add(&lease.withdrawn);
        inputs
    }

    /// Returns the inputs that a node gets once it has read the split `range` again: the free ones,
    /// and the inputs that it has set out to steal.
    pub(crate) fn claimable(&self, range: &Range<u32>, stolen: &InputSet) -> InputSet {
        let mut inputs = self.free.common(&range.clone().into());
        inputs.add(&stolen.without(&self.failed));
        // An owner keeps what it has begun meanwhile, unless its task is a straggler.
        for lease in self.by_node.values() {
            inputs.subtract(&lease.running.without(&self.duplicated));
            inputs.subtract(&lease.unfinished);
        }
        inputs
    }

    /// Returns whether the log has dropped rows of `job` since the leases last caught up.
    pub(crate) fn has_lost_rows(&self, job: &Job) -> bool {
        self.drop_count != job.drop_count
    }
}

/// Moving inputs from one state to another.
impl Leases {
    /// Returns the lease of `node`, and creates an empty lease if the node has none.
    fn entry(&mut self, node: &NodeId) -> &mut Lease {
        self.by_node.entry(node.clone()).or_default()
    }

    /// Makes `node` the owner of the inputs in `described`, taking them from any current owner.
    pub(crate) fn grant(&mut self, node: &NodeId, described: Vec<Arc<Input>>) {
        if described.is_empty() {
            return;
        }
        let inputs = self.take(&described.iter().map(|input| input.head.index).collect());
        assert_eq!(inputs.count(), described.len(), "a finished input is leased");
        // A URL becomes ready when its node reports the end of the download.
        let ready = described.iter().filter(|input| input.content.url().is_none());
        let lease = self.entry(node);
        lease.inputs.add(&inputs);
        lease.ready.add(&ready.map(|input| input.head.index).collect());
        lease.updates.add_described(described);
    }

    /// Leases `inputs` to `node`, which has found them in a shard, unless they are finished.
    pub(crate) fn grant_read(&mut self, node: &NodeId, inputs: &InputSet, read: LeasedRead) {
        let inputs = self.take(inputs);
        let lease = self.entry(node);
        lease.inputs.add(&inputs);
        lease.ready.add(&inputs);
        lease.updates.add_read(read);
    }

    /// Leases the inputs of a page to `node`, which has got their images with the shard read
    /// `read`.
    pub(crate) fn grant_page(&mut self, node: &NodeId, described: Vec<Arc<Input>>, read: ReadId) {
        self.grant(node, described);
        self.entry(node).updates.add_read(LeasedRead::Page(read));
    }

    /// Records that the running inputs among `inputs` will run on a second node. Returns whether
    /// there are any.
    pub(crate) fn duplicate(&mut self, inputs: &InputSet) -> bool {
        let mut is_running = false;
        for lease in self.by_node.values().filter(|lease| lease.running.intersects(inputs)) {
            self.duplicated.add(&lease.running.common(inputs));
            is_running = true;
        }
        is_running
    }

    /// Takes `inputs` away from `node`. They become free, or are set aside if they have failed
    /// before. Inputs that the node does not own are ignored.
    pub(crate) fn revoke(&mut self, node: &NodeId, inputs: &InputSet) {
        let Some(lease) = self.by_node.get_mut(node) else { return };
        let mut revoked = lease.withdraw(inputs);
        self.set_aside.add(&revoked.subtract(&self.failed));
        self.free.add(&revoked);
    }

    pub(crate) fn revoke_all(&mut self, node: &NodeId) {
        self.revoke(node, &InputSet::from(0..u32::MAX));
    }

    /// Ends the lease of `node`, which is gone and needs no update.
    pub(crate) fn remove_node(&mut self, node: &NodeId) {
        self.revoke_all(node);
        self.by_node.remove(node);
    }

    /// Revokes the inputs that wait on `node`, once that node has been unable to run them for the
    /// time `patience`. `None` means that the node is able. The `kept` inputs stay in any case.
    pub(crate) fn expire(
        &mut self,
        ctx: &mut Context,
        node: &NodeId,
        patience: Option<Duration>,
        kept: &InputSet,
    ) {
        let Some(lease) = self.by_node.get_mut(node) else { return };
        let Some(patience) = patience.filter(|_| lease.inputs.count() > lease.running.count())
        else {
            lease.expires_at = None;
            return;
        };
        let expires_at = *lease.expires_at.get_or_insert(ctx.now + patience);
        if !patience.is_zero() && ctx.now < expires_at {
            return ctx.outbox.wake_at(expires_at);
        }
        let waiting = lease.inputs.without(&lease.running).without(kept);
        self.revoke(node, &waiting);
    }

    /// Records that `node` is now running a task on `inputs`.
    pub(crate) fn start(&mut self, node: &NodeId, inputs: &InputSet) {
        // The task of an earlier leader may have inputs that this leader has not leased.
        let adopted = self.free.subtract(inputs);
        let lease = self.entry(node);
        lease.inputs.add(&adopted);
        lease.running = lease.inputs.common(inputs);
        lease.ready.subtract(inputs);
    }

    /// Records that the task of `node` has ended. The inputs that got no row become ready again
    /// once the node reports that it still has them.
    pub(crate) fn stop(&mut self, node: &NodeId) {
        self.entry(node).running = InputSet::default();
    }

    /// Accepts the rows that `node` has made for `inputs`. Returns the inputs that had no row yet.
    pub(crate) fn finish(&mut self, node: &NodeId, inputs: &InputSet) -> InputSet {
        // The node drops these inputs by itself, so it needs no update.
        let own = self.entry(node).remove(inputs);
        self.failed.subtract(&own);
        self.finished.add(&own);
        let mut accepted = self.finish_anywhere(&inputs.without(&own));
        accepted.add(&own);
        accepted
    }

    /// Marks `inputs` as finished, whether they are free, waiting for a retry, or leased to any
    /// node. Returns the inputs that had no row yet.
    pub(crate) fn finish_anywhere(&mut self, inputs: &InputSet) -> InputSet {
        let taken = self.take(inputs);
        self.failed.subtract(&taken);
        self.finished.add(&taken);
        taken
    }

    /// Takes `inputs`, which have failed, from their owners until their retry is due.
    pub(crate) fn put_aside(&mut self, inputs: &InputSet) {
        let inputs = self.take(inputs);
        self.failed.add(&inputs);
        self.set_aside.add(&inputs);
    }

    /// Removes `inputs` from the free, set-aside and leased sets, and returns the inputs that were
    /// in one of these sets.
    fn take(&mut self, inputs: &InputSet) -> InputSet {
        let mut taken = self.free.subtract(inputs);
        taken.add(&self.set_aside.subtract(inputs));
        for lease in self.by_node.values_mut() {
            if taken.count() == inputs.count() {
                break;
            }
            taken.add(&lease.withdraw(inputs));
        }
        taken
    }
}

/// Keeping the books in line with the nodes and the log.
impl Leases {
    /// Returns whether some lease has changed since its last update.
    pub(crate) fn has_unsent(&self) -> bool {
        self.by_node.values().any(|lease| lease.updates.has_unsent())
    }

    /// Returns the update for the lease of `node`, or `None` if that lease is unchanged.
    pub(crate) fn take_update(&mut self, ctx: &mut Context, node: &NodeId) -> Option<LeaseUpdate> {
        let lease = self.by_node.get_mut(node)?;
        lease.updates.take(ctx, node, &lease.inputs)
    }

    /// Sends the updates of the leases that are not confirmed, or that have changed.
    pub(crate) fn send_updates(&mut self, ctx: &mut Context) {
        for (node, lease) in &mut self.by_node {
            lease.updates.retransmit(ctx, node, &lease.inputs);
        }
        for (node, lease) in &mut self.by_node {
            lease.updates.send(ctx, node, &lease.inputs);
        }
    }

    /// Brings the lease of `node` in line with what the node really has.
    pub(crate) fn handle_report(&mut self, node: &NodeId, report: LeaseReport) {
        let lease = self.by_node.entry(node.clone()).or_default();
        // The lease is from an earlier leader. Adopting it saves reading its inputs again.
        if lease.updates.is_first()
            && let Some(inputs) = &report.inputs
        {
            lease.inputs.add(&self.free.subtract(inputs));
            lease.updates.mark_changed();
        }
        if lease.running.is_empty() {
            lease.unfinished = lease.inputs.common(&report.unfinished);
        }
        let ready = lease.inputs.common(&report.ready).without(&lease.running);
        lease.ready.add(&ready);
        lease.ready.subtract(&lease.unfinished);
        lease.spare = lease.inputs.common(&report.spare);
        lease.delay = report.delay;

        // The node's inputs can be compared with the lease only once the node has the last update.
        if !lease.updates.confirm(report.version) {
            return;
        }
        let Some(inputs) = report.inputs else { return };
        // If the node lacks inputs of its lease, a lease update or a task's result was lost on its
        // way. Take those inputs back, so that they are leased again.
        let missing = lease.inputs.without(&inputs).without(&lease.running);
        self.revoke(node, &missing);
    }

    /// Follows the inputs and the rows that the log has added to `job`, and the rows that it has
    /// dropped.
    pub(crate) fn catch_up(&mut self, job: &Job) {
        let total = job.total as u32;
        self.free.insert(self.total..total);
        self.total = total;
        self.row_count = job.row_count;
        self.duplicated.subtract(&job.done);
        self.finished.subtract(&job.done);
        for lease in self.by_node.values_mut() {
            lease.withdrawn.subtract(&job.done);
        }
        // Fast path: if this leader has accepted all new rows itself, every input is accounted for.
        // Otherwise the free set is rebuilt from the log.
        let accounted = self.outstanding() + self.finished.count() + job.done.count();
        if accounted == total as usize && !self.has_lost_rows(job) {
            return;
        }
        self.drop_count = job.drop_count;
        self.take(&job.done);
        self.failed.subtract(&job.done);
        self.free = InputSet::from(0..total).without(&job.done);
        self.free.subtract(&self.finished);
        self.free.subtract(&self.set_aside);
        for lease in self.by_node.values() {
            self.free.subtract(&lease.inputs);
        }
    }

    /// Checks that each running input of `job` belongs to the task of its node.
    pub(crate) fn check_tasks(&self, job: JobId, nodes: &Nodes) {
        for (node, lease) in &self.by_node {
            let assigned = nodes[node].timely_task(job).map(|task| task.inputs().clone());
            let unassigned = lease.running.without(&assigned.unwrap_or_default());
            assert!(unassigned.is_empty(), "{node} has no task for {lease:?}");
        }
    }

    /// Checks that each input of `job` has a row in the log, or else exactly one state.
    pub(crate) fn check_states(&self, job: &Job) {
        let id = job.id;
        let mut all = job.done.clone();
        let leased = self.by_node.values().map(|lease| &lease.inputs);
        for state in [&self.free, &self.set_aside, &self.finished].into_iter().chain(leased) {
            assert!(!all.intersects(state), "job {id}: {:?} have two states", all.common(state));
            all.add(state);
        }
        assert_eq!(all, InputSet::from(0..job.total as u32), "job {id}: some inputs have no state");
        assert!(!self.free.intersects(&self.failed), "job {id}: a failed input is free");
        for (node, lease) in &self.by_node {
            for subset in [&lease.ready, &lease.running, &lease.unfinished, &lease.spare] {
                assert!(subset.without(&lease.inputs).is_empty(), "job {id}, {node}: {lease:?}");
            }
            assert!(!lease.ready.intersects(&lease.running), "job {id}, {node}: {lease:?}");
        }
    }
}

#[cfg(test)]
mod tests;
