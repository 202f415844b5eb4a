//! Ends the publications of models that their clients have abandoned, so that their files are
//! deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::publication::PublicationCommand;
use dlc_protocol::types::{RequestId, Time};

use crate::context::Context;

/// A publication is abandoned once one coordinator has known it for this long, which is enough to
/// upload 2 GiB at 5 Mbit/s.
pub(crate) const PUBLICATION_TTL: Duration = Duration::from_secs(3_600);

/// When each publication in progress expires.
#[derive(Default)]
pub(super) struct PublicationDeadlines(BTreeMap<RequestId, Time>);

impl PublicationDeadlines {
    /// Sets the deadlines of new publications, and proposes the end of the expired ones.
    pub(super) fn advance(&mut self, ctx: &mut Context) {
        let renewed = ctx.now + PUBLICATION_TTL;
        let deadline = |id| (id, self.0.get(&id).copied().unwrap_or(renewed));
        self.0 = ctx.state.publications.ids().map(deadline).collect();
        for (id, deadline) in &mut self.0 {
            if *deadline <= ctx.now {
                *deadline = renewed;
                ctx.propose(None, PublicationCommand::End(*id));
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.0.values().copied().min()
    }
}
