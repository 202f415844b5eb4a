//! Serves the client requests that nodes forward to the coordinator.
//!
//! A change is proposed to the Raft log once, and acknowledged when it is durable; an upload is
//! proposed only after its files have enough replicas. A read is served after the leadership has
//! been confirmed (ReadIndex). Nodes retransmit requests that get no reply, so each may arrive
//! several times.

use std::collections::{BTreeMap, BTreeSet};

use dlc_messages::FRAME_MAX;
use dlc_messages::client::{PUT_FILES_MAX, ReadRequest, Refusal, Reply, Request, UploadRequest};
use dlc_messages::datasets::DatasetCommand;
use dlc_messages::log::Change;
use dlc_messages::model::publication::{PUBLICATION_FILES_MAX, PublicationCommand};
use dlc_messages::peer::{ForwardId, PeerMessage};
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_messages::sdfs::CatalogCommand;
use dlc_raft::ReadId;
use dlc_scheduler::state::{BATCH_MAX, WEIGHT_MAX};
use dlc_sdfs::Candidates;
use dlc_types::failpoints::Failpoint;
use dlc_types::job::{JobSpec, SourceSpec};
use dlc_types::source::address::normalize_root;
use dlc_types::source::selection::split_root;
use dlc_types::{BlobId, FileName, FileRole, Index, RequestId, UploadedFile, failpoints};

use super::{CommitOwner, Coordinator};
use crate::context::Context;
use crate::state::ApplyOutcome;

/// Maximum number of pending requests. Beyond that, the forwarding node is told to retry.
const PENDING_MAX: usize = 10_000;
/// Maximum size of an encoded change from a client. The rest of a frame is left for what the
/// coordinator adds: the replicas of uploads, and the headers of the entry and of its message.
const CHANGE_BYTES_MAX: usize = FRAME_MAX / 2;

/// The requests that wait for a reply.
#[derive(Default)]
pub(super) struct PendingRequests {
    /// The changes that are not applied yet, each with the forwarded requests that wait for it.
    changes: BTreeMap<RequestId, (Change, Vec<ForwardId>)>,
    /// Replies that are held back until the entry at this index is durable.
    replies: BTreeMap<ForwardId, (Index, Reply)>,
    /// The index up to which log entries are on enough disks to be acknowledged.
    durable: Index,
    /// The reads that arrived in this iteration of the event loop.
    new_reads: Vec<(ForwardId, ReadRequest)>,
    /// Reads that wait for the leadership to be confirmed.
    reads: BTreeMap<ReadId, Vec<(ForwardId, ReadRequest)>>,
}

impl PendingRequests {
    fn waiters(&self) -> impl Iterator<Item = &ForwardId> {
        let changes = self.changes.values().flat_map(|(_, waiters)| waiters);
        let reads = self.reads.values().flatten().chain(&self.new_reads);
        let reads = reads.map(|(waiter, _)| waiter);
        changes.chain(self.replies.keys()).chain(reads)
    }

    fn take_reads(&mut self, id: ReadId) -> Vec<(ForwardId, ReadRequest)> {
        let reads = if failpoints::is_active(Failpoint::ReadsLeaked) {
            self.reads.get(&id).cloned()
        } else {
            self.reads.remove(&id)
        };
        reads.unwrap_or_default()
    }

    fn is_full(&self) -> bool {
        let reads = self.new_reads.len() + self.reads.values().map(Vec::len).sum::<usize>();
        self.changes.len() + self.replies.len() + reads >= PENDING_MAX
    }

    pub(super) fn check_invariants(&self) {
        let changes = self.changes.values().flat_map(|(_, waiters)| waiters);
        let waiters: Vec<&ForwardId> = changes.chain(self.replies.keys()).collect();
        let distinct: BTreeSet<&ForwardId> = waiters.iter().copied().collect();
        assert_eq!(waiters.len(), distinct.len(), "a request is pending twice");
    }
}

impl Coordinator {
    /// Returns the number of requests that wait for a reply.
    pub(crate) fn pending_requests(&self) -> usize {
        self.pending.waiters().count()
    }

    /// Shuts down a deposed coordinator, and tells all waiting nodes to retry with its successor.
    pub(crate) fn step_down(self, ctx: &mut Context) {
        for to in self.pending.waiters() {
            send_retry(ctx, to.clone());
        }
    }

    /// Handles a forwarded client request. `to` identifies the forwarding node, which gets the
    /// reply.
    pub(crate) fn handle_request(&mut self, ctx: &mut Context, to: ForwardId, request: Request) {
        // Both conditions are temporary, so the client is not refused. Its node retries until the
        // request times out.
        if self.pending.is_full() || !self.is_active(ctx) {
            return send_retry(ctx, to);
        }
        match request {
            Request::Upload(request) => {
                // A disk that hangs must be noticed, so that the upload does not wait for it.
                self.check_disks(ctx);
                let reply = self.handle_upload_request(ctx, &to, request);
                send_reply(ctx, to, reply.unwrap_or_else(Reply::Refused));
            }
            // This node may be deposed without knowing it, and would then answer with stale state.
            Request::Read(request) => self.pending.new_reads.push((to, request)),
            Request::Change(id, mut change) => {
                if let Change::Job(JobCommand::Submit { spec, .. }) = &mut change {
                    spec.client_node = Some(to.server.node.clone());
                }
                if let Change::Job(JobCommand::Submit { spec, .. }) = &mut change
                    && spec.source == SourceSpec::Sdfs
                {
                    // The nodes' `--share` paths are not in the log, so the coordinator decides for
                    // all members whether the dataset is read in place. An uploaded list may name
                    // inputs in any share.
                    let is_shared = match spec.uploaded {
                        Some(_) => self.scheduler.has_share(ctx.now, |_| true),
                        None => self.is_shared(ctx, &spec.dataset),
                    };
                    match is_shared {
                        Some(true) => spec.source = SourceSpec::Share,
                        Some(false) => {}
                        // Some nodes have not yet reported their shares to this new coordinator. A
                        // guess could refuse a valid job.
                        None => return send_retry(ctx, to),
                    }
                }
                self.handle_change(ctx, to, id, change)
            }
            // Nodes serve these themselves.
            Request::Connection(_) | Request::Node(_) => {
                send_reply(ctx, to, Reply::Refused(Refusal::ProtocolViolation));
            }
        }
    }

    /// Handles the steps of an upload before its commit. They are not in the log, so a new
    /// coordinator refuses the commit with `UnknownUpload`, and the client starts over.
    fn handle_upload_request(
        &mut self,
        ctx: &mut Context,
        from: &ForwardId,
        request: UploadRequest,
    ) -> Result<Reply, Refusal> {
        match request {
            UploadRequest::PutBegin { .. } if ctx.state.is_rebuilding => Err(Refusal::Rebuilding),
            UploadRequest::PutBegin { names, failed } => {
                check_not_reserved(names.iter().filter(|name| !is_announced(ctx, name)))?;
                let members = Candidates::new(&ctx.view, &self.unreachable);
                self.uploads.begin(ctx.now, names, failed, from, &members).map(Reply::Placements)
            }
            UploadRequest::Renew(dataset) => {
                self.deadlines.renew(ctx.now, dataset);
                Ok(Reply::Done)
            }
            UploadRequest::PutAbort(blobs) => {
                self.uploads.abort(&blobs);
                Ok(Reply::Done)
            }
        }
    }

    /// Proposes a client's change to the Raft log, unless it is already pending or applied.
    fn handle_change(&mut self, ctx: &mut Context, to: ForwardId, id: RequestId, request: Change) {
        // The reply was lost, or an earlier coordinator has executed the request.
        if let Some((index, outcome)) = ctx.state.cached_outcome(&id).cloned() {
            let reply = self.outcome_reply(ctx, &request, outcome);
            return self.reply_when_durable(ctx, index, to, reply);
        }
        // A client that retries, perhaps through another node, waits for the first proposal.
        if let Some((_, waiters)) = self.pending.changes.get_mut(&id) {
            if !waiters.contains(&to) || failpoints::is_active(Failpoint::UnboundedWaiters) {
                waiters.push(to);
            } else if self.new_files.contains_key(&CommitOwner::Upload(id)) {
                // A retransmission, so the client has waited for a second. Replicating large files
                // can outlast its timeout, so tell it to ask again.
                waiters.retain(|waiter| *waiter != to);
                send_reply(ctx, to, Reply::Pending);
            }
            return;
        }
        if let Err(refusal) = self.validate_change(ctx, &request) {
            return send_reply(ctx, to, Reply::Refused(refusal));
        }
        // The finished tasks that wait for a log entry are proposed before these commands. An
        // aborted job takes no more rows, and to a new job those rows would look like a lead.
        if let Change::Job(
            JobCommand::Control { .. } | JobCommand::CancelAll | JobCommand::Submit { .. },
        ) = request
        {
            while let Some(tasks) = self.scheduler.take_proposal() {
                ctx.propose(None, JobCommand::TasksFinished(tasks));
            }
        }
        if request.uploads().is_empty() {
            propose_change(ctx, id, request.clone());
        } else {
            // The catalog must not list a file before it has its replicas (guarantee P3 in
            // `guarantees.md`). `propose_upload` continues once it has them.
            let files = self.planner.add_new_files(request.uploads());
            self.new_files.insert(CommitOwner::Upload(id), files);
        }
        self.pending.changes.insert(id, (request, vec![to]));
    }

    /// Proposes to the Raft log an upload whose files now have enough replicas.
    pub(super) fn propose_upload(
        &mut self,
        ctx: &mut Context,
        id: RequestId,
        files: Vec<UploadedFile>,
    ) {
        if self.pending.changes.contains_key(&id) {
            ctx.propose(Some(id), CatalogCommand::Put(files));
        }
    }

    /// Validates the arguments, and whatever depends on this coordinator's volatile state.
    ///
    /// Everything else is checked when the entry is applied, so that the refusal is cached under
    /// the request id: a retry of a refused request must not succeed.
    fn validate_change(&mut self, ctx: &Context, change: &Change) -> Result<(), Refusal> {
        use CatalogCommand::*;
        use JobCommand::*;
        check_encoding(change)?;
        match change {
            Change::Catalog(Put(files)) => {
                let names = files.iter().map(|file| &file.blob.name);
                // Checked again, because the publishing of a model, which permits its reserved
                // names, may have ended during the upload.
                check_not_reserved(names.filter(|name| !is_announced(ctx, name)))?;
                self.uploads.commit(ctx.now, files)
            }
            Change::Catalog(Delete(names)) => {
                // A job's pages and parts are deleted only together with its result file.
                check_not_reserved(
                    names.iter().filter(|name| matches!(name.role(), FileRole::JobPart(_))),
                )?;
                check_file_count(names.len(), PUT_FILES_MAX)
            }
            Change::Dataset(DatasetCommand::Append { files, .. }) => {
                check_file_count(files.len(), PUT_FILES_MAX)
            }
            Change::Publication(PublicationCommand::Begin { files, .. }) => {
                check_file_count(files.len(), PUBLICATION_FILES_MAX)
            }
            Change::Dataset(_) | Change::Publication(_) => Ok(()),
            Change::Catalog(Adopt(_) | EndRebuild) if !ctx.state.is_rebuilding => {
                Err(Refusal::NotRebuilding)
            }
            Change::Catalog(Adopt(files)) => check_file_count(files.len(), PUT_FILES_MAX),
            Change::Catalog(SetRetention(Some(0))) => Err(Refusal::ZeroRetention),
            Change::Job(Control { control: JobControl::Weight(weight), .. }) => {
                check_weight(*weight)
            }
            Change::Job(Submit { spec, .. }) => {
                check_job(spec)?;
                check_source_of_table(ctx, spec)?;
                // If a new coordinator cannot tell yet which nodes may write the table, the job
                // waits and says why.
                spec.parts().map_or(Ok(()), |parts| self.find_writers(ctx, &parts.root).map(drop))
            }
            // These commands record facts that only the coordinator has checked. From a client they
            // could forge rows, or list replicas that do not exist.
            Change::Migrated(_)
            | Change::Catalog(ChangeReplicas(_) | BeginRebuild)
            | Change::Job(
                TasksFinished(_)
                | JobCommand::DropRows { .. }
                | DropHeldRows { .. }
                | AddSplits(_)
                | CommitPart(_)
                | Fail { .. }
                | Writer { .. }
                | Completed { .. },
            ) => Err(Refusal::CoordinatorOnly),
            Change::Catalog(EndRebuild | SetRetention(_))
            | Change::Job(
                Publish { .. } | RemoveModel(_) | Control { .. } | CancelAll | FreeRows { .. },
            ) => Ok(()),
        }
    }

    /// Replies to the waiters of request `id`, which the entry at `index` has executed.
    pub(super) fn handle_outcome(
        &mut self,
        ctx: &mut Context,
        id: RequestId,
        index: Index,
        outcome: ApplyOutcome,
    ) {
        if let Some((request, waiters)) = self.pending.changes.remove(&id) {
            let blobs: Vec<BlobId> = request.uploads().iter().map(|file| file.blob.id).collect();
            // Until now the upload has kept its replicas from being collected as garbage.
            self.uploads.finish(&blobs);
            let reply = self.outcome_reply(ctx, &request, outcome);
            for to in waiters {
                self.reply_when_durable(ctx, index, to, reply.clone());
            }
        }
    }

    fn reply_when_durable(&mut self, ctx: &mut Context, index: Index, to: ForwardId, reply: Reply) {
        // A commit needs only a majority of the voters. A reply promises that the entry is on as
        // many disks as the file that it lists (guarantee P3).
        if index <= self.pending.durable {
            send_reply(ctx, to, reply);
        } else {
            self.pending.replies.insert(to, (index, reply));
        }
    }

    /// Sends the replies that waited for the entries up to `index` to become durable.
    pub(crate) fn handle_durable(&mut self, ctx: &mut Context, index: Index) {
        self.pending.durable = index;
        for (to, (_, reply)) in self.pending.replies.extract_if(.., |_, (at, _)| *at <= index) {
            send_reply(ctx, to, reply);
        }
    }

    /// Starts one leadership confirmation for all reads of this iteration.
    pub(super) fn begin_reads(&mut self, ctx: &mut Context) {
        let reads = std::mem::take(&mut self.pending.new_reads);
        if reads.is_empty() {
            return;
        }
        match ctx.raft.begin_read() {
            Some(id) => {
                self.pending.reads.insert(id, reads);
            }
            None => reads.into_iter().for_each(|(to, _)| send_retry(ctx, to)),
        }
    }

    /// Serves the reads of `id`, for which the leadership has been confirmed.
    pub(crate) fn handle_read_ready(&mut self, ctx: &mut Context, id: ReadId) {
        for (to, request) in self.pending.take_reads(id) {
            let reply = self.read(ctx, &request);
            send_reply(ctx, to, reply.unwrap_or_else(Reply::Refused));
        }
    }
}

fn send_reply(ctx: &mut Context, ForwardId { server, token }: ForwardId, reply: Reply) {
    let reply = Box::new(reply);
    ctx.send(server, PeerMessage::ForwardReply { token, reply });
}

/// Tells the node that forwarded a request to send it again.
fn send_retry(ctx: &mut Context, ForwardId { server, token }: ForwardId) {
    ctx.send(server, PeerMessage::Retry { token });
}

/// Proposes a client's change to the Raft log. A job gets its submission time from the
/// coordinator's clock.
fn propose_change(ctx: &mut Context, id: RequestId, mut change: Change) {
    // The time is part of the entry, because applying it must give every member the same state.
    if let Change::Job(JobCommand::Submit { at, .. }) = &mut change {
        *at = ctx.wall_now();
    }
    ctx.propose(Some(id), change);
}

/// Refuses a change whose log entry could not be replicated or decoded: once committed, it would
/// stop every node. Clients inside a node's process bypass the checks of the wire format.
fn check_encoding(change: &Change) -> Result<(), Refusal> {
    check_file_count(change.uploads().len(), PUT_FILES_MAX)?;
    let bytes = dlc_types::encode(change);
    if bytes.len() > CHANGE_BYTES_MAX {
        return Err(Refusal::ChangeTooLarge { bytes: bytes.len(), limit: CHANGE_BYTES_MAX });
    }
    let decoded = dlc_types::decode::<Change>(&bytes);
    decoded.map(drop).map_err(|error| Refusal::Undecodable(error.to_string()))
}

fn check_file_count(files: usize, limit: usize) -> Result<(), Refusal> {
    if files <= limit { Ok(()) } else { Err(Refusal::TooManyFiles { files, limit }) }
}

/// Returns whether a client may put the reserved `name`, because it belongs to a model that is
/// being published or to a temporary dataset.
fn is_announced(ctx: &Context, name: &FileName) -> bool {
    ctx.state.publications.has_announced(name) || ctx.state.datasets.has_temporary(name)
}

fn check_not_reserved<'a>(names: impl IntoIterator<Item = &'a FileName>) -> Result<(), Refusal> {
    match names.into_iter().find(|name| name.role() != FileRole::User) {
        Some(name) => Err(Refusal::Reserved(name.clone())),
        None => Ok(()),
    }
}

/// Refuses a table of SDFS files. This is not left to the log, whose migrated entries must
/// keep their effect.
fn check_source_of_table(ctx: &Context, spec: &JobSpec) -> Result<(), Refusal> {
    let is_read_in_place = spec.source == SourceSpec::Share && split_root(&spec.dataset).is_some();
    if spec.parts().is_none() || is_read_in_place {
        return Ok(());
    }
    // A dataset that is not in SDFS either has a better refusal.
    if spec.temporary_dataset().is_none() {
        ctx.state.resolve_inputs(&spec.dataset)?;
    }
    Err(Refusal::TableOfUpload(spec.dataset.clone()))
}

fn check_job(spec: &JobSpec) -> Result<(), Refusal> {
    // Destinations are compared as text, so another spelling would let two jobs into one directory.
    // A job with a destination also must not limit its number of inputs.
    if let Some(parts) = spec.parts()
        && (normalize_root(&parts.root).as_ref() != Some(&parts.root) || spec.limit.is_some())
    {
        return Err(Refusal::ProtocolViolation);
    }
    if spec.temporary_dataset().is_some_and(|name| name.role() != FileRole::Temporary) {
        return Err(Refusal::ProtocolViolation);
    }
    if let Some(batch_size) = spec.batch_size {
        check_batch_size(batch_size)?;
    }
    check_weight(spec.weight)
}

fn check_batch_size(value: u32) -> Result<(), Refusal> {
    let max = BATCH_MAX;
    if (1..=max).contains(&value) { Ok(()) } else { Err(Refusal::InvalidBatchSize { value, max }) }
}

fn check_weight(value: u32) -> Result<(), Refusal> {
    let max = WEIGHT_MAX;
    if (1..=max).contains(&value) { Ok(()) } else { Err(Refusal::InvalidWeight { value, max }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_read_of_a_group_counts_towards_the_limit() {
        let read = (ForwardId { server: test_fixtures::server(0), token: 0 }, ReadRequest::Jobs);
        let is_full = |count| {
            let reads = [(ReadId(0), vec![read.clone(); count])].into();
            PendingRequests { reads, ..PendingRequests::default() }.is_full()
        };
        assert!(!is_full(PENDING_MAX - 1));
        assert!(is_full(PENDING_MAX));
    }
}
