//! This node's side of writing parts: it turns the replicated state into the orders of its writers,
//! passes on their status, and answers lookups. See [`dlc_types::parts`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dlc_messages::peer::PeerMessage;
use dlc_messages::scheduler::SchedulerMessage;
use dlc_messages::scheduler::writer::{LookupReply, LookupRequest};
use dlc_scheduler::state::{Job, Writing};
use dlc_tables::{Completion, EarlierRows, Goal, PendingPart, WriterOrders, WriterReport};
use dlc_types::parts::{SourceColumns, WRITER_REPORT_INTERVAL, WriterActivity, WriterStatus};
use dlc_types::{JobId, LocatedBlob, ServerId, Time, is_shorter};

use crate::context::Context;
use crate::io::Output;

/// The interval at which writers get new orders, because the SDFS files that they must copy can
/// move to other nodes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// A writer that has not reported for this long counts as stuck in a storage operation.
const SILENCE_MAX: Duration = Duration::from_secs(45);
const _: () = assert!(is_shorter(WRITER_REPORT_INTERVAL.saturating_mul(3), SILENCE_MAX));

/// This node's writers, by their jobs.
#[derive(Default)]
pub(crate) struct Writers {
    records: BTreeMap<JobId, WriterRecord>,
    /// The change counter of the replicated jobs when the writers were last updated, if ever.
    revision: Option<u64>,
    refresh_at: Time,
    /// Whether the status of this node's writers has changed since it was last reported to the
    /// coordinator.
    has_changed: bool,
}

struct WriterRecord {
    orders: WriterOrders,
    status: WriterStatus,
    reported_at: Time,
    /// The index of the rows of earlier runs, which answers lookups. Dropped when the listing ends.
    earlier: Option<Arc<EarlierRows>>,
    /// The last request to look up a page of listed inputs in the table, and its sender. The
    /// request waits here until this node has applied the log entries of all preceding pages.
    lookup: Option<(ServerId, LookupRequest)>,
}

impl Writers {
    /// Starts, updates and stops this node's writers. Returns all their statuses if one has
    /// changed.
    pub(crate) fn advance(&mut self, ctx: &mut Context) -> Option<BTreeMap<JobId, WriterStatus>> {
        let revision = ctx.state.jobs.revision();
        if self.revision != Some(revision) || self.refresh_at <= ctx.now {
            self.revision = Some(revision);
            self.refresh_at = ctx.now + REFRESH_INTERVAL;
            self.follow(ctx);
        }
        self.records.values_mut().for_each(|record| record.answer(ctx));
        if !self.has_changed {
            return None;
        }
        self.has_changed = false;
        Some(self.records.iter().map(|(job, record)| (*job, record.status.clone())).collect())
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        if self.records.is_empty() { None } else { Some(self.refresh_at) }
    }

    /// Starts, updates and stops this node's writers to match the replicated state.
    fn follow(&mut self, ctx: &mut Context) {
        let jobs = ctx.state.jobs.unfinished();
        let wanted = BTreeMap::from_iter(jobs.filter_map(|job| Some((job.id, orders(ctx, job)?))));
        // A node that is assigned again starts a new writer, because another node may have written
        // in between.
        let ended = self.records.extract_if(.., |job, record| {
            let Some(new) = wanted.get(job) else { return true };
            // `parts` holds the table's directory and settings.
            new.generation != record.orders.generation || new.parts != record.orders.parts
        });
        for (job, _) in ended {
            ctx.outputs.push_back(Output::StopWriter(job));
            self.has_changed = true;
        }
        for (job, orders) in wanted {
            let is_new = self.records.get(&job).is_none_or(|record| record.orders != orders);
            let record = self.records.entry(job).or_insert_with(|| WriterRecord::new(ctx, &orders));
            if is_new {
                record.orders = orders.clone();
                ctx.outputs.push_back(Output::Write(orders.into()));
            }
            self.has_changed |= record.refresh(ctx);
        }
    }

    pub(crate) fn handle_report(&mut self, ctx: &Context, report: WriterReport) {
        let WriterReport { job, mut status, earlier } = report;
        let Some(record) = self.records.get_mut(&job) else { return };
        // A stopped writer may still report.
        if record.orders.generation != status.generation {
            return;
        }
        record.reported_at = ctx.now;
        // `first_epoch` is `None` until the log has recorded that the table is open.
        let is_awaited = record.orders.first_epoch.is_none();
        // Only one report carries `earlier`, the index of the table's existing rows. So the
        // `opened` of that report takes precedence over later ones.
        status.opened = record.status.opened.clone().or(status.opened.filter(|_| is_awaited));
        record.earlier = earlier.or(record.earlier.take());
        self.has_changed |= status != record.status;
        record.status = status;
    }

    pub(crate) fn handle_lookup(&mut self, from: ServerId, request: LookupRequest) {
        // This node may not know yet that it is the writer. The coordinator asks again.
        if let Some(record) = self.records.get_mut(&request.job) {
            record.lookup = Some((from, request));
        }
    }
}

impl WriterRecord {
    fn new(ctx: &Context, orders: &WriterOrders) -> WriterRecord {
        WriterRecord {
            orders: orders.clone(),
            status: WriterStatus { generation: orders.generation, ..WriterStatus::default() },
            reported_at: ctx.now,
            earlier: None,
            lookup: None,
        }
    }

    /// Frees what the job no longer needs, and marks a writer that has stopped reporting as
    /// stalled. Returns whether the status has changed.
    fn refresh(&mut self, ctx: &Context) -> bool {
        let is_open = self.orders.first_epoch.is_some();
        let is_listing = ctx.state.jobs.job(self.orders.job).is_some_and(Job::is_listing);
        if is_open && !is_listing {
            self.earlier = None;
        }
        // A writer that is blocked cannot report that itself, and its node still answers pings.
        // Throttling that is followed by silence no longer shows that the node reaches the storage.
        let is_stuck = ctx.now.since(self.reported_at) >= SILENCE_MAX
            && matches!(
                self.status.activity,
                WriterActivity::Working
                    | WriterActivity::Waiting(_)
                    | WriterActivity::Stalled { is_throttled: true, .. }
            );
        if is_stuck {
            let reason = format!(
                "waits for the storage of {}: it has not responded for {} s. Check its disk, mount \
                 or link",
                self.orders.parts.root,
                SILENCE_MAX.as_secs()
            );
            self.status.activity = WriterActivity::Stalled { reason, is_throttled: false };
        }
        // The log has recorded `opened` by now, so stop sending it with every status.
        if is_open && self.status.opened.is_some() {
            self.status.opened = None;
            return true;
        }
        is_stuck
    }

    /// Answers a lookup, once this node has applied the log entries of all preceding pages.
    fn answer(&mut self, ctx: &mut Context) {
        let job = self.orders.job;
        let Some(listing) = ctx.state.jobs.job(job).and_then(|job| job.inputs.listing()) else {
            return;
        };
        let Some(earlier) = &self.earlier else { return };
        // The answer depends on which earlier rows the preceding pages have matched. So a request
        // waits while this node's log is behind, and is dropped if its page is committed already.
        let page_count = listing.page_count;
        let due = self.lookup.take_if(|(_, request)| request.page_number <= page_count);
        let Some((to, request)) = due else { return };
        if request.page_number == page_count {
            let verdicts = earlier.lookup(&request.inputs, &listing.claimed);
            let reply = LookupReply { job, request: request.digest(), verdicts };
            ctx.send(to, PeerMessage::Scheduler(SchedulerMessage::LookupReply(reply)));
        }
    }
}

/// Returns the orders for the writer of `job`, if that writer is on this node.
fn orders(ctx: &Context, job: &Job) -> Option<WriterOrders> {
    let writing = job.writing.as_ref().filter(|writing| !writing.is_closed)?;
    if writing.writer.as_ref() != Some(&ctx.me.node) {
        return None;
    }
    let listing = job.inputs.listing().filter(|_| job.obstacle().is_none())?;
    let goal = if job.is_aborted() && !job.has_unsealed_rows() {
        // An aborted job gets here only once all its computed rows are in parts.
        Goal::Abandon
    } else if !job.has_written_all_rows() {
        // The writer keeps accepting parts until the replicated log records that all rows are in
        // the table. Until then, a row can still be lost, be computed again, and arrive in a new
        // part.
        Goal::Collect
    } else {
        Goal::Complete(Completion {
            rows: job.row_count,
            claimed: listing.claimed.clone(),
            unchanged: writing.unchanged,
            skipped: job.skipped().total(),
            other_lister: listing.other_lister(job.spec.client_node.as_ref()).cloned(),
        })
    };
    Some(WriterOrders {
        job: job.id,
        generation: writing.generation,
        spec: job.spec.clone(),
        parts: job.spec.parts()?.clone(),
        format: listing.source.selection.format(),
        columns: SourceColumns {
            input: listing.source.selection.column.clone(),
            kept: job.spec.output.kept.clone(),
        },
        first_epoch: writing.first_epoch,
        pending: pending_parts(ctx, job, writing),
        // A table can be completed without the labels of a model that is lost.
        labels: ctx.locate_file(job.label_file()).filter(|file| !file.holders.is_empty()),
        node_count: ctx.view.members.len(),
        goal,
    })
}

/// Returns the committed parts of `job` that are not in its table yet, oldest first.
fn pending_parts(ctx: &Context, job: &Job, writing: &Writing) -> Vec<PendingPart> {
    let mut pending = Vec::new();
    for (id, part) in &job.parts {
        let file = match ctx.state.catalog.record(id) {
            Some(record) => ctx.locate_blob(record),
            // A part that its worker has written to the destination is not in SDFS.
            None => LocatedBlob { blob: part.file.blob.clone(), holders: Vec::new() },
        };
        pending.push(PendingPart { file, kind: part.kind, sequence: writing.sequences[id] });
    }
    pending.sort_by_key(|part| part.sequence);
    pending
}
