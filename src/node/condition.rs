//! What this node tells the others about itself, and which members it cannot reach.
//!
//! Decides: when the members hear that this node's disk is full or hangs, or that the node is about to leave. Their
//! views show it, so that nothing waits for such a disk (P13). Leaves to others: spreading it (`membership`), when a
//! disk hangs (`consensus`, which writes to it), when it is full, and when a member cannot be reached (the driver).

use super::Node;
use super::io::Output;
use crate::types::{Condition, DiskState, Server};

impl Node {
    fn condition(&self) -> Condition {
        let disk = if self.ctx.consensus.is_disk_failing(self.ctx.now) {
            DiskState::Hanging
        } else if self.disk_full {
            DiskState::Full
        } else {
            DiskState::Ok
        };
        Condition { is_leaving: self.leaving.is_some(), disk }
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
