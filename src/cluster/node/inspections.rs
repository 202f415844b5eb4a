//! Inspects destinations for the coordinator, and removes the markers that are no longer needed.
//! See [`Landmark`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::peer::PeerMessage;
use dlc_messages::scheduler::SchedulerMessage;
use dlc_messages::scheduler::writer::InspectionReply;
use dlc_messages::timeouts::INSPECTION_INTERVAL_MAX;
use dlc_types::parts::{Inspection, InspectionRequest, Landmark, MarkerId, PlacedMarker, Sight};
use dlc_types::{JobId, ServerId, Time};

use crate::context::Context;
use crate::io::Output;

/// After this time without a request, the coordinator has stopped looking for a writer.
const IDLE_TIME: Duration = INSPECTION_INTERVAL_MAX.saturating_mul(3);
/// Maximum number of inspections that run at once, each of which may hang on its own thread.
/// Further requests are dropped, and the coordinator repeats them.
const RUNNING_MAX: usize = 256;

/// This node's inspections, by their jobs.
#[derive(Default)]
pub(crate) struct Inspections {
    records: BTreeMap<JobId, InspectionRecord>,
}

struct InspectionRecord {
    /// The last request that this node has begun to answer.
    request: InspectionRequest,
    /// The sender of `request`, until the inspection has ended.
    requester: Option<ServerId>,
    /// When the last inspection ended.
    ended_at: Time,
    /// The markers of nodes that this node must remove once the job has its next writer.
    node_markers: BTreeSet<PlacedMarker>,
    /// The markers of other nodes that the last inspection has found.
    found_markers: Vec<PlacedMarker>,
    /// The client's marker, if this node has seen it. The client may be gone when the table opens.
    client_marker: Option<PlacedMarker>,
}

impl Inspections {
    /// Starts an inspection, unless the previous inspection for the job is still running.
    pub(crate) fn handle_request(
        &mut self,
        ctx: &mut Context,
        from: ServerId,
        request: InspectionRequest,
    ) {
        let running = self.records.values().filter(|record| record.is_running()).count();
        // A delayed request must not write a marker that the node has just removed.
        let writing = ctx.state.jobs.job(request.job).and_then(|job| job.writing.as_ref());
        let is_outdated = writing
            .is_some_and(|writing| writing.is_closed || writing.generation > request.generation);
        if running >= RUNNING_MAX || is_outdated {
            return;
        }
        let record =
            self.records.entry(request.job).or_insert_with(|| InspectionRecord::new(&request));
        if !record.is_running() {
            record.request = request.clone();
            record.requester = Some(from);
            ctx.outputs.push_back(Output::Inspect(request.into()));
        }
    }

    /// Sends the outcome of the running inspection for `job` to the coordinator that has asked.
    pub(crate) fn handle_result(&mut self, ctx: &mut Context, job: JobId, inspection: Inspection) {
        let Some(record) = self.records.get_mut(&job) else { return };
        let Some(requester) = record.requester.take() else { return };
        record.ended_at = ctx.now;
        record.remember(&inspection);
        let reply =
            InspectionReply { job, asked_at: record.request.asked_at, result: inspection.result };
        ctx.send(requester, PeerMessage::Scheduler(SchedulerMessage::Inspected(reply)));
    }

    /// Has the markers removed that no job needs, and forgets the jobs that have ended.
    pub(crate) fn advance(&mut self, ctx: &mut Context) {
        self.records.retain(|_, record| record.is_running() || record.clean_up(ctx));
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        let records = self.records.values();
        let waiting =
            records.filter(|record| !record.is_running() && !record.node_markers.is_empty());
        waiting.map(|record| record.ended_at + IDLE_TIME).min()
    }
}

impl InspectionRecord {
    fn new(request: &InspectionRequest) -> InspectionRecord {
        InspectionRecord {
            request: request.clone(),
            requester: None,
            ended_at: Time(0),
            node_markers: BTreeSet::new(),
            found_markers: Vec::new(),
            client_marker: None,
        }
    }

    fn is_running(&self) -> bool {
        self.requester.is_some()
    }

    /// Records the markers that `inspection` has written or found.
    fn remember(&mut self, inspection: &Inspection) {
        let InspectionRequest { root, run, marker, first_epoch, landmark, .. } = &self.request;
        let place = |directory: &str, id: MarkerId| PlacedMarker {
            root: root.clone(),
            directory: directory.into(),
            file: id.file(*run),
        };
        // A write that has failed may still have taken effect.
        self.node_markers.extend(marker.map(|id| place(&inspection.directory, id)));
        let Ok(observation) = &inspection.result else { return };
        let of_nodes = observation.markers.iter().filter(|id| **id != MarkerId::CLIENT);
        self.found_markers = of_nodes.map(|id| place(&inspection.directory, *id)).collect();
        if let Some(Landmark::Marker { directory }) = landmark
            && first_epoch.is_none()
            && observation.sight == Sight::Same
        {
            self.client_marker = Some(place(directory, MarkerId::CLIENT));
        }
    }

    /// Has the markers removed that the job no longer needs. Returns whether the record is still
    /// needed.
    fn clean_up(&mut self, ctx: &mut Context) -> bool {
        let is_idle = self.ended_at + IDLE_TIME <= ctx.now;
        let job = ctx.state.jobs.job(self.request.job);
        // This node's log may not have the job yet.
        if job.is_none() && !is_idle {
            return true;
        }
        let writing = job.and_then(|job| job.writing.as_ref()).filter(|writing| !writing.is_closed);
        let is_aborted = job.is_some_and(|job| job.is_aborted());
        let is_open = writing.is_some_and(|writing| writing.first_epoch.is_some());
        let has_ended = writing.is_none() || is_aborted && !is_open;
        let successor = writing.filter(|writing| writing.generation > self.request.generation);

        let mut markers = BTreeSet::new();
        if has_ended || is_idle || successor.is_some() {
            markers.append(&mut self.node_markers);
        }
        // The new writer also removes the markers of nodes that have crashed meanwhile.
        if successor.is_some_and(|writing| writing.writer.as_ref() == Some(&ctx.me.node)) {
            markers.extend(self.found_markers.drain(..));
        }
        if has_ended || is_open {
            markers.extend(self.client_marker.take());
        }
        if !markers.is_empty() {
            ctx.outputs.push_back(Output::RemoveMarkers(markers.into_iter().collect()));
        }
        !has_ended
    }
}
