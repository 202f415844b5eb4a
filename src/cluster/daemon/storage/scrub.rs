//! Scrubbing: verifies local replicas, and reports lost ones to the state machine for repair.
//!
//! A node starts without opening its replicas, so the `scrub` thread first checks all their
//! *trailers*, the metadata at the end of each file. It then verifies every replica once per
//! period, spreading the reads evenly over it. The `fsck` command verifies them all at full speed.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Sender;
use dlc_messages::client::{BLOB_SHARDS, NodeRequest, Reply, ShardReplicas};
use dlc_messages::{CHUNK_MAX, Counter};
use dlc_types::{BlobId, Time};

use crate::disk::{BlobStore, DiskError};
use crate::driver_request::{DriverRequest, call_driver};
use crate::shared::Shared;

const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a sleeping scrubber checks for shutdown.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The result of verifying one replica.
pub(crate) enum Verdict {
    Intact,
    /// The file was deleted after the replicas were listed.
    Deleted,
    /// The replica is corrupt, missing or unreadable.
    Failed(DiskError),
}

/// Gives access to this node's SDFS replicas, verifies them, and reports lost replicas for repair.
#[derive(Clone)]
pub(crate) struct Scrubber {
    pub(crate) blobs: Arc<BlobStore>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) driver_requests: Sender<DriverRequest>,
}

impl Scrubber {
    /// Lists the replicas that the state machine expects in one shard (subdirectory of the blob
    /// store). Returns `None` on timeout.
    pub(crate) fn shard_replicas(&self, shard: u8) -> Option<ShardReplicas> {
        let request = NodeRequest::ShardReplicas(shard).into();
        let request = |reply| DriverRequest::Request { request: Box::new(request), reply };
        match call_driver(&self.driver_requests, request) {
            Some(Reply::ShardReplicas(listing)) => Some(listing),
            _ => None,
        }
    }

    /// Reads a replica to the end, and reports it to the state machine if it is lost.
    ///
    /// `on_read` is called with the size of each read. If it fails, the check stops and returns
    /// that error.
    pub(crate) fn verify<E>(
        &self,
        blob: BlobId,
        mut on_read: impl FnMut(u64) -> Result<(), E>,
    ) -> Result<Verdict, E> {
        let mut reader = match self.blobs.open_checked(blob) {
            Ok(reader) => reader,
            Err(DiskError::BlobNotFound(_)) if !self.is_listed(blob) => {
                return Ok(Verdict::Deleted);
            }
            Err(error) => return Ok(Verdict::Failed(self.report_if_lost(blob, error))),
        };
        reader.evict_from_page_cache();
        let mut buffer = vec![0; CHUNK_MAX.min(reader.remaining() as usize)];
        loop {
            match reader.read(&mut buffer) {
                Ok(0) => break,
                Ok(count) => on_read(count as u64)?,
                Err(error) => return Ok(Verdict::Failed(self.report_if_lost(blob, error))),
            }
        }
        // Avoid polluting the page cache with cold files.
        reader.evict_from_page_cache();
        self.shared.counters.increment(Counter::ReplicasVerified);
        self.shared.counters.add(Counter::ReplicaBytesVerified, reader.trailer().bytes);
        Ok(Verdict::Intact)
    }

    /// Whether the state machine lists `blob` among this node's replicas.
    fn is_listed(&self, blob: BlobId) -> bool {
        let shard = (blob.counter % u64::from(BLOB_SHARDS)) as u8;
        let listed = self.shard_replicas(shard);
        listed.is_some_and(|listed| listed.replicas.iter().any(|(id, _)| *id == blob))
    }

    /// Notifies the state machine if `error` means that the replica is lost. Returns `error`.
    pub(crate) fn report_if_lost(&self, blob: BlobId, error: DiskError) -> DiskError {
        if error.is_data_loss() {
            self.record_damage(&error);
            // Fails only under overload or during shutdown. The next check reports it again.
            let report = DriverRequest::Corrupt(blob);
            let _ = self.driver_requests.send_timeout(report, SEND_TIMEOUT);
        }
        error
    }

    fn record_damage(&self, error: &DiskError) {
        // A missing blob has usually just been deleted, which is not an error.
        if !matches!(error, DiskError::BlobNotFound(_)) {
            self.shared.counters.increment(Counter::BlobsCorrupt);
            log::error!("{error}");
        }
    }

    /// Opens the replicas that were `listed` at startup, and reports those that are truncated or
    /// cannot be opened. The newest come first, because a crash is most likely to have hit them.
    pub(crate) fn check_trailers(&self, listed: Vec<BlobId>) {
        let count = listed.len();
        for blob in listed.into_iter().rev() {
            if self.shared.supervisor.is_stopping() {
                return;
            }
            let Err(error) = self.blobs.open_unchecked(blob) else {
                continue;
            };
            let is_forbidden = matches!(
                &error,
                DiskError::Io { cause, .. } if cause.kind() == ErrorKind::PermissionDenied
            );
            if error.is_data_loss() || is_forbidden {
                self.record_damage(&error);
                // No timeout: the node may still be replaying its log, and with scrubbing disabled
                // there is no later check. Fails only during shutdown.
                let _ = self.driver_requests.send(DriverRequest::Corrupt(blob));
            } else {
                log::warn!("scrub: {error}");
            }
        }
        if count > 0 {
            log::debug!("checked the trailers of {count} replicas");
        }
    }

    /// Verifies every replica once per `period`, until shutdown.
    ///
    /// The caller picks `first_shard` at random, so that a node that restarts often still covers
    /// all subdirectories of the blob store.
    pub(crate) fn run(self, period: Duration, first_shard: u8) {
        let slot = period / u32::from(BLOB_SHARDS);
        let mut shard = first_shard;
        let mut started = self.shared.clock.now();
        while self.scrub_shard(shard, started, slot).is_ok() {
            shard = shard.wrapping_add(1);
            // If the disk cannot keep up with the period, the next shard starts immediately.
            started = self.shared.clock.now().max(started + slot);
        }
    }

    /// Verifies the replicas in one subdirectory of the blob store, pacing the reads over `slot`.
    fn scrub_shard(&self, shard: u8, started: Time, slot: Duration) -> Result<(), Stopping> {
        let replicas = self.shard_replicas(shard).unwrap_or_default().replicas;
        let total: u64 = replicas.iter().map(|(_, bytes)| bytes).sum();
        let mut done = 0;
        for (blob, _) in replicas {
            let verdict = self.verify(blob, |bytes| {
                done += bytes;
                let fraction = done as f64 / total.max(1) as f64;
                self.wait_until(started + slot.mul_f64(fraction.min(1.0)))
            })?;
            // `report_if_lost` has already logged corrupt replicas.
            if let Verdict::Failed(error) = verdict
                && !matches!(error, DiskError::Corrupt { .. })
            {
                log::warn!("scrub: {error}");
            }
        }
        self.wait_until(started + slot)
    }

    fn wait_until(&self, deadline: Time) -> Result<(), Stopping> {
        loop {
            if self.shared.supervisor.is_stopping() {
                return Err(Stopping);
            }
            let remaining = deadline.since(self.shared.clock.now());
            if remaining.is_zero() {
                return Ok(());
            }
            std::thread::sleep(remaining.min(STOP_CHECK_INTERVAL));
        }
    }
}

/// The scrub was interrupted by shutdown.
struct Stopping;
