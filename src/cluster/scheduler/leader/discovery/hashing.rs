//! Gets the digests of the [touched](InputState::Touched) files of a page, so that a second
//! [lookup](super::lookup) can tell which of them have another image.
//!
//! The node that has listed the page reads the files. They get no tasks, which would have to load
//! the model, and would make it look fast.

use std::time::Duration;

use dlc_messages::scheduler::listing::ListRequest;
use dlc_types::NodeId;
use dlc_types::parts::{InputState, Verdict};
use dlc_types::source::listing::{Access, ListedPage};

use crate::Retransmitter;
use crate::leader::context::Context;
use crate::leader::outbox::SchedulerOutput;

/// Retransmission interval of a request for digests. A node ignores requests while it works on one.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);

/// How far the hashing of one page has come.
#[derive(Clone, Debug, Default)]
pub(super) enum Hashing {
    #[default]
    NotBegun,
    Requested {
        request: Box<ListRequest>,
        /// The position in the page of each file of the request.
        positions: Vec<usize>,
        retransmitter: Retransmitter,
    },
    Done,
}

impl Hashing {
    /// Requests the digests of the files of `page` whose `verdicts` need them, unless that was done
    /// before. `request` is the request that has listed the page.
    pub(super) fn begin(
        &mut self,
        mut request: ListRequest,
        page: &ListedPage,
        verdicts: &[Verdict],
    ) {
        if !matches!(self, Hashing::NotBegun) {
            return;
        }
        let mut positions = Vec::new();
        let mut verdicts = verdicts.iter();
        for (position, file) in page.files.iter().enumerate() {
            let Some(identity) = file.identity else { continue };
            let verdict = verdicts.next().expect("the reply was checked");
            if let (InputState::Touched, Ok(locator)) = (verdict.state, &file.locator) {
                positions.push(position);
                request.to_hash.push((locator.clone(), identity.version_of_entry()));
            }
        }
        if !positions.is_empty() {
            let retransmitter = Retransmitter::default();
            *self = Hashing::Requested { request: request.into(), positions, retransmitter };
        }
    }

    pub(super) fn is_awaited(&self) -> bool {
        matches!(self, Hashing::Requested { .. })
    }

    /// Returns whether the digests are awaited from a `node` that can no longer send them.
    pub(super) fn has_failed(&self, ctx: &Context, node: &NodeId) -> bool {
        let can_read = ctx.nodes.get(node).is_some_and(|record| {
            let access = record.access(ctx.job.id);
            matches!(access, Some(Access::Ready | Access::Listable(_) | Access::Unconfirmed(_)))
        });
        self.is_awaited() && !can_read
    }

    /// Sends the request to `node`, if that is due.
    pub(super) fn poll(&mut self, ctx: &mut Context, node: &NodeId) {
        if let Hashing::Requested { request, retransmitter, .. } = self
            && ctx.outbox.must_send(ctx.now, retransmitter, RESEND_INTERVAL)
        {
            ctx.outbox.push(SchedulerOutput::List(node.clone(), ListRequest::clone(request)));
        }
    }

    /// Adds the digests in `reply` to `page`, if they are the awaited digests.
    pub(super) fn handle_reply(
        &mut self,
        asked: &ListRequest,
        reply: ListedPage,
        page: &mut ListedPage,
    ) {
        let Hashing::Requested { request, positions, .. } = self else { return };
        if asked.to_hash != request.to_hash || reply.digests.len() != positions.len() {
            return;
        }
        for (position, digest) in positions.iter().zip(reply.digests) {
            let identity = page.files[*position].identity.as_mut();
            identity.expect("the file was looked up").digest = digest;
        }
        *self = Hashing::Done;
    }
}
