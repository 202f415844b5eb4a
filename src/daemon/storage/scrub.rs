//! Checks the copies on this node's disk, and tells the core which ones are lost, so that it
//! repairs them.
//!
//! The thread `scrub` checks all copies again and again, spread evenly over its period. The command
//! `fsck` checks them at once.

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
/// How often a waiting scrub checks whether the process stops.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(crate) struct CopyChecker {
    pub(crate) blobs: Arc<Blobs>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) core_requests: Sender<CoreRequest>,
}

impl CopyChecker {
    /// Lists the copies in one folder. Returns `None` if the core does not answer in time.
    pub(crate) fn folder_copies(&self, folder: u8) -> Option<FolderCopies> {
        let request = NodeRequest::FolderCopies(folder).into();
        let request = |reply| CoreRequest::Request { request, reply };
        match ask(&self.core_requests, request) {
            Some(Reply::FolderCopies(held)) => Some(held),
            _ => None,
        }
    }

    /// Reads a copy to its end, and tells the core if it is lost. The inner result is the state of
    /// the copy. `on_read` gets the number of bytes after each read, and ends the check if it
    /// returns an error: that is the outer result.
    pub(crate) fn check<E>(
        &self,
        blob: BlobId,
        mut on_read: impl FnMut(u64) -> Result<(), E>,
    ) -> Result<Result<(), DiskError>, E> {
        let mut reader = match self.blobs.open_checked(blob) {
            Ok(reader) => reader,
            // The file was deleted after the copies were listed.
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
        // Otherwise the check would fill the page cache with files that nobody else reads.
        reader.forget_cached();
        count(&self.shared.counters.copies_checked);
        add(&self.shared.counters.copy_bytes_checked, reader.trailer().bytes);
        Ok(Ok(()))
    }

    /// Returns whether the core lists `blob` as a copy of this node.
    fn is_listed(&self, blob: BlobId) -> bool {
        let folder = (blob.counter % u64::from(SURVEY_FOLDERS)) as u8;
        let listed = self.folder_copies(folder);
        listed.is_some_and(|listed| listed.copies.iter().any(|(held, _)| *held == blob))
    }

    /// Tells the core if `error` means that the copy is lost. Returns the error.
    pub(crate) fn report(&self, blob: BlobId, error: DiskError) -> DiskError {
        if error.is_loss() {
            // A missing blob is usually one that was deleted, which is not an error.
            if !matches!(error, DiskError::NoBlob(_)) {
                count(&self.shared.counters.blobs_corrupt);
                log::error!("{error}");
            }
            // The send fails only if the core is overloaded or stops. The next check reports again.
            let report = CoreRequest::Corrupt(blob);
            let _ = self.core_requests.send_timeout(report, SEND_TIMEOUT);
        }
        error
    }

    /// Runs the thread `scrub`: checks every copy once in each `period`, until the process stops.
    /// The caller draws the folder `first` at random, so that a node which restarts often still
    /// checks every folder.
    pub(crate) fn scrub(self, period: Duration, first: u8) -> Result<(), String> {
        Priority::Copying.apply();
        let slot = period / u32::from(SURVEY_FOLDERS);
        let mut folder = first;
        let mut begun = self.shared.clock.now();
        while self.scrub_folder(folder, begun, slot).is_ok() {
            folder = folder.wrapping_add(1);
            // If the disk is too slow for the period, the next folder begins at once.
            begun = self.shared.clock.now().max(begun + slot);
        }
        Ok(())
    }

    /// Checks the copies of one folder, spread over the time `slot`.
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
            // `report` has logged the corrupt ones.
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

/// The process stops, and with it the scrub.
struct Stopping;
