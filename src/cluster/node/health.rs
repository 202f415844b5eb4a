//! This node's self-reported health, and the members that it cannot reach.
//!
//! The node announces when its disk is full, hanging or failing, when its link is slow, and when it
//! is leaving. Membership gossips that to all members, so that nothing waits for a degraded node
//! (guarantees P13 and P17 in `guarantees.md`). Raft detects a hanging disk from its log writes.
//! The driver detects full disks, slow links and unreachable members.

use std::time::Duration;

use dlc_messages::client::{LOST_REPLICAS_MAX, LostReplicas, StoredVersion};
use dlc_types::{BlobId, DiskState, Health, ServerId, Time};

use crate::Node;
use crate::held_rows::Drain;
use crate::io::Output;

/// A disk counts as failing while it has lost this many replicas within [`LOSS_WINDOW`].
const LOSSES_MAX: usize = 5;
/// The period in which lost replicas count toward [`LOSSES_MAX`]. The scrubber reads every replica
/// twice in this time.
const LOSS_WINDOW: Duration = Duration::from_secs(48 * 3600);

/// A local replica that was found corrupt or missing.
pub(super) struct Loss {
    blob: BlobId,
    at: Time,
}

impl Node {
    fn health(&self) -> Health {
        // `losses` has the newest first, so this is the oldest of the last `LOSSES_MAX` losses.
        let first_loss = self.losses.get(LOSSES_MAX - 1);
        // Hanging takes precedence, because it is what stops the others from waiting for this disk.
        let disk = if self.ctx.raft.is_disk_stalled(self.ctx.now) {
            DiskState::Hanging
        } else if self.disk == DiskState::Ok
            && first_loss.is_some_and(|loss| self.ctx.now < loss.at + LOSS_WINDOW)
        {
            DiskState::Failing
        } else {
            self.disk
        };
        // The coordinator treats the result rows in a leaving node's memory as lost. So the node
        // announces that it is leaving only after it has finished storing them.
        let is_leaving = self.leaving.is_some() && self.drain == Drain::Ended;
        Health { is_leaving, disk, is_slow: self.is_slow }
    }

    /// Records that a local replica was found corrupt or missing.
    pub(super) fn record_loss(&mut self, blob: BlobId) {
        self.lost_replicas += 1;
        self.losses.push_front(Loss { blob, at: self.ctx.now });
        self.losses.truncate(LOST_REPLICAS_MAX);
    }

    /// Lists the local replicas that were recently found corrupt or missing, without the first
    /// `skip` losses since the node started.
    pub(super) fn list_losses(&self, skip: u64) -> LostReplicas {
        let recent = self.losses.iter().take(self.lost_replicas.saturating_sub(skip) as usize);
        let versions = recent
            .filter_map(|loss| self.ctx.state.catalog.record(&loss.blob))
            .map(|record| StoredVersion { version: record.version, blob: record.blob.clone() });
        LostReplicas { total: self.lost_replicas, versions: versions.collect() }
    }

    /// Announces this node's health if it has changed. A membership list that was already in flight
    /// may still show the previous value and trigger another announcement, which is harmless.
    pub(super) fn announce_health(&mut self) {
        let health = self.health();
        if let Some(me) = &mut self.joining.member
            && me.health != health
        {
            me.health = health;
            self.ctx.outputs.push_back(Output::Health(health));
        }
    }

    /// Records that this node has connected to a member, or has failed to for some time.
    pub(super) fn handle_reachability(&mut self, to: ServerId, is_reachable: bool) {
        let unreachable = &mut self.ctx.unreachable;
        if is_reachable {
            if unreachable.remove(&to) {
                log::info!("{} is reachable again", to.node);
            }
        } else if self.ctx.view.live_member(&to).is_some() && unreachable.insert(to.clone()) {
            log::warn!("cannot connect to {}: run `list_mem` for advice", to.node);
        }
    }
}
