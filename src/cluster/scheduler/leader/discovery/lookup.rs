//! Removes from a page the inputs that already have a row from an earlier run.
//!
//! The leader sends the [identities](Identity) of the page's inputs to the job's writer, which
//! looks them up in the table and returns a [`Verdict`] for each. A verdict *claims* the earlier
//! rows of its input, to record that the dataset still has that input.

use std::slice::Iter;
use std::time::Duration;

use dlc_messages::scheduler::writer::{LookupReply, LookupRequest};
use dlc_types::parts::{
    CHANGED_INPUT, Identity, IdentityKind, InputState, NamedIdentity, SAME_IMAGE, Verdict,
};
use dlc_types::source::address::redact;
use dlc_types::source::listing::{ListedFile, ListedPage, scale};
use dlc_types::{Digest, JobId};
use rangemap::RangeSet;

use crate::Retransmitter;
use crate::leader::context::Context;
use crate::leader::outbox::SchedulerOutput;

/// Retransmission interval of a lookup.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// The question to the writer which inputs of the next page have rows from an earlier run.
#[derive(Clone, Debug)]
pub(super) struct Lookup {
    request: LookupRequest,
    digest: Digest,
    retransmitter: Retransmitter,
    verdicts: Option<Vec<Verdict>>,
}

impl Lookup {
    pub(super) fn new(request: LookupRequest) -> Lookup {
        let retransmitter = Retransmitter::default();
        Lookup { digest: request.digest(), request, retransmitter, verdicts: None }
    }

    pub(super) fn page_number(&self) -> u64 {
        self.request.page_number
    }

    /// Returns the verdicts. Until they have arrived, this asks the writer whenever that is due.
    pub(super) fn poll(&mut self, ctx: &mut Context) -> Option<Vec<Verdict>> {
        if self.verdicts.is_none()
            && ctx.outbox.must_send(ctx.now, &mut self.retransmitter, RESEND_INTERVAL)
        {
            let writer = ctx.job.writing.as_ref()?.writer.clone()?;
            ctx.outbox.push(SchedulerOutput::Lookup(writer, self.request.clone()));
        }
        self.verdicts.take()
    }

    pub(super) fn handle_reply(&mut self, reply: &LookupReply) {
        // Verdicts are matched to inputs by position, so a late reply about another page would
        // leave out the wrong inputs.
        if reply.request == self.digest && reply.verdicts.len() == self.request.inputs.len() {
            self.verdicts = Some(reply.verdicts.clone());
        }
    }
}

/// Returns what must be looked up for `page`: its inputs, and then its shards.
pub(super) fn identities(page: &ListedPage) -> Vec<NamedIdentity> {
    let files = page.files.iter().filter_map(ListedFile::named_identity);
    files.chain(page.shard_identities.iter().cloned()).collect()
}

/// Removes the unchanged inputs and shards from `page`, and records their earlier rows in the
/// page's findings.
///
/// `verdicts` has the result of the lookup in the table for each input of the page, and then one
/// for each shard. Each remaining input gets its identity in the table, where the dataset's root
/// has `root_index`.
pub fn apply_verdicts(job: JobId, root_index: u64, verdicts: &[Verdict], page: &mut ListedPage) {
    let mut claims = RangeSet::new();
    for Verdict { state, claimed, .. } in
        verdicts.iter().filter(|verdict| !verdict.claimed.is_empty())
    {
        claims.insert(claimed.clone());
        if *state == InputState::Unchanged {
            page.findings.unchanged += claimed.end - claimed.start;
        }
    }
    // The claims go into the log with the page, so that they outlive the writer.
    page.findings.claimed = claims.into_iter().collect();
    let mut verdicts = verdicts.iter();
    page.files.retain_mut(|file| {
        let Some(identity) = &mut file.identity else { return true };
        let Verdict { state, claimed, known_as } = verdicts.next().expect("the reply was checked");
        *identity = identity.below_root(root_index);
        // The table knows the input's shard under another name, which the new row must keep.
        if let Some(known) = known_as {
            *identity = known.identity;
            file.key.clone_from(&known.name);
        }
        // A new row replaces the earlier row that has the same serial. The serial of a shard's
        // member is derived from its identity, and needs no update.
        if !identity.kind.is_member() {
            *identity = identity.with_serial(claimed.start);
        }
        if let Some(reason) = reason_to_settle(identity, *state, page.outage.as_deref())
            && file.locator.is_ok()
        {
            file.locator = Err(reason.into());
        }
        if let Some(reason) = state.reason_to_repeat()
            && file.locator.is_ok()
        {
            log::debug!("job {job} computes {} again: {reason}", redact(&file.key));
        }
        *state != InputState::Unchanged
    });
    drop_unchanged_shards(job, root_index, verdicts, page);
}

/// Returns why an input gets no task, and keeps its earlier result. `outage` is the error of a
/// store that the page's entries refer to.
fn reason_to_settle<'a>(
    identity: &Identity,
    state: InputState,
    outage: Option<&'a str>,
) -> Option<&'a str> {
    let is_examined = identity.content != Identity::UNKNOWN;
    match state {
        InputState::SameImage => Some(SAME_IMAGE),
        InputState::Conflicting if is_examined => Some(CHANGED_INPUT),
        InputState::Conflicting => Some(outage.unwrap_or("its file is missing or unreadable")),
        // Each task would wait for the store's timeouts, which takes hours for a long list.
        InputState::Unknown if !is_examined && identity.kind == IdentityKind::Entry => outage,
        _ => None,
    }
}

/// Removes the unchanged shards from `page`, and marks how the other shards must be read.
/// `verdicts` has one verdict for each shard.
fn drop_unchanged_shards(
    job: JobId,
    root_index: u64,
    mut verdicts: Iter<Verdict>,
    page: &mut ListedPage,
) {
    let listed_bytes = page.findings.shard_bytes();
    let mut shards = page.shard_identities.iter();
    page.findings.shards.retain_mut(|cursor| {
        let Some((verdict, shard)) = verdicts.next().zip(shards.next()) else { return true };
        if let Some(reason) = verdict.state.reason_to_repeat() {
            log::debug!("job {job} computes {} again: {reason}", shard.name);
        }
        // The writer treats the shard like an unreadable shard, whose results stay as stale.
        if verdict.state == InputState::Conflicting {
            let identity = Identity::new(IdentityKind::Unread, shard.name.as_bytes());
            page.files.push(ListedFile {
                identity: Some(identity.below_root(root_index)),
                ..ListedFile::new(shard.name.clone(), Err(CHANGED_INPUT.into()))
            });
            return false;
        }
        // All members of a new or changed shard are computed, so they need no lookup of their own.
        cursor.needs_lookup = verdict.state == InputState::Incomplete || verdict.known_as.is_some();
        // An incomplete shard needs no check. If the table has another revision too, the run that
        // wrote the first rows of this revision has verified the shard.
        cursor.needs_verification = verdict.state == InputState::Changed;
        verdict.state != InputState::Unchanged
    });
    // The later shards are assumed to have changed as often as the shards of this page. Earlier
    // pages would mislead, because a resumed job finds its unchanged shards first.
    let changed_bytes = page.findings.shard_bytes();
    if let Some(unlisted) = &mut page.findings.unlisted_bytes {
        *unlisted = scale(*unlisted, changed_bytes, listed_bytes).unwrap_or(*unlisted);
    }
}
