//! The `part` threads. Each encodes held rows as one part, and stores it in SDFS or in the job's
//! destination.
//!
//! The coordinator's `PartOrder` says which part to write, and where. The `Scrubber` gives access
//! to this node's SDFS replicas, and reports damaged replicas.
//!
//! Any access to a destination can hang, so these threads are never joined. The state machine
//! limits their number: see [`dlc_scheduler::worker::row_store`].

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::JoinHandle;

use crossbeam_channel::Sender;
use dlc_messages::results::LoggedPart;
use dlc_messages::scheduler::held::{PartFailure, PartOrder, PartReport, PartTarget};
use dlc_node::io::NodeEvent;
use dlc_storage::Writable;
use dlc_tables::part::encode_part;
use dlc_tables::{Staging, StagingError};
use dlc_types::part_format::{PartKind, StagingArea};
use dlc_types::row::Row;
use dlc_types::{JobId, UploadedFile};

use super::cancellation::Cancellation;
use super::encoder::PartEncoder;
use super::uploader::Uploader;
use crate::storage::scrub::Scrubber;

/// Starts and cancels the threads that write held rows as parts, on behalf of the `node` thread. No
/// method blocks.
pub(crate) struct PartThreads {
    writable: Writable,
    scrubber: Scrubber,
    results: Sender<NodeEvent>,
    running: Vec<RunningPart>,
}

struct RunningPart {
    job: JobId,
    thread: JoinHandle<()>,
    cancellation: Cancellation,
}

impl PartThreads {
    pub(crate) fn new(writable: Writable, scrubber: Scrubber, results: Sender<NodeEvent>) -> Self {
        PartThreads { writable, scrubber, results, running: Vec::new() }
    }

    /// Starts a thread that writes `rows` as one part. Returns a failure event if it cannot start.
    pub(crate) fn start(&mut self, order: PartOrder, rows: Vec<Row>) -> Option<NodeEvent> {
        self.running.retain(|part| !part.thread.is_finished());
        let PartOrder { job, id, .. } = order;
        let report = move |result| {
            NodeEvent::PartWritten(PartReport { job, id, result: Some(result) }.into())
        };
        let cancellation = Cancellation::default();
        let part = PartThread {
            order,
            writable: self.writable.clone(),
            uploader: Uploader::new(&self.scrubber),
            encoder: PartEncoder { cancellation: cancellation.clone(), labels: None },
        };
        let results = self.results.clone();
        let spawned = std::thread::Builder::new().name("part".into()).spawn(move || {
            // Kept columns are untrusted. If they make the encoder panic, the failure must still be
            // reported, or the job would wait forever.
            let result = catch_unwind(AssertUnwindSafe(|| part.write(rows)));
            let panicked = PartFailure::Encoding("the encoder has panicked".into());
            // Fails only during shutdown.
            let _ = results.send(report(result.unwrap_or(Err(panicked))));
        });
        match spawned {
            Ok(thread) => {
                self.running.push(RunningPart { job, thread, cancellation });
                None
            }
            Err(cause) => {
                Some(report(Err(PartFailure::Upload(format!("cannot start a thread: {cause}")))))
            }
        }
    }

    /// Gives each running thread of the aborted `job` a few more seconds of CPU time to encode
    /// its part, because an aborted job still saves its finished rows. This includes the job's
    /// threads for which the coordinator has already stopped waiting.
    pub(crate) fn limit(&self, job: JobId) {
        for part in self.running.iter().filter(|part| part.job == job) {
            part.cancellation.request();
        }
    }
}

struct PartThread {
    order: PartOrder,
    writable: Writable,
    uploader: Uploader,
    encoder: PartEncoder,
}

impl PartThread {
    fn write(mut self, rows: Vec<Row>) -> Result<LoggedPart, PartFailure> {
        let order = &self.order;
        // Only the parts of a job with `--out DIR/` record the model's class names.
        if order.format.table.is_some()
            && let Some(file) = &order.labels
        {
            self.encoder.labels = self.uploader.read_labels(&order.format.output, file);
            // Unreadable labels are tolerated once the job is stopped, so that a job that has
            // failed because its model is unreadable still keeps its rows.
            if self.encoder.labels.is_none() && !order.is_aborted {
                let name = &file.blob.name;
                return Err(PartFailure::Upload(format!("cannot read the labels in {name}")));
            }
        }
        let accuracy = self.uploader.accuracy(&order.format.output, order.labels.as_ref(), &rows);
        let content = encode_part(&self.encoder, &order.format, &rows)
            .map_err(|cause| PartFailure::Encoding(cause.to_string()))?;
        let (file, kind) = match &order.target {
            PartTarget::Sdfs(placement) => {
                (self.uploader.upload(order.name.clone(), placement, content), PartKind::Stored)
            }
            PartTarget::Destination(area) => self.stage(area, content).map_err(|cause| {
                PartFailure::Destination(format!("cannot write to {}: {cause}", area.root))
            })?,
        };
        Ok(LoggedPart { accuracy, ..order.record(&rows, file, kind) })
    }

    /// Stages `content` in the destination. The job's writer later renames the file into the table.
    fn stage(
        &self,
        area: &StagingArea,
        content: Vec<u8>,
    ) -> Result<(UploadedFile, PartKind), StagingError> {
        let storage = self.writable.destination(&area.root)?;
        let mut staging =
            Staging::new(self.order.id, self.order.name.clone(), area.clone(), content);
        loop {
            if let Some(staged) = staging.step(&*storage)? {
                return Ok(staged);
            }
        }
    }
}
