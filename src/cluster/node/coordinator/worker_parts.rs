//! Carries out the scheduler's requests for [parts that workers
//! write](dlc_messages::scheduler::held).
//!
//! The coordinator retransmits the order until the worker reports the part. A part in SDFS then
//! gets its missing replicas. One log entry commits the part. If a takeover interrupts this, the
//! worker still holds the rows, and the next coordinator orders another part.

use std::time::Duration;

use dlc_messages::client::Refusal;
use dlc_messages::results::{LoggedPart, RowSpan};
use dlc_messages::scheduler::held::{PartFailure, PartOrder, PartReport, PartTarget};
use dlc_messages::scheduler::{JobCommand, SchedulerMessage};
use dlc_messages::timeouts::DETECTION_MAX;
use dlc_scheduler::Retransmitter;
use dlc_scheduler::leader::PartRequest;
use dlc_types::{BlobId, Index, JobId, NodeId, Time, UploadedFile, is_shorter};

use super::{CommitOwner, Coordinator, send_to_worker};
use crate::context::Context;

/// Retransmission interval of a [`PartOrder`]. The worker answers each copy, even while it writes.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive unanswered transmissions of an order to write rows, after which the
/// worker's rows count as lost. The failure detector may never remove a worker that only the
/// coordinator cannot reach.
const UNANSWERED_MAX: u32 = 15;
// The failure detector decides about a dead worker first.
const _: () = assert!(is_shorter(DETECTION_MAX, RESEND_INTERVAL.saturating_mul(UNANSWERED_MAX)));

/// A part that the coordinator has ordered a worker to write. The coordinator tracks the part until
/// the log entry that commits it is applied.
pub(super) struct WorkerPart {
    job: JobId,
    node: NodeId,
    stage: Stage,
}

enum Stage {
    /// The worker has not reported the part as written yet.
    Ordered { order: Box<PartOrder>, retransmitter: Retransmitter, unanswered: u32 },
    /// The part is uploaded to SDFS, and waits for its remaining replicas.
    Replicating(Box<LoggedPart>),
    /// The part is proposed as the log entry with this index.
    Proposed(Index),
}

impl WorkerPart {
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let Stage::Ordered { retransmitter, .. } = self.stage else { return None };
        retransmitter.deadline()
    }
}

impl Coordinator {
    pub(super) fn order_part(&mut self, ctx: &mut Context, request: PartRequest) {
        let job = request.job;
        let node = request.node.clone();
        let order = match self.build_order(ctx, request) {
            Ok(order) => Box::new(order),
            Err(refusal) => {
                let failure = PartFailure::Placement(refusal.to_string());
                return self.scheduler.handle_part(
                    ctx.now,
                    &ctx.state.jobs,
                    job,
                    &node,
                    Err(failure),
                );
            }
        };
        let id = order.id;
        send_to_worker(ctx, &node, SchedulerMessage::WritePart(order.clone()));
        let retransmitter = Retransmitter::at(ctx.now + RESEND_INTERVAL);
        let stage = Stage::Ordered { order, retransmitter, unanswered: 1 };
        self.worker_parts.insert(id, WorkerPart { job, node, stage });
    }

    fn build_order(&mut self, ctx: &Context, request: PartRequest) -> Result<PartOrder, Refusal> {
        let PartRequest { job, node, inputs, errors, staging } = request;
        let job = ctx.state.jobs.job(job).ok_or(Refusal::UnknownJob(job))?;
        let worker = ctx.view.members.get(&node).ok_or(Refusal::Busy)?;
        let span = RowSpan::of(&inputs);
        // A job with a destination (`job.writing`) uses a temporary name. If its part goes to SDFS,
        // the part stays there only until the writer has read it.
        let name =
            if job.writing.is_some() { span.pending_name(job.id) } else { span.part_name(job.id) };
        let (id, target) = match staging {
            Some(area) => (self.uploads.issue_id(), PartTarget::Destination(area)),
            None => {
                let placement = self.place(ctx, name.clone(), worker.server_id())?;
                (placement.blob, PartTarget::Sdfs(placement))
            }
        };
        Ok(PartOrder {
            job: job.id,
            id,
            name,
            inputs,
            errors,
            format: job.part_format(),
            labels: self.locate_labels(ctx, job),
            target,
            is_aborted: job.is_aborted(),
        })
    }

    /// Repeats the part orders that have no result yet, and gives up on workers that are gone or
    /// silent.
    pub(super) fn resend_part_orders(&mut self, ctx: &mut Context) {
        let mut lost = Vec::new();
        for (id, WorkerPart { job, node, stage }) in &mut self.worker_parts {
            let Stage::Ordered { order, retransmitter, unanswered } = stage else { continue };
            if !retransmitter.poll(ctx.now, RESEND_INTERVAL) {
                continue;
            }
            if *unanswered >= UNANSWERED_MAX || !ctx.view.members.contains_key(node) {
                lost.push((*id, PartFailure::RowsLost(order.inputs.clone())));
                continue;
            }
            *unanswered += 1;
            order.is_aborted = ctx.state.jobs.job(*job).is_none_or(|job| job.is_aborted());
            send_to_worker(ctx, node, SchedulerMessage::WritePart(order.clone()));
        }
        for (id, failure) in lost {
            self.finish_part(ctx, id, Err(failure));
        }
    }

    /// Handles a worker's reply to a [`PartOrder`].
    pub(crate) fn handle_part_report(&mut self, ctx: &mut Context, report: PartReport) {
        let id = report.id;
        // A report may be repeated, or answer the order of an earlier coordinator.
        let Some(pending) = self.worker_parts.get_mut(&id) else { return };
        let Stage::Ordered { unanswered, .. } = &mut pending.stage else { return };
        *unanswered = 0;
        let part = match report.result {
            // The worker is still writing.
            None => return,
            Some(Err(failure)) => return self.finish_part(ctx, id, Err(failure)),
            Some(Ok(part)) => part,
        };
        if !part.kind.is_in_sdfs() {
            pending.stage = propose(ctx, part);
            return;
        }
        let files = [part.file.clone()];
        pending.stage = Stage::Replicating(part.into());
        if let Err(refusal) = self.uploads.commit(ctx.now, &files) {
            return self.finish_part(ctx, id, Err(PartFailure::Upload(refusal.to_string())));
        }
        self.new_files.insert(CommitOwner::Worker(id), self.planner.add_new_files(&files));
    }

    /// Proposes a worker's part to the Raft log, or gives up on it if its replication has failed.
    pub(super) fn handle_part_replicated(
        &mut self,
        ctx: &mut Context,
        id: BlobId,
        result: Result<Vec<UploadedFile>, Refusal>,
    ) {
        let file = match result {
            Ok(mut files) => files.remove(0),
            Err(refusal) => {
                return self.finish_part(ctx, id, Err(PartFailure::Upload(refusal.to_string())));
            }
        };
        let pending = self.worker_parts.get_mut(&id).expect("the part is pending");
        let Stage::Replicating(part) = &pending.stage else {
            unreachable!("a part is replicated only once")
        };
        pending.stage = propose(ctx, LoggedPart { file, ..*part.clone() });
    }

    /// If the applied log entry `index` commits a worker's part, tells the scheduler that the part
    /// is stored. If it were told before the entry is applied, it would order the same rows again.
    pub(super) fn finish_applied_part(&mut self, ctx: &Context, index: Index) {
        let mut parts = self.worker_parts.iter();
        let applied =
            parts.find(|(_, part)| matches!(part.stage, Stage::Proposed(at) if at == index));
        if let Some((&id, _)) = applied {
            self.finish_part(ctx, id, Ok(id));
        }
    }

    fn finish_part(&mut self, ctx: &Context, id: BlobId, result: Result<BlobId, PartFailure>) {
        self.uploads.finish(&[id]);
        let WorkerPart { job, node, .. } =
            self.worker_parts.remove(&id).expect("the part is pending");
        self.scheduler.handle_part(ctx.now, &ctx.state.jobs, job, &node, result);
    }
}

fn propose(ctx: &mut Context, part: LoggedPart) -> Stage {
    ctx.propose(None, JobCommand::CommitPart(part));
    Stage::Proposed(ctx.raft.last_index())
}
