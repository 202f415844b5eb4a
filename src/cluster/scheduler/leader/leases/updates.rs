//! Tells one node about the changes of its lease.
//!
//! An update lists the whole lease, and *describes* each new input by name and location. It is
//! repeated without the descriptions until the node confirms it. If those were lost, the node's
//! report lacks the inputs, and they are leased again.

use std::sync::Arc;
use std::time::Duration;

use dlc_messages::FRAME_MAX;
use dlc_messages::scheduler::leases::{Input, InputRef, LeaseUpdate, LeaseVersion, LeasedRead};
use dlc_types::{InputSet, NodeId};

use crate::Retransmitter;
use crate::leader::context::Context;
use crate::leader::outbox::SchedulerOutput;
use crate::worker::STATUS_INTERVAL;

/// Retransmission interval of an update. The node's periodic report can confirm the update first.
const RESEND_INTERVAL: Duration = STATUS_INTERVAL.saturating_add(Duration::from_millis(250));
/// One update has about this many bytes of descriptions, so that it fits into a frame.
const UPDATE_BYTES_MAX: usize = FRAME_MAX / 4;

/// What a node must learn about the new inputs of its lease.
#[derive(Clone, Debug, Default)]
struct Additions {
    /// The new inputs, except those that the node has found in a shard.
    described: Vec<Arc<Input>>,
    /// The ranges of shards that the node has read itself, and whose inputs it now owns.
    reads: Vec<LeasedRead>,
}

/// How much one node knows of its lease.
#[derive(Clone, Debug, Default)]
pub(super) struct Updates {
    /// `None` if the lease has not changed since the last update.
    unsent: Option<Additions>,
    /// The version of the last update that this leader has sent.
    version: Option<LeaseVersion>,
    /// `None` once the node has confirmed that update.
    unconfirmed: Option<Retransmitter>,
}

impl Updates {
    pub(super) fn mark_changed(&mut self) {
        self.unsent.get_or_insert_default();
    }

    pub(super) fn add_described(&mut self, described: Vec<Arc<Input>>) {
        self.unsent.get_or_insert_default().described.extend(described);
    }

    pub(super) fn add_read(&mut self, read: LeasedRead) {
        self.unsent.get_or_insert_default().reads.push(read);
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.unsent.is_some()
    }

    /// Returns whether this leader has sent no update yet.
    pub(super) fn is_first(&self) -> bool {
        self.version.is_none()
    }

    pub(super) fn is_unconfirmed(&self) -> bool {
        self.unconfirmed.is_some()
    }

    /// Records that the node has `version`. Returns whether it thus knows of all changes.
    pub(super) fn confirm(&mut self, version: LeaseVersion) -> bool {
        if self.version != Some(version) || self.has_unsent() {
            return false;
        }
        self.unconfirmed = None;
        true
    }

    /// Repeats the last update if that is due, unless a newer update is about to replace it.
    pub(super) fn retransmit(&mut self, ctx: &mut Context, node: &NodeId, inputs: &InputSet) {
        if self.unsent.is_none()
            && let Some((version, retransmitter)) = self.version.zip(self.unconfirmed.as_mut())
            && ctx.outbox.must_send(ctx.now, retransmitter, RESEND_INTERVAL)
        {
            ctx.outbox
                .push(SchedulerOutput::Lease(node.clone(), bare_update(ctx, version, inputs)));
        }
    }

    /// Sends an update if the lease, which has these `inputs`, has changed.
    pub(super) fn send(&mut self, ctx: &mut Context, node: &NodeId, inputs: &InputSet) {
        if let Some(update) = self.take(ctx, node, inputs) {
            ctx.outbox.push(SchedulerOutput::Lease(node.clone(), update));
        }
    }

    /// Returns the update that the caller must send, if the lease has changed. If the descriptions
    /// need several updates, this sends all but the last.
    pub(super) fn take(
        &mut self,
        ctx: &mut Context,
        node: &NodeId,
        inputs: &InputSet,
    ) -> Option<LeaseUpdate> {
        let Additions { described, reads } = self.unsent.take()?;
        let next_update = |ctx: &mut Context| {
            let version = ctx.outbox.next_lease_version();
            bare_update(ctx, version, inputs)
        };
        let mut update = next_update(ctx);
        let mut bytes = 0;
        for mut input in described {
            if bytes >= UPDATE_BYTES_MAX {
                let full = std::mem::replace(&mut update, next_update(ctx));
                ctx.outbox.push(SchedulerOutput::Lease(node.clone(), full));
                bytes = 0;
            }
            // Replicas move, so they are looked up anew for each retry.
            if let InputRef::Stored(blob) = &input.content {
                Arc::make_mut(&mut input).holders = (ctx.holders)(blob.id);
            }
            bytes += input.bytes();
            update.described.push(input);
        }
        self.version = Some(update.version);
        self.unconfirmed = Some(Retransmitter::at(ctx.now + RESEND_INTERVAL));
        ctx.outbox.wake_at(ctx.now + RESEND_INTERVAL);
        Some(LeaseUpdate { reads, ..update })
    }
}

/// Returns an update that has only the indexes `inputs`.
fn bare_update(ctx: &Context, version: LeaseVersion, inputs: &InputSet) -> LeaseUpdate {
    let job = ctx.job.id;
    LeaseUpdate { job, version, inputs: inputs.clone(), described: Vec::new(), reads: Vec::new() }
}
