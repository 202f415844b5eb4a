//! `leave`: this node leaves after others have its copies and its leadership.
//!
//! Decides: what must be elsewhere before this node leaves, and how long it waits for that.
//! Leaves to others: telling the members (`membership`), and the copies and the new leader (`coordinator`).

use std::time::Duration;

use dlc_protocol::client::Reply;
use dlc_protocol::types::{DiskState, Time};

use crate::Node;
use crate::io::{Output, RequestToken};

/// The node leaves anyway if no byte has moved for this long. The coordinator gives an order to another member before that.
const PATIENCE: Duration = Duration::from_secs(10);
/// Time between two checks of the copies that are left.
const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// After this time a client hears how much is left, and asks again.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// The copies here that others do not have.
#[derive(Clone, Copy, Default)]
struct NeededCopies {
    /// Versions that would have too few copies without this node's, among the members that stay.
    short: usize,
    /// Versions of which no other live member has a copy on a disk that answers.
    only_here: usize,
    /// The bytes of `short`.
    bytes: u64,
}

/// A leave that is under way.
pub(super) struct Leaving {
    /// The clients that wait, and when each one gets an answer.
    clients: Vec<(RequestToken, Time)>,
    copies: NeededCopies,
    /// See [`Reply::Leaving`].
    moved: u64,
    check_at: Time,
    /// The node leaves at this time, even if some files still lack copies.
    give_up: Time,
    /// Membership has been told to leave.
    is_told: bool,
}

impl Leaving {
    /// So many bytes of copies have arrived at some member.
    pub(super) fn handle_copying(&mut self, now: Time, bytes: u64) {
        if self.copies.short > 0 {
            (self.moved, self.give_up) = (self.moved.saturating_add(bytes), now + PATIENCE);
        }
    }

    /// When the next step is due.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let answer = self.clients.iter().map(|(_, at)| *at).min();
        let steps = [Some(self.check_at), Some(self.give_up), answer];
        steps.into_iter().flatten().min().filter(|_| !self.is_told)
    }
}

impl Node {
    /// A client of this node asks it to leave.
    pub(super) fn leave(&mut self, client: RequestToken) {
        if self.joining.member.is_none() {
            // There is nobody to tell.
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

    /// Leaves once nothing depends on this node any more, or nothing has moved for long.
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
        // The coordinator gives its vote to another member.
        let is_voter = self.ctx.consensus.voters().contains(&self.ctx.me);
        let is_needed = is_voter && self.ctx.view.members.len() > 1;
        let is_free = leaving.copies.short == 0 && !is_needed;
        if is_free || leaving.give_up <= now {
            leaving.is_told = true;
            self.ctx.outputs.push_back(Output::Leave);
        }
        self.leaving = Some(leaving);
    }

    /// The members know that this node leaves.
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
