//! Grants and ends [leases](crate::leases), and tells the nodes about them.
//!
//! A *lease* is the inputs of a job that one node owns, and from which it gets its tasks. An
//! *update* tells the node its whole lease, and *describes* each new input by name and location.
//!
//! | inputs | a node gets them | because |
//! |---|---|---|
//! | files and objects | with a task, for a few more tasks | they are ready at once |
//! | URLs | as soon as they are listed | a slow host must not hold up the other hosts |
//! | members of a shard | when it has [read](crate::shard_reads) them | it has their images then |
//!
//! A lease has no fixed duration. It ends when its node is gone, hangs, or cannot run the job.

use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::FRAME_MAX;
use dlc_protocol::scheduler::input_set::InputSet;
use dlc_protocol::scheduler::leases::{InputRef, LeaseReport, LeaseUpdate, LeaseVersion};
use dlc_protocol::types::{JobId, NodeId, Time};

use crate::blame::Readers;
use crate::jobs::Job;
use crate::leases::Additions;
use crate::timer::Timer;
use crate::{ActiveJob, Holders, Scheduler, SchedulerOutput, WorkerRecord};

/// Retransmission interval of the message that updates a node's leased inputs. The node's periodic
/// report can confirm the update first.
const RESEND_INTERVAL: Duration = Duration::from_millis(750);
/// A node keeps its lease for this long while it reloads its model.
const RELOADING_TIME_MAX: Duration = Duration::from_secs(5);
/// A node keeps its leased inputs for this long while it waits for its result rows to be written.
const WRITING_TIME_MAX: Duration = Duration::from_secs(30);
/// One lease update has about this many bytes of input names and locations, so that it fits into a
/// frame.
const UPDATE_BYTES_MAX: usize = FRAME_MAX / 4;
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

impl Scheduler {
    /// Expires, grants and moves the leases of `job`, and sends the updates. The inputs that a node
    /// gets together with a new task are leased by `extend_lease` instead.
    pub(crate) fn plan_leases(
        &mut self,
        now: Time,
        job: &Job,
        holders: Holders,
        timer: &mut Timer,
    ) {
        let Some(active) = self.jobs.get(&job.id) else { return };
        // A new leader first waits for the nodes to report their existing leases, so that it does
        // not lease the same inputs again.
        if let Some(end) = self.grace_end().filter(|end| now < *end) {
            timer.wake_at(end);
            return;
        }
        let readers = self.readers(active);
        self.expire_leases(now, job.id, timer);
        self.plan_retries(now, job.id, &readers, timer);
        self.commit_splits(now, job, &readers, timer);
        self.plan_shard_reads(now, job, &readers, timer);
        self.lease_urls(job, &readers);
        self.plan_stealing(now, job, &readers);
        // The leases go first, because a node forgets each read of a shard that the next
        // `ReadOrder` no longer names.
        self.send_leases(now, job.id, holders, timer);
        self.send_read_orders(now, job, timer);
    }

    /// Leases enough inputs to `node` for a task of `size` inputs, and some more to prefetch, as
    /// far as the job has any left.
    pub(crate) fn extend_lease(&mut self, job: &Job, node: &NodeId, size: usize, holders: Holders) {
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        if active.has_urls {
            return;
        }
        let ready = active.leases.of(node).ready.count();
        let missing = size.saturating_sub(ready);
        let depth = active.prefetch_depth(size);
        if ready >= size + depth {
            return;
        }
        // Near the end of the job, every other node gets a task before this node gets its next
        // task.
        let nodes = self.nodes.len();
        let fair_share = active.leases.waiting().saturating_sub(nodes * size) / nodes;
        // Refill to twice the prefetch depth, so that most tasks need no lease update.
        let wanted = (size + fair_share.min(2 * depth)).saturating_sub(ready);
        let mut inputs = prefer_local(job, node, &active.leasable(), wanted, holders);
        if inputs.count() < missing {
            inputs.add(&active.stealable_files(node, missing - inputs.count()));
        }
        active.leases.grant(node, self.files[&job.id].pages.describe(job, &inputs));
    }

    /// Spreads the free inputs of a list with URLs over the `readers`.
    fn lease_urls(&mut self, job: &Job, readers: &Readers) {
        let active = self.jobs.get_mut(&job.id).expect("the job is active");
        if !active.has_urls || active.is_throttled() {
            return;
        }
        // A node that is still starting must find some URLs left.
        let nodes = readers.nodes.len() + readers.starting;
        let leased = active.leases.outstanding() - active.leases.free.count();
        let free = active.leasable().count();
        for node in &readers.nodes {
            if active.blocked_nodes.contains(node) {
                continue;
            }
            let lease = active.leases.of(node);
            let owned = lease.inputs.count();
            let room =
                (leased + free).div_ceil(nodes).clamp(URLS_MIN, URLS_MAX).saturating_sub(owned);
            // Skip small additions, because each update lists the whole lease. Also wait until the
            // node has confirmed the last update, so that its link is not flooded.
            if room < URLS_PER_UPDATE.min(owned / 2) || lease.resend_at.is_some() {
                continue;
            }
            let count = room.min(URLS_PER_UPDATE).min(free.div_ceil(nodes));
            let inputs = active.leasable().lowest(count);
            active.leases.grant(node, self.files[&job.id].pages.describe(job, &inputs));
        }
    }

    /// Takes the waiting inputs of `job` from the nodes that cannot run them.
    fn expire_leases(&mut self, now: Time, job: JobId, timer: &mut Timer) {
        let active = self.jobs.get_mut(&job).expect("the job is active");
        // In an outage no node would do better, and each node keeps what it has read.
        let has_able_node = self.nodes.iter().any(|(name, node)| active.admits(name, node));
        for (name, node) in &self.nodes {
            let keeps_lease = !has_able_node || active.admits(name, node);
            let patience = patience(active, node);
            let Some(lease) = active.leases.by_node.get_mut(name) else { continue };
            if keeps_lease || lease.inputs.count() == lease.running.count() {
                lease.expires_at = None;
                continue;
            }
            let expires_at = *lease.expires_at.get_or_insert(now + patience);
            if !patience.is_zero() && now < expires_at {
                timer.wake_at(expires_at);
                continue;
            }
            let waiting = lease.inputs.without(&lease.running);
            active.leases.revoke(name, &waiting);
        }
    }

    /// Ends all leases of `node`, which is gone, has restarted or hangs.
    pub(crate) fn revoke_leases(&mut self, node: &NodeId) {
        for active in self.jobs.values_mut() {
            active.leases.revoke(node, &InputSet::from(0..u32::MAX));
            active.sync_fairness();
        }
        self.competition_stale = true;
        self.needs_visit = true;
        self.wake();
    }

    /// Sends the updates of the leases of `job` that have changed, or that are not confirmed.
    fn send_leases(&mut self, now: Time, job: JobId, holders: Holders, timer: &mut Timer) {
        let active = self.jobs.get_mut(&job).expect("the job is active");
        let mut changed = Vec::new();
        for (node, lease) in &mut active.leases.by_node {
            if lease.unsent.is_some() {
                changed.push(node.clone());
                continue;
            }
            let (Some(version), Some(resend_at)) = (lease.version, &mut lease.resend_at) else {
                continue;
            };
            if *resend_at <= now {
                *resend_at = now + RESEND_INTERVAL;
                let update = update(job, version, &lease.inputs);
                self.outputs.push_back(SchedulerOutput::Lease(node.clone(), update));
            }
            timer.wake_at(*resend_at);
        }
        if changed.is_empty() {
            return;
        }
        self.competition_stale |= active.sync_fairness();
        self.wake();
        timer.wake_at(now + RESEND_INTERVAL);
        for node in changed {
            let update = self.take_update(now, job, &node, holders).expect("the lease has changed");
            self.outputs.push_back(SchedulerOutput::Lease(node, update));
        }
    }

    /// Returns the update to send to `node`, or `None` if its lease in `job` is unchanged. If the
    /// names and locations of the new inputs need several updates, this queues all but the last as
    /// outputs, and returns the last.
    pub(crate) fn take_update(
        &mut self,
        now: Time,
        job: JobId,
        node: &NodeId,
        holders: Holders,
    ) -> Option<LeaseUpdate> {
        let lease = self.jobs.get_mut(&job)?.leases.of(node);
        let Additions { described, reads } = lease.unsent.take()?;
        self.counter += 1;
        let mut version = LeaseVersion { term: self.term, counter: self.counter };
        let mut last = update(job, version, &lease.inputs);
        let mut bytes = 0;
        for mut input in described {
            if bytes >= UPDATE_BYTES_MAX {
                self.counter += 1;
                version.counter = self.counter;
                let full = std::mem::replace(&mut last, update(job, version, &lease.inputs));
                self.outputs.push_back(SchedulerOutput::Lease(node.clone(), full));
                bytes = 0;
            }
            // Replicas move, so they are looked up anew for each retry.
            if let InputRef::Stored(blob) = &input.content {
                Arc::make_mut(&mut input).holders = holders(blob.id);
            }
            bytes += input.bytes();
            last.described.push(input);
        }
        lease.version = Some(version);
        lease.resend_at = Some(now + RESEND_INTERVAL);
        self.visit_timer.wake_at(now + RESEND_INTERVAL);
        Some(LeaseUpdate { reads, ..last })
    }

    /// Handles what `node` reports about one of its leases.
    pub(crate) fn handle_lease_report(&mut self, node: &NodeId, report: LeaseReport) {
        // The node drops the lease of an ended job when its log shows that end.
        let Some(active) = self.jobs.get_mut(&report.job) else { return };
        let had_unfinished = active.has_unfinished(node);
        active.leases.handle_report(node, report);
        self.competition_stale |=
            active.sync_fairness() || had_unfinished != active.has_unfinished(node);
        self.needs_visit |= active.has_urls || active.leases.of(node).unsent.is_some();
    }
}

/// Returns how long `node` may keep its leased inputs while it cannot be given a task of the job
/// `active`.
fn patience(active: &ActiveJob, node: &WorkerRecord) -> Duration {
    // A node loses its leases when its task becomes late, but a shard read that it finished just
    // before can give it a new lease. That lease ends at once.
    if node.is_late() {
        return Duration::ZERO;
    }
    // A node that can run the job but gets no task is waiting for its rows to be written.
    if node.can_run(active) {
        return WRITING_TIME_MAX;
    }
    if node.is_starting(active) { RELOADING_TIME_MAX } else { Duration::ZERO }
}

/// Returns a lease update that has only the indexes `inputs`: it has neither the inputs' names and
/// locations, nor the shard ranges that the node has read.
fn update(job: JobId, version: LeaseVersion, inputs: &InputSet) -> LeaseUpdate {
    LeaseUpdate { job, version, inputs: inputs.clone(), described: Vec::new(), reads: Vec::new() }
}

/// Chooses up to `count` inputs from a window at the start of `free`, and prefers the files of
/// which `node` has a replica.
fn prefer_local(
    job: &Job,
    node: &NodeId,
    free: &InputSet,
    count: usize,
    holders: Holders,
) -> InputSet {
    let Some(list) = job.inputs.stored() else { return free.lowest(count) };
    let Some(first) = free.indexes().next() else { return InputSet::default() };
    // The window begins at the oldest free input, so an input without a local replica is overtaken
    // by at most one window.
    let window = LOCALITY_WINDOW_MIN.max(LOCALITY_WINDOW_FACTOR * count);
    let near = free.indexes().take_while(|input| ((input - first) as usize) < window);
    let local = near.filter(|input| holders(list.files[*input as usize].id).contains(node));
    let mut chosen = InputSet::from_iter(local.take(count));
    chosen.add(&free.lowest(count).without(&chosen).lowest(count - chosen.count()));
    chosen
}
