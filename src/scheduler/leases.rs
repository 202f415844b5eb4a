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
//! This module only keeps the books. [`leasing`](crate::leasing) says who gets which inputs at
//! first. [`stealing`](crate::stealing) and [`retries`](crate::retries) move them later.

use crate::jobs::Job;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::leases::{Input, LeaseReport, LeaseVersion, LeasedRead};
use dlc_protocol::types::{NodeId, Time};

/// The inputs of one job that one node owns.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lease {
    /// All inputs of the lease. `ready`, `running`, `unfinished` and `spare` are subsets.
    pub(crate) inputs: InputSet,
    /// The inputs that the node's next task may have.
    pub(crate) ready: InputSet,
    /// The inputs of the node's current task.
    pub(crate) running: InputSet,
    /// The images of which the node has computed only some tiles or boxes.
    pub(crate) unfinished: InputSet,
    /// The inputs whose URLs the node has not begun to download, and which it offers to other
    /// nodes.
    pub(crate) spare: InputSet,
    /// The inputs that have left the lease without a row. The node may still be decoding them.
    pub(crate) withdrawn: InputSet,
    /// What the node's downloads are waiting for. See [`LeaseReport::delay`].
    pub(crate) delay: Option<String>,
    /// When the leader takes back the inputs that are reserved for the node but not yet running,
    /// because the node cannot run the job. `None` if the node can run it, if no node can, or if
    /// there are no such inputs.
    pub(crate) expires_at: Option<Time>,
    /// The new inputs that the next lease update must tell the node about. `None` if the lease has
    /// not changed since the last update.
    pub(crate) unsent: Option<Additions>,
    /// The version of the last update that this leader has sent.
    pub(crate) version: Option<LeaseVersion>,
    /// When to retransmit the last update. `None` once the node has confirmed the update.
    pub(crate) resend_at: Option<Time>,
}

/// What a node must learn about the new inputs of its lease.
#[derive(Clone, Debug, Default)]
pub(crate) struct Additions {
    /// The names and locations of the new inputs, except those that the node has found in a shard.
    pub(crate) described: Vec<Arc<Input>>,
    /// The ranges of shards that the node has read itself, and whose inputs it now owns.
    pub(crate) reads: Vec<LeasedRead>,
}

impl Lease {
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

    /// Marks the lease as needing an update, and returns the additions that the update will carry.
    pub(crate) fn mark_changed(&mut self) -> &mut Additions {
        self.unsent.get_or_insert_default()
    }
}

/// The state of each input of one job that has no row in the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leases {
    /// The inputs that any node may get.
    pub(crate) free: InputSet,
    pub(crate) by_node: BTreeMap<NodeId, Lease>,
    /// The inputs that wait for a [retry](crate::retries).
    pub(crate) set_aside: InputSet,
    /// The inputs whose rows are accepted, and on their way into the log.
    pub(crate) finished: InputSet,
    /// The inputs that have failed before. Such an input is leased or set aside, and never free.
    pub(crate) failed: InputSet,
    /// The number of the job's inputs when the leases last caught up with the log.
    pub(crate) total: u32,
    /// How often the job had dropped lost rows to compute them again ([`Job::drop_count`]), when
    /// the leases last caught up with the log.
    pub(crate) drop_count: u32,
}

impl Leases {
    /// Returns the number of inputs that are begun or finished.
    pub(crate) fn served(&self) -> usize {
        self.finished.count() + self.by_node.values().map(Lease::begun).sum::<usize>()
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

    /// Returns the lease of `node`, and creates an empty lease if the node has none.
    pub(crate) fn of(&mut self, node: &NodeId) -> &mut Lease {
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
        let lease = self.of(node);
        lease.inputs.add(&inputs);
        lease.ready.add(&ready.map(|input| input.head.index).collect());
        lease.mark_changed().described.extend(described);
    }

    /// Leases `inputs` to `node`, which has found them in a shard, unless they are finished.
    pub(crate) fn grant_read(&mut self, node: &NodeId, inputs: &InputSet, read: LeasedRead) {
        let inputs = self.take(inputs);
        let lease = self.of(node);
        lease.inputs.add(&inputs);
        lease.ready.add(&inputs);
        lease.mark_changed().reads.push(read);
    }

    /// Takes `inputs` away from `node`. They become free, or are set aside if they have failed
    /// before. Inputs that the node does not own are ignored.
    pub(crate) fn revoke(&mut self, node: &NodeId, inputs: &InputSet) {
        let Some(lease) = self.by_node.get_mut(node) else { return };
        let mut revoked = lease.remove(inputs);
        if revoked.is_empty() {
            return;
        }
        lease.mark_changed();
        lease.withdrawn.add(&revoked);
        self.set_aside.add(&revoked.subtract(&self.failed));
        self.free.add(&revoked);
    }

    /// Records that `node` is now running a task on `inputs`.
    pub(crate) fn start(&mut self, node: &NodeId, inputs: &InputSet) {
        // The task of an earlier leader may have inputs that this leader has not leased.
        let adopted = self.free.subtract(inputs);
        let lease = self.of(node);
        lease.inputs.add(&adopted);
        lease.running = lease.inputs.common(inputs);
        lease.ready.subtract(inputs);
    }

    /// Records that the task of `node` has ended. The inputs that got no row become ready again
    /// once the node reports that it still has them.
    pub(crate) fn stop(&mut self, node: &NodeId) {
        self.of(node).running = InputSet::default();
    }

    /// Accepts the rows that `node` has made for `inputs`. Returns the inputs that had no row yet.
    pub(crate) fn finish(&mut self, node: &NodeId, inputs: &InputSet) -> InputSet {
        // The node drops these inputs by itself, so it needs no update.
        let own = self.of(node).remove(inputs);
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
            let removed = lease.remove(inputs);
            if !removed.is_empty() {
                lease.mark_changed();
                lease.withdrawn.add(&removed);
                taken.add(&removed);
            }
        }
        taken
    }

    /// Brings the lease of `node` in line with what the node really has.
    pub(crate) fn handle_report(&mut self, node: &NodeId, report: LeaseReport) {
        let lease = self.by_node.entry(node.clone()).or_default();
        // The lease is from an earlier leader. Adopting it saves reading its inputs again.
        if lease.version.is_none()
            && let Some(inputs) = &report.inputs
        {
            lease.inputs.add(&self.free.subtract(inputs));
            lease.mark_changed();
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
        if lease.version != Some(report.version) || lease.unsent.is_some() {
            return;
        }
        lease.resend_at = None;
        let Some(inputs) = report.inputs else { return };
        // If the node lacks inputs of its lease, a lease update or a task's result was lost on its
        // way. Take those inputs back, so that they are leased again.
        let missing = lease.inputs.without(&inputs).without(&lease.running);
        self.revoke(node, &missing);
    }

    /// Updates which inputs still need to be computed, after the Raft log has added inputs or rows
    /// to `job`, or has dropped rows.
    pub(crate) fn handle_applied(&mut self, job: &Job) {
        let total = job.total as u32;
        self.free.insert(self.total..total);
        self.total = total;
        self.finished.subtract(&job.done);
        for lease in self.by_node.values_mut() {
            lease.withdrawn.subtract(&job.done);
        }
        // Fast path: if this leader has accepted all new rows itself, every input is accounted for.
        // Otherwise the free set is rebuilt from the log.
        let accounted = self.outstanding() + self.finished.count() + job.done.count();
        if accounted == total as usize && self.drop_count == job.drop_count {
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

    /// Checks that each input of `job` has a row in the log, or else exactly one state.
    pub(crate) fn check_invariants(&self, job: &Job) {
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
