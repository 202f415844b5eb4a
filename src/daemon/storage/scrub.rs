//! Scrubbing: verifies local replicas, and reports lost ones to the state machine for repair.
//!
//! The `scrub` thread verifies every replica once per period, spreading the reads evenly over it.
//! The `fsck` command verifies them all at full speed.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use dlc_protocol::CHUNK_MAX;
use dlc_protocol::client::{FolderCopies, NodeRequest, Reply, SURVEY_FOLDERS};
use dlc_protocol::types::{BlobId, Time};

use crate::Shared;
use crate::counters::{add, count};
use crate::node_request::{CoreRequest, ask};
use crate::storage::disk::{Blobs, DiskError};
use crate::worker::priority::Priority;

const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a sleeping scrubber checks for shutdown.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(crate) struct CopyChecker {
    pub(crate) blobs: Arc<Blobs>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) core_requests: Sender<CoreRequest>,
}

impl CopyChecker {
    /// Lists the replicas that the state machine expects in one shard. Returns `None` on timeout.
    pub(crate) fn folder_copies(&self, folder: u8) -> Option<FolderCopies> {
        let request = NodeRequest::FolderCopies(folder).into();
        let request = |reply| CoreRequest::Request { request, reply };
        match ask(&self.core_requests, request) {
            Some(Reply::FolderCopies(held)) => Some(held),
            _ => None,
        }
    }

    /// Reads a replica to the end, and reports it to the state machine if it is lost.
    ///
    /// The inner result is the state of the replica. `on_read` is called with the size of each
    /// read. If it fails, the check is aborted and its error becomes the outer result.
    pub(crate) fn check<E>(
        &self,
        blob: BlobId,
        mut on_read: impl FnMut(u64) -> Result<(), E>,
    ) -> Result<Result<(), DiskError>, E> {
        let mut reader = match self.blobs.open_checked(blob) {
            Ok(reader) => reader,
            // The file was deleted after the replicas were listed.
            Err(DiskError::NoBlob(_)) if !self.is_listed(blob) => return Ok(Ok(())),
            Err(error) => return Ok(Err(self.report(blob, error))),
        };
        reader.forget_cached();
        let mut buffer = vec![0; CHUNK_MAX.min(reader.left() as usize)];
        loop {
            match reader.read(&mut buffer) {
                Ok(0) => break,
                Ok(count) => on_read(count as u64)?,
                Err(error) => return Ok(Err(self.report(blob, error))),
            }
        }
        // Avoid polluting the page cache with cold files.
        reader.forget_cached();
        count(&self.shared.counters.copies_checked);
        add(&self.shared.counters.copy_bytes_checked, reader.trailer().bytes);
        Ok(Ok(()))
    }

    /// Whether the state machine lists `blob` among this node's replicas.
    fn is_listed(&self, blob: BlobId) -> bool {
        let folder = (blob.counter % u64::from(SURVEY_FOLDERS)) as u8;
        let listed = self.folder_copies(folder);
        listed.is_some_and(|listed| listed.copies.iter().any(|(held, _)| *held == blob))
    }

    /// Notifies the state machine if `error` means that the replica is lost. Returns `error`.
    pub(crate) fn report(&self, blob: BlobId, error: DiskError) -> DiskError {
        if error.is_loss() {
            // A missing blob has usually just been deleted, which is not an error.
            if !matches!(error, DiskError::NoBlob(_)) {
                count(&self.shared.counters.blobs_corrupt);
                log::error!("{error}");
            }
            // Fails only under overload or during shutdown. The next check reports it again.
            let report = CoreRequest::Corrupt(blob);
            let _ = self.core_requests.send_timeout(report, SEND_TIMEOUT);
        }
        error
    }

    /// Runs the `scrub` thread, which verifies every replica once per `period` until shutdown.
    ///
    /// The caller picks `first_shard` at random, so that a node that restarts often still covers
    /// all shards.
    pub(crate) fn scrub(self, period: Duration, first: u8) -> Result<(), String> {
        Priority::Copying.apply();
        let slot = period / u32::from(SURVEY_FOLDERS);
        let mut folder = first;
        let mut begun = self.shared.clock.now();
        while self.scrub_folder(folder, begun, slot).is_ok() {
            folder = folder.wrapping_add(1);
            // If the disk cannot keep up with the period, the next shard starts immediately.
            begun = self.shared.clock.now().max(begun + slot);
        }
        Ok(())
    }

    /// Verifies the replicas of one shard, pacing the reads over `slot`.
    fn scrub_folder(&self, folder: u8, begun: Time, slot: Duration) -> Result<(), Stopping> {
        let copies = self.folder_copies(folder).unwrap_or_default().copies;
        let total: u64 = copies.iter().map(|(_, bytes)| bytes).sum();
        let mut done = 0;
        for (blob, _) in copies {
            let checked = self.check(blob, |bytes| {
                done += bytes;
                let part = done as f64 / total.max(1) as f64;
                self.wait_until(begun + slot.mul_f64(part.min(1.0)))
            })?;
            // `report_if_lost` has already logged corrupt replicas.
            if let Err(error) = checked
                && !matches!(error, DiskError::Corrupt { .. })
            {
                log::warn!("scrub: {error}");
            }
        }
        self.wait_until(begun + slot)
    }

    fn wait_until(&self, due: Time) -> Result<(), Stopping> {
        loop {
            if self.shared.supervisor.is_stopping() {
                return Err(Stopping);
            }
            let left = due.since(self.shared.clock.now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(STOP_CHECK_INTERVAL));
        }
    }
}

/// The scrub was interrupted by shutdown.
struct Stopping;
