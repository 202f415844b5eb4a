//! The `inspect` threads. Each inspects one destination for the coordinator, or removes markers.
//!
//! Any access to a destination can hang, so these threads are never joined. The state machine
//! limits their number.

use std::time::Duration;

use crossbeam_channel::Sender;
use dlc_node::io::NodeEvent;
use dlc_storage::Writable;
use dlc_tables::{Goal, StorageError, WriterOrders, WriterReport};
use dlc_types::Time;
use dlc_types::parts::{
    AccessFault, Inspection, InspectionRequest, PlacedMarker, Sight, WriterActivity, WriterStatus,
};
use dlc_types::source::address::is_in_bucket;

/// How often a node tries to remove a marker. A marker that stays disturbs no reader.
const REMOVAL_ATTEMPTS: u32 = 5;
/// The pause after the first failure to remove a marker. It doubles with each further failure.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);

/// Starts the `inspect` threads on behalf of the `node` thread. No method blocks.
pub(crate) struct InspectionThreads {
    writable: Writable,
    results: Sender<NodeEvent>,
}

impl InspectionThreads {
    pub(crate) fn new(writable: Writable, results: Sender<NodeEvent>) -> InspectionThreads {
        InspectionThreads { writable, results }
    }

    /// Starts a thread that answers `request`. Returns a failure event if it cannot start.
    pub(crate) fn inspect(&self, request: InspectionRequest) -> Option<NodeEvent> {
        let job = request.job;
        let directory = request.root.clone();
        let writable = self.writable.clone();
        let results = self.results.clone();
        let cause = spawn(move || {
            let inspection = writable.inspect(&request).into();
            // Fails only during shutdown.
            let _ = results.send(NodeEvent::Inspected { job, inspection });
        })
        .err()?;
        let reason = format!("cannot start a thread to inspect {directory}: {cause}");
        let result = Err(AccessFault { reason, is_denied: false });
        Some(NodeEvent::Inspected { job, inspection: Inspection { directory, result }.into() })
    }

    /// Starts a thread that removes `markers`.
    pub(crate) fn remove(&self, markers: Vec<PlacedMarker>) {
        let writable = self.writable.clone();
        let remove_all = move || markers.iter().for_each(|marker| remove(&writable, marker));
        if let Err(cause) = spawn(remove_all) {
            log::warn!("cannot start a thread to remove markers: {cause}");
        }
    }
}

/// Returns the report of a writer that must not open its table, because it no longer sees the
/// client's landmark. Its node may have restarted without a mount since it was chosen. May block.
pub(super) fn check_mount(writable: &Writable, orders: &WriterOrders) -> Option<WriterReport> {
    let WriterOrders { job, generation, parts, first_epoch, .. } = orders;
    // The writer of an open table looks for the job's table lease, and creates no directory.
    if first_epoch.is_some() || orders.goal == Goal::Abandon || is_in_bucket(&parts.root) {
        return None;
    }
    let request = InspectionRequest {
        job: *job,
        generation: *generation,
        asked_at: Time(0),
        root: parts.root.clone(),
        run: parts.run,
        landmark: Some(parts.landmark.clone()?),
        first_epoch: None,
        marker: None,
    };
    // The writer meets any error of the storage itself, and reports it.
    if writable.inspect(&request).result.ok()?.sight != Sight::Different {
        return None;
    }
    let activity = WriterActivity::Denied(format!(
        "no longer sees the same {} as the machine that has submitted the job: check its mount",
        parts.root
    ));
    let status = WriterStatus { generation: *generation, activity, ..WriterStatus::default() };
    Some(WriterReport { job: *job, status, earlier: None })
}

fn spawn(run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name("inspect".into()).spawn(run).map(drop)
}

fn remove(writable: &Writable, marker: &PlacedMarker) {
    for attempt in 0..REMOVAL_ATTEMPTS {
        match writable.remove_marker(marker) {
            // In a directory with the sticky bit, only the client may remove its marker.
            Ok(())
            | Err(StorageError::Missing | StorageError::Denied(_) | StorageError::Unusable(_)) => {
                return;
            }
            Err(error) => {
                log::debug!("cannot remove {}/{}: {error}", marker.directory, marker.file)
            }
        }
        std::thread::sleep(REMOVAL_DELAY * (1 << attempt));
    }
}
