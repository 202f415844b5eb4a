//! A normal shutdown. One of two machines is the only voter, and the other one could do nothing without it. So it gives its vote
//! away first. It copies no files, because it comes back.
//!
//! Leaves to others: the change of the voters (`coordinator`).

use std::time::Duration;

use dlc_protocol::client::Reply;
use dlc_raft::Role;

use crate::Node;
use crate::io::RequestToken;

/// The node stops after this time in any case.
const PATIENCE: Duration = Duration::from_secs(3);

impl Node {
    pub(super) fn prepare_stop(&mut self, client: RequestToken) {
        let ctx = &mut self.ctx;
        if ctx.stopping.is_none() && ctx.consensus.voters() == [ctx.me.clone()] {
            ctx.stopping = Some((client, ctx.now + PATIENCE));
        } else {
            ctx.reply(client, Reply::Done);
        }
    }

    pub(super) fn advance_stop(&mut self) {
        let ctx = &mut self.ctx;
        // A leader without a vote goes on until that change is committed.
        let is_needed =
            ctx.consensus.role() == Role::Leader || ctx.consensus.voters().contains(&ctx.me);
        let is_free = !is_needed || ctx.view.members.len() < 2;
        if let Some((client, _)) = ctx.stopping.take_if(|it| is_free || it.1 <= ctx.now) {
            ctx.reply(client, Reply::Done);
        }
    }
}
