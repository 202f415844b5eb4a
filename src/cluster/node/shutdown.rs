//! Graceful shutdown.
//!
//! The node first [drains](crate::held_rows): it takes no further task, and waits until the rows
//! that it has computed are stored.
//!
//! A cluster of two nodes has a single voter, without which the other node could do nothing. A sole
//! voter therefore hands over its vote before it stops; the coordinator makes that change. Replicas
//! are not handed off, because the node is expected to return.

use dlc_messages::client::Reply;
use dlc_messages::timeouts::HANDOVER_TIMEOUT;

use crate::Node;
use crate::context::WaitingClient;
use crate::held_rows::Drain;
use crate::io::RequestToken;

impl Node {
    pub(super) fn prepare_stop(&mut self, client: RequestToken) {
        self.begin_drain();
        self.stop_waiters.push(client);
    }

    /// Once the node's rows are stored, begins to hand over its vote if it is the sole voter. Any
    /// other node tells the waiting clients that it can stop.
    pub(super) fn begin_handover(&mut self) {
        if self.drain != Drain::Ended {
            return;
        }
        let ctx = &mut self.ctx;
        for token in self.stop_waiters.drain(..) {
            if ctx.stopping.is_none() && ctx.raft.voters() == [ctx.me.clone()] {
                ctx.stopping = Some(WaitingClient { token, deadline: ctx.now + HANDOVER_TIMEOUT });
            } else {
                ctx.reply(token, Reply::Done);
            }
        }
    }

    /// Tells the waiting client that the node can stop, once the Raft quorum no longer needs this
    /// node, no other node could replace it as a voter, or the wait has timed out.
    pub(super) fn advance_stop(&mut self) {
        let ctx = &mut self.ctx;
        let can_stop = !ctx.raft.may_be_needed_for_quorum() || ctx.view.storage_nodes().count() < 2;
        if let Some(client) =
            ctx.stopping.take_if(|stopping| can_stop || stopping.deadline <= ctx.now)
        {
            ctx.reply(client.token, Reply::Done);
        }
    }
}
