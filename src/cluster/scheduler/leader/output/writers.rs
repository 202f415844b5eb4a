//! Chooses the writer of each job with a table, and logs what it reports. See
//! [`dlc_types::parts`].
//!
//! A writer is replaced when its node is gone, or when it keeps failing and another node may write.
//! A replacement discards the staged parts, and opens the table again. So a stalled writer stays
//! unless another node shows that the storage works. [`super::writer_search`] finds the successor.
//!
//! Every wait for the destination ends. If no node can use it, the job fails at once. If a repair
//! could help, the job fails after [`OUTAGE_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::scheduler::JobCommand;
use dlc_messages::scheduler::writer::{InspectionReply, WriterEvent};
use dlc_types::part_format::StagingArea;
use dlc_types::parts::{
    PartsSpec, WRITER_PAUSE_MAX, WRITER_REPORT_INTERVAL, WriterActivity, WriterStatus,
};
use dlc_types::{BlobId, Digest, NodeId, Time, is_shorter};

use super::writer_search::{Candidate, Finding, Vacancy, WriterSearch};
use crate::Retransmitter;
use crate::leader::context::Context;
use crate::leader::nodes::Nodes;
use crate::leader::outbox::Outbox;
use crate::state::Job;

/// How long the leader waits before it proposes the same command again.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// How long a writer may keep failing before another node replaces it.
/// The time doubles with each replacement, so that a storage outage causes few replacements.
const PATIENCE: Duration = Duration::from_secs(5);
/// Maximum number of times that [`PATIENCE`] doubles.
const PATIENCE_DOUBLINGS_MAX: usize = 7;
/// The least patience with a writer whose storage asks for fewer requests. That writer reaches the
/// storage, and its successor would begin with a burst of requests.
const THROTTLED_PATIENCE: Duration = Duration::from_secs(60);
/// How long another node must keep reaching the storage before it replaces a stalled writer. After
/// an outage for everybody, the writer needs this time to notice that the outage is over.
const EVIDENCE_TIME: Duration = Duration::from_secs(5);
const _: () = assert!(is_shorter(WRITER_PAUSE_MAX, EVIDENCE_TIME));
/// A stall that is shorter than this causes no inspections.
const STALL_TIME_MIN: Duration = Duration::from_secs(1);
/// How often a new leader checks whether it knows all nodes that may write.
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an aborted job waits for a writer that can close its table, before it ends anyway.
const CLOSING_PATIENCE: Duration = Duration::from_secs(15);
/// How long a job waits for a destination that does not work.
const OUTAGE_MAX: Duration = Duration::from_secs(60 * 60);

/// The leader's supervision of one job's writer.
#[derive(Clone, Debug, Default)]
pub(super) struct Supervisor {
    /// The last command that was proposed.
    proposed: Option<(JobCommand, Retransmitter)>,
    /// The generation of the failing writer, and since when it has failed.
    failing: Option<(u32, Time)>,
    /// The generations that were replaced for failing or stalling, since a part was last written.
    replaced: BTreeSet<u32>,
    /// Since when an aborted job has had no working writer.
    without_writer_since: Option<Time>,
    /// Why each node cannot use the destination, since a part was last written.
    denials: BTreeMap<NodeId, String>,
    outage: Outage,
    /// The search for the next writer, while the job needs a writer.
    search: Option<WriterSearch>,
    /// Since when the search has had a node that could replace the stalled writer.
    replaceable_since: Option<Time>,
}

/// How long a writer must work again to end an outage. Reports can overtake each other, so a
/// shorter recovery may be only a late report from before the failure.
const RECOVERY_TIME_MIN: Duration = Duration::from_secs(10);
const _: () = assert!(is_shorter(WRITER_REPORT_INTERVAL.saturating_mul(2), RECOVERY_TIME_MIN));

/// Measures how long the destination has not worked.
///
/// A new writer reports that it works until it meets its predecessor's fault, such as a full disk.
/// So the time stands still while a successor tries, and only its success ends the outage.
#[derive(Clone, Debug, Default)]
struct Outage {
    /// The time that the job has waited before its current wait.
    earlier: Duration,
    /// When the current wait began, and the generation of its last writer.
    wait: Option<(Time, u32)>,
    /// When the writer of the last wait has reported that it works again.
    recovered_at: Option<Time>,
}

impl Outage {
    /// Records that the job waits. Returns when the outage will have lasted [`OUTAGE_MAX`].
    fn record_waiting(&mut self, now: Time, generation: u32) -> Time {
        if self.recovered_at.take().is_some_and(|at| now.since(at) >= RECOVERY_TIME_MIN) {
            self.earlier = Duration::ZERO;
        }
        let since = self.wait.map_or(now, |(since, _)| since);
        self.wait = Some((since, generation));
        since + OUTAGE_MAX.saturating_sub(self.earlier)
    }

    fn record_working(&mut self, now: Time, generation: u32) {
        let Some((since, waiting)) = self.wait.take() else { return };
        self.earlier += now.since(since);
        self.recovered_at = (generation == waiting).then_some(now);
    }
}

/// What the leader knows about the writer of a job, and about the nodes that could replace it.
struct WriterView<'a> {
    job: &'a Job,
    parts: &'a PartsSpec,
    nodes: &'a Nodes,
    generation: u32,
    /// The writer's node. `None` if no writer is assigned yet, or its node is gone.
    writer: Option<&'a NodeId>,
    /// The writer's last status. `None` if it has not reported in this generation.
    status: Option<&'a WriterStatus>,
}

impl<'a> WriterView<'a> {
    /// Collects the state of the writer of `job`. Returns `None` if the job has no table, or has
    /// closed it.
    fn new(job: &'a Job, nodes: &'a Nodes) -> Option<WriterView<'a>> {
        let writing = job.writing.as_ref().filter(|writing| !writing.is_closed)?;
        let writer = writing.writer.as_ref().filter(|writer| nodes.contains(writer));
        let status = writer.and_then(|writer| nodes[writer].status()?.writers.get(&job.id));
        Some(WriterView {
            job,
            parts: job.spec.parts()?,
            nodes,
            generation: writing.generation,
            writer,
            // A node that is assigned again may still report the failure of its earlier turn.
            status: status.filter(|status| status.generation == writing.generation),
        })
    }

    fn activity(&self) -> Option<&'a WriterActivity> {
        self.status.map(|status| &status.activity)
    }

    fn is_failing(&self) -> bool {
        matches!(self.activity(), Some(WriterActivity::Failing(_) | WriterActivity::Denied(_)))
    }

    fn is_stalled(&self) -> bool {
        matches!(self.activity(), Some(WriterActivity::Stalled { .. }))
    }

    /// Returns whether the job waits for its destination, and not for a user or for a node.
    fn has_outage(&self) -> bool {
        if self.job.is_paused() || self.job.is_aborted() {
            return false;
        }
        match self.writer {
            Some(_) => self.is_failing() || self.is_stalled(),
            None => self.nodes.writable(&self.parts.root).next().is_some(),
        }
    }

    /// Returns the command that records `event` for the current generation.
    fn log(&self, event: WriterEvent) -> JobCommand {
        JobCommand::Writer { job: self.job.id, generation: self.generation, event }
    }

    /// Returns the next of the two commands that abandon the job. The first fails the job. The
    /// second records that its table is closed, without a summary.
    fn give_up(&self, reason: &str) -> JobCommand {
        if self.job.is_aborted() {
            self.log(WriterEvent::Closed(None))
        } else {
            JobCommand::Fail { job: self.job.id, reason: reason.into() }
        }
    }

    /// Returns a command that records progress which the writer has reported, and the log still
    /// lacks.
    fn unlogged_progress(&self) -> Option<JobCommand> {
        let status = self.status?;
        // The writer keeps reporting a part as written until its own node has applied that log
        // entry, so leave out the parts that the log has already.
        let written = self.pending(&status.written);
        if !written.is_empty() {
            return Some(self.log(WriterEvent::Written(written)));
        }
        match &status.activity {
            WriterActivity::Refused(reason) => return Some(self.give_up(reason)),
            WriterActivity::Closed(table) => {
                return Some(self.log(WriterEvent::Closed(table.clone())));
            }
            _ => {}
        }
        if let Some(opened) = &status.opened
            && self.job.awaits_destination()
        {
            return Some(self.log(WriterEvent::Opened(opened.clone())));
        }
        let lost = self.pending(&status.lost);
        if lost.is_empty() {
            return None;
        }
        Some(self.log(WriterEvent::Lost(lost)))
    }

    /// Returns the `parts` that the log has not recorded as written or lost yet.
    fn pending(&self, parts: &[BlobId]) -> Vec<BlobId> {
        parts.iter().copied().filter(|id| self.job.parts.contains_key(id)).collect()
    }

    /// Returns the nodes that could succeed the writer, the most preferred first. Ordinary nodes
    /// come before spot workers. Within each group, the nodes take turns after the current writer.
    /// Without a writer, a hash of the destination picks the first, which spreads jobs over them.
    fn ranked_candidates(&self, denials: &BTreeMap<NodeId, String>) -> Vec<Candidate<'a>> {
        let mut ranked = Vec::new();
        for (name, status) in self.nodes.writable(&self.parts.root) {
            let is_writer = self.writer == Some(name);
            // A stalled writer would not answer, or would add to the load of its storage.
            if !(is_writer && self.is_stalled()) {
                let is_eligible = !is_writer && !denials.contains_key(name);
                let writable = &status.writable;
                ranked.push(Candidate { name, writable, is_spot: status.is_spot, is_eligible });
            }
        }
        let first = match self.writer {
            Some(writer) => ranked.partition_point(|candidate| candidate.name <= writer),
            None => usize::from(Digest::of(self.parts.root.as_bytes()).0[0]) % ranked.len().max(1),
        };
        ranked.rotate_left(first);
        ranked.sort_by_key(|candidate| candidate.is_spot);
        ranked
    }

    fn vacancy(&self, denials: &BTreeMap<NodeId, String>) -> Vacancy<'a> {
        Vacancy {
            job: self.job.id,
            parts: self.parts,
            generation: self.generation,
            first_epoch: self.job.writing.as_ref().and_then(|writing| writing.first_epoch),
            candidates: self.ranked_candidates(denials),
            is_writer_stalled: self.is_stalled(),
        }
    }
}

impl Supervisor {
    /// Logs the progress of the job's writer, replaces that writer, or fails the job.
    pub(super) fn plan(&mut self, ctx: &mut Context) {
        let Context { now, state, job, nodes, .. } = *ctx;
        let Some(view) = WriterView::new(job, nodes) else { return };
        if let Some(reason) = job.obstacle() {
            return self.propose(now, view.give_up(&reason), ctx.outbox);
        }
        // An older job that was aborted may still be closing this destination. Its renewals of
        // the table lease would get this job refused.
        let is_queued = view.generation == 0
            && state.writing_to(&view.parts.root).next().is_some_and(|first| first.id != job.id);
        if is_queued && !job.is_aborted() {
            return;
        }
        // The first node to report to a new leader must not be taken for the only candidate.
        if view.writer.is_none() && !job.is_aborted() && !nodes.knows_all_shares(now) {
            return ctx.outbox.wake_at(now + REPORT_POLL_INTERVAL);
        }
        if self.search.as_ref().is_some_and(|search| search.generation() != view.generation) {
            self.end_search();
        }
        if view.status.is_some_and(|status| !status.written.is_empty()) {
            self.replaced.clear();
            self.denials.clear();
            self.outage = Outage::default();
        }
        let command = view
            .unlogged_progress()
            .or_else(|| self.limit_outage(now, &view, ctx.outbox))
            .or_else(|| self.remedy(now, &view, ctx.outbox));
        if let Some(command) = command {
            self.propose(now, command, ctx.outbox);
        }
    }

    /// Fails a job whose destination has not worked for [`OUTAGE_MAX`].
    fn limit_outage(
        &mut self,
        now: Time,
        view: &WriterView,
        outbox: &mut Outbox,
    ) -> Option<JobCommand> {
        if !view.has_outage() {
            self.outage.record_working(now, view.generation);
            return None;
        }
        let deadline = self.outage.record_waiting(now, view.generation);
        if now < deadline {
            outbox.wake_at(deadline);
            return None;
        }
        // A search that has only just begun soon has either a writer or an explanation.
        let fault = self.explain_fault(view.job, view.nodes)?;
        Some(view.give_up(&format!(
            "its table has been unusable for an hour. The finished parts stay, and the same \
             command continues after a repair. The last report was: {fault}"
        )))
    }

    /// Proposes `command`. Every reconciliation arrives at the same command until the log has it.
    fn propose(&mut self, now: Time, command: JobCommand, outbox: &mut Outbox) {
        self.proposed.take_if(|(proposed, _)| *proposed != command);
        let (command, retransmitter) =
            self.proposed.get_or_insert((command, Retransmitter::default()));
        if outbox.must_send(now, retransmitter, RESEND_INTERVAL) {
            outbox.log(command.clone());
        }
    }

    /// Handles the inspection by `node`. Returns whether a search is under way.
    pub(super) fn handle_inspected(&mut self, node: &NodeId, reply: InspectionReply) -> bool {
        let Some(search) = &mut self.search else { return false };
        search.handle_reply(node, reply);
        true
    }

    /// Replaces a writer that is missing, failing or stalled, or ends the job if that cannot help.
    fn remedy(&mut self, now: Time, view: &WriterView, outbox: &mut Outbox) -> Option<JobCommand> {
        if view.writer.is_some() && !view.is_failing() && !view.is_stalled() {
            self.end_search();
            // A new writer that has not reported yet is no sign that the fault is over.
            if view.status.is_some() {
                self.without_writer_since = None;
                self.failing = None;
            }
            return None;
        }
        if view.job.is_aborted() && self.must_close(now, view, outbox) {
            return Some(view.log(WriterEvent::Closed(None)));
        }
        let Some(writer) = view.writer else { return self.fill_vacancy(now, view, outbox) };
        // No retry would help, so each node gets one try, and then the job fails.
        if let Some(WriterActivity::Denied(reason)) = view.activity() {
            self.denials.insert(writer.clone(), format!("{writer} {reason}"));
            return self.fill_vacancy(now, view, outbox);
        }
        self.replace_after_patience(now, view, outbox)
    }

    /// Returns whether an aborted job must end without its writer. It must end even if its
    /// destination never works again (guarantee P19).
    fn must_close(&mut self, now: Time, view: &WriterView, outbox: &mut Outbox) -> bool {
        // A new writer would have nothing to close.
        if view.writer.is_none() && view.job.awaits_destination() {
            return true;
        }
        let give_up_at = *self.without_writer_since.get_or_insert(now) + CLOSING_PATIENCE;
        if now < give_up_at {
            outbox.wake_at(give_up_at);
        }
        give_up_at <= now
    }

    /// Assigns a writer as soon as a node qualifies. If none can, it fails a job that has not
    /// started, or whose writer was denied. Any other job waits for a node or a mount to return.
    fn fill_vacancy(
        &mut self,
        now: Time,
        view: &WriterView,
        outbox: &mut Outbox,
    ) -> Option<JobCommand> {
        match self.find_successor(now, view, outbox) {
            Finding::Chosen(node) => Some(view.log(WriterEvent::Assigned(node))),
            Finding::Hopeless if view.job.awaits_destination() || !self.denials.is_empty() => {
                let denial = self.denials.values().next().map(String::as_str);
                Some(view.give_up(denial.or(self.search.as_ref()?.problem())?))
            }
            Finding::Hopeless | Finding::Pending => None,
        }
    }

    /// Replaces a writer that has been failing or stalled for too long, if another node qualifies.
    fn replace_after_patience(
        &mut self,
        now: Time,
        view: &WriterView,
        outbox: &mut Outbox,
    ) -> Option<JobCommand> {
        self.failing.take_if(|(generation, _)| *generation != view.generation);
        let (_, since) = *self.failing.get_or_insert((view.generation, now));
        let search_at = since + self.time_until_search(view);
        if now < search_at {
            self.end_search();
            outbox.wake_at(search_at);
            return None;
        }
        let Finding::Chosen(node) = self.find_successor(now, view, outbox) else {
            self.replaceable_since = None;
            return None;
        };
        // The search's own timer brings the leader back here.
        if view.is_stalled() && now < *self.replaceable_since.get_or_insert(now) + EVIDENCE_TIME {
            return None;
        }
        self.replaced.insert(view.generation);
        Some(view.log(WriterEvent::Assigned(node)))
    }

    /// Returns how long the writer may fail or stall before the search for a successor begins.
    fn time_until_search(&self, view: &WriterView) -> Duration {
        let doublings = self.replaced.range(..view.generation).take(PATIENCE_DOUBLINGS_MAX).count();
        let patience = PATIENCE * (1 << doublings);
        let Some(WriterActivity::Stalled { is_throttled, .. }) = view.activity() else {
            return patience;
        };
        let patience = if *is_throttled { patience.max(THROTTLED_PATIENCE) } else { patience };
        patience.saturating_sub(EVIDENCE_TIME).max(STALL_TIME_MIN)
    }

    /// Begins or continues the search for the next writer.
    fn find_successor(&mut self, now: Time, view: &WriterView, outbox: &mut Outbox) -> Finding {
        let vacancy = view.vacancy(&self.denials);
        if vacancy.candidates.is_empty() {
            self.end_search();
            return Finding::Pending;
        }
        if let Some(node) = vacancy.unopposed_candidate() {
            return Finding::Chosen(node.clone());
        }
        let search = self.search.get_or_insert_with(|| WriterSearch::new(now, view.generation));
        let finding = search.evaluate(now, &vacancy);
        // A stalled writer is replaced only while the evidence against it stays fresh.
        let needs_replies = view.is_stalled() || !matches!(finding, Finding::Chosen(_));
        if needs_replies && vacancy.candidates.iter().any(|candidate| candidate.is_eligible) {
            search.send_requests(now, &vacancy, outbox);
        }
        finding
    }

    fn end_search(&mut self) {
        self.search = None;
        self.replaceable_since = None;
    }

    /// Explains why the table of `job` is not being written: its writer has reported a problem, or
    /// it has none.
    pub(super) fn explain_fault(&self, job: &Job, nodes: &Nodes) -> Option<String> {
        let view = WriterView::new(job, nodes)?;
        let Some(writer) = view.writer else {
            let root = &view.parts.root;
            // A node that has not reported yet may still turn out to be a candidate.
            if nodes.writable(root).next().is_some() || nodes.grace_end().is_some() {
                return self.search.as_ref()?.problem().map(String::from);
            }
            return Some(format!("no live node may write to {root}: start one with `--writable`"));
        };
        match view.activity()? {
            WriterActivity::Waiting(reason) => Some(reason.clone()),
            WriterActivity::Stalled { reason, .. }
            | WriterActivity::Failing(reason)
            | WriterActivity::Denied(reason) => Some(format!("{writer} {reason}")),
            _ => None,
        }
    }
}

/// Returns where `node` should stage a part of `job`, if the writer is ready to rename it. A new
/// writer deletes all staged parts, so SDFS is safer while the writer may be replaced.
pub(super) fn staging_area(job: &Job, nodes: &Nodes, node: &NodeId) -> Option<StagingArea> {
    let view = WriterView::new(job, nodes)?;
    // A draining writer waits for the parts of other draining nodes, but not for the parts of a
    // node that stays. Such a node must use SDFS.
    let is_writer_going = nodes[view.writer?].is_draining() && !nodes[node].is_draining();
    let parts = view.parts;
    let may_write = nodes.writable(&parts.root).any(|(name, _)| name == node);
    // A stalled writer keeps the table lease, so the workers go on staging.
    if view.is_failing() || is_writer_going || !may_write {
        return None;
    }
    let epoch = view.status?.staging_epoch?;
    Some(StagingArea { root: parts.root.clone(), run: parts.run, epoch })
}

/// Says what the writer is doing, if the stalled `job` waits for it.
pub(crate) fn explain_slow_writer(job: &Job, nodes: &Nodes, awaits_lookup: bool) -> Option<String> {
    let view = WriterView::new(job, nodes)?;
    let writer = view.writer?;
    let root = &view.parts.root;
    // A large table takes long to open or to rewrite, which is no sign of a fault.
    if let Some(left @ 2..) = view.status.map(|status| status.parts_left) {
        let work = if job.is_done_computing() { "updating" } else { "reading" };
        return Some(format!("{writer} is {work} {root}, and has up to {left} parts left"));
    }
    let work = if job.awaits_destination() || awaits_lookup {
        "reading the earlier parts in"
    } else if job.is_done_computing() || job.is_ahead_of_writer() {
        "writing to"
    } else {
        return None;
    };
    Some(format!("{writer} is still {work} {root}: check its disk, mount or link"))
}
