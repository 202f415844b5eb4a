//! Decommissioning (`leave`): the node hands off its replicas and its vote, and then leaves.
//!
//! The coordinator re-replicates the files and changes the voters. This module waits until that is
//! done or has stalled, and then tells membership to leave.

use std::time::Duration;

use dlc_protocol::client::Reply;
use dlc_protocol::types::{DiskState, Time};

use crate::Node;
use crate::io::{Output, RequestToken};

/// The node leaves anyway after this long without progress. The coordinator reassigns a stalled
/// pull to another member sooner than that.
const PATIENCE: Duration = Duration::from_secs(10);
/// The interval between checks of the remaining replicas.
const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// After this time a waiting client gets a progress reply, and sends its request again.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// The local replicas that the cluster still depends on.
#[derive(Clone, Copy, Default)]
struct NeededCopies {
    /// The number of versions that would have too few replicas on the members that stay.
    short: usize,
    /// The number of versions that no other live member has on a responsive disk.
    only_here: usize,
    /// The size of the `under_replicated` versions, in bytes.
    bytes: u64,
}

/// The state of a leave in progress.
pub(super) struct Leaving {
    /// The waiting clients, and when each one is due a progress reply.
    clients: Vec<(RequestToken, Time)>,
    copies: NeededCopies,
    /// See [`Reply::Leaving`].
    moved: u64,
    check_at: Time,
    /// The node leaves at this time even if some files are still under-replicated.
    give_up: Time,
    /// Membership has been told to leave.
    is_told: bool,
}

impl Leaving {
    /// Records that some member has pulled `bytes` more bytes, which extends the deadline.
    pub(super) fn handle_copying(&mut self, now: Time, bytes: u64) {
        if self.copies.short > 0 {
            (self.moved, self.give_up) = (self.moved.saturating_add(bytes), now + PATIENCE);
        }
    }

    /// Returns when the next step is due.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let answer = self.clients.iter().map(|(_, at)| *at).min();
        let steps = [Some(self.check_at), Some(self.give_up), answer];
        steps.into_iter().flatten().min().filter(|_| !self.is_told)
    }
}

impl Node {
    /// Handles a client's request to leave.
    pub(super) fn leave(&mut self, client: RequestToken) {
        if self.joining.member.is_none() {
            // The node is not a member, so there is nobody to notify.
            let left = Reply::Left { short: 0, only_here: 0 };
            self.ctx.reply(client, left);
            return self.ctx.outputs.push_back(Output::Exit);
        }
        let now = self.ctx.now;
        let leaving = self.leaving.get_or_insert(Leaving {
            clients: Vec::new(),
            copies: NeededCopies { short: usize::MAX, ..NeededCopies::default() },
            moved: 0,
            check_at: now,
            give_up: now + PATIENCE,
            is_told: false,
        });
        leaving.clients.push((client, now + ANSWER_TIME));
    }

    /// Leaves once nothing depends on this node any more, or the handoff has stalled.
    pub(super) fn advance_leave(&mut self) {
        let now = self.ctx.now;
        let Some(mut leaving) = self.leaving.take_if(|leaving| !leaving.is_told) else {
            return;
        };
        if leaving.check_at <= now {
            leaving.check_at = now + CHECK_PERIOD;
            let copies = self.needed_copies();
            if copies.short < leaving.copies.short {
                leaving.give_up = now + PATIENCE;
            }
            leaving.copies = copies;
        }
        let is_due = |(_, at): &mut (RequestToken, Time)| *at <= now;
        for (client, _) in leaving.clients.extract_if(.., is_due) {
            self.ctx
                .reply(client, Reply::Leaving { left: leaving.copies.bytes, moved: leaving.moved });
        }
        // The coordinator transfers this node's vote to another member.
        let is_voter = self.ctx.consensus.voters().contains(&self.ctx.me);
        let is_needed = is_voter && self.ctx.view.members.len() > 1;
        let is_free = leaving.copies.short == 0 && !is_needed;
        if is_free || leaving.give_up <= now {
            leaving.is_told = true;
            self.ctx.outputs.push_back(Output::Leave);
        }
        self.leaving = Some(leaving);
    }

    /// Completes the leave, which the members now know about.
    pub(super) fn handle_left(&mut self) {
        if let Some(leaving) = self.leaving.take() {
            let left = Reply::Left {
                short: leaving.copies.short as u64,
                only_here: leaving.copies.only_here as u64,
            };
            for (client, _) in leaving.clients {
                self.ctx.reply(client, left.clone());
            }
        }
        self.joining.member = None;
        self.ctx.outputs.push_back(Output::Exit);
    }

    fn needed_copies(&self) -> NeededCopies {
        let (me, view) = (&self.ctx.me, &self.ctx.view);
        let staying =
            view.members.values().filter(|it| it.node != me.node && it.keeps_copies()).count();
        let mut needed = NeededCopies::default();
        for record in self.ctx.state.catalog.held_by(me) {
            let others =
                || record.replicas.iter().filter(|it| *it != me).filter_map(|it| view.server(it));
            let is_only_here = others().all(|it| it.condition.disk == DiskState::Hanging);
            needed.only_here += usize::from(is_only_here);
            if others().filter(|it| it.keeps_copies()).count()
                < record.blob.name.replicas().min(staying)
            {
                needed.short += 1;
                needed.bytes += record.blob.bytes;
            }
        }
        needed
    }
}
