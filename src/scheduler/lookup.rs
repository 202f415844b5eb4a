//! Leaves out of a page the inputs that have a row from an earlier run. The job's writer knows them.

use std::time::Duration;

use dlc_protocol::listing::{CursorId, ListedPage};
use dlc_protocol::parts::{IdentityKind, LookupReply, LookupRequest, Verdict};
use dlc_protocol::types::{Digest, JobId, Time};
use rangemap::RangeSet;

use crate::sealing::Timer;

/// Retransmission interval of a request.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// The question about the page that is committed next.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    /// The cursor of the page.
    pub(crate) id: CursorId,
    request: LookupRequest,
    digest: Digest,
    send_at: Time,
    verdicts: Option<Vec<Verdict>>,
}

impl Lookup {
    pub(crate) fn new(job: JobId, page_number: u64, id: CursorId, page: &ListedPage) -> Lookup {
        let files = page.files.iter().filter_map(|file| file.identity);
        let identities = files.chain(page.shard_identities.iter().copied()).collect();
        let request = LookupRequest { job, page_number, identities };
        Lookup { id, digest: request.digest(), request, send_at: Time(0), verdicts: None }
    }

    /// Returns whether its answer holds for the page with this number.
    pub(crate) fn is_for(&self, page_number: u64) -> bool {
        self.request.page_number == page_number
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.verdicts.is_some()
    }

    /// Returns the request if it must be sent now.
    pub(crate) fn poll_request(&mut self, now: Time, timer: &mut Timer) -> Option<LookupRequest> {
        timer.has_passed(now, self.send_at).then_some(())?;
        self.send_at = now + RESEND_INTERVAL;
        timer.has_passed(now, self.send_at);
        Some(self.request.clone())
    }

    pub(crate) fn handle_reply(&mut self, reply: LookupReply) {
        if reply.request == self.digest && reply.verdicts.len() == self.request.identities.len() {
            self.verdicts = Some(reply.verdicts);
        }
    }

    /// Removes the inputs and the shards that have their rows from `page`, and counts them.
    pub(crate) fn apply(self, page: &mut ListedPage) {
        let verdicts = self.verdicts.unwrap_or_default();
        let claimed = verdicts.iter().filter_map(|verdict| verdict.claimed);
        let claimed = RangeSet::from_iter(claimed.map(|serial| serial..serial + 1));
        page.findings.claimed = claimed.into_iter().collect();
        page.findings.unchanged = verdicts.iter().map(|verdict| verdict.current_rows).sum();
        let mut verdicts = verdicts.into_iter();
        page.files.retain_mut(|file| {
            let Some(identity) = &mut file.identity else { return true };
            let verdict = verdicts.next().unwrap_or_default();
            identity.number = verdict.claimed.unwrap_or(identity.number);
            if identity.kind == IdentityKind::Shard {
                identity.kind = IdentityKind::Fault;
                return verdict.is_known;
            }
            verdict.current_rows == 0
        });
        page.findings
            .shards
            .retain(|_| verdicts.next().is_none_or(|verdict| verdict.current_rows == 0));
    }
}
