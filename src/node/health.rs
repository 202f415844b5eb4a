//! What this node tells the others about itself, and which members it cannot reach.
//!
//! Decides: when the members hear that this node's disk is full, hangs or fails, that its link is slow, or that it is about to
//! leave. Their views show it, so that nothing waits for such a node (P13, P17). Leaves to others: spreading it (`membership`), when a
//! disk hangs (`consensus`, which writes to it), when it is full, when a link is slow, and when a member cannot be reached (the driver).

use std::time::Duration;

use dlc_protocol::types::{Condition, DiskState, Server};

use crate::Node;
use crate::io::Output;

/// A disk fails while it has lost so many copies within this time, in which the scrub reads each copy twice.
const LOSSES_MAX: usize = 5;
const LOSSES_TIME: Duration = Duration::from_secs(48 * 3600);

impl Node {
    fn condition(&self) -> Condition {
        let first_loss = self.losses.get(LOSSES_MAX - 1);
        let disk = if self.ctx.consensus.is_disk_failing(self.ctx.now) {
            DiskState::Hanging
        } else if self.disk == DiskState::Ok
            && first_loss.is_some_and(|at| self.ctx.now < *at + LOSSES_TIME)
        {
            DiskState::Failing
        } else {
            self.disk
        };
        Condition { is_leaving: self.leaving.is_some(), disk, is_slow: self.is_slow }
    }

    /// A copy on this disk was found to be corrupt or gone.
    pub(super) fn count_loss(&mut self) {
        self.lost_copies += 1;
        self.losses.push_front(self.ctx.now);
        self.losses.truncate(LOSSES_MAX);
    }

    /// Tells the members when the condition of this node changes. A view that was on its way may still show the former
    /// one. Then this node tells them again, which has no effect.
    pub(super) fn announce_condition(&mut self) {
        let condition = self.condition();
        if let Some(me) = &mut self.joining.member
            && me.condition != condition
        {
            me.condition = condition;
            self.ctx.outputs.push_back(Output::Condition(condition));
        }
    }

    /// This node has connected to a member, or has failed to for some time.
    pub(super) fn handle_connection(&mut self, to: Server, is_reachable: bool) {
        let unreachable = &mut self.ctx.unreachable;
        if is_reachable {
            if unreachable.remove(&to) {
                log::info!("{} can be reached again", to.node);
            }
        } else if self.ctx.view.server(&to).is_some() && unreachable.insert(to.clone()) {
            log::warn!("cannot connect to {}: `list_mem` says what to do", to.node);
        }
    }
}
