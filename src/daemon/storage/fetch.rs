//! The `fetch-N` threads: replicate blobs from other nodes to the local disk.
//!
//! There are two pools. One repairs under-replicated files, and is throttled while this node runs
//! inference. The other fetches new files, for which clients are waiting. SDFS decides which blobs
//! to fetch.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use dlc_node::io::NodeEvent;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::types::Time;
use dlc_transport::Dialer;
use dlc_transport::pull::{PullError, PullSink, Puller};

use super::throttle::Throttle;
use crate::disk::{BlobBatch, BlobStore, BlobWriter, DiskError};
use crate::shared::Shared;

/// Number of threads in each pool.
pub(crate) const POOL_THREADS: usize = 2;
/// Capacity of each pool's request channel.
pub(crate) const REQUESTS_MAX: usize = 64;
/// Interval of the progress reports to the state machine.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn run(
    requests: Receiver<Vec<LocatedBlob>>,
    blobs: Arc<BlobStore>,
    shared: Arc<Shared>,
    duty_cycle: u32,
    results: Sender<NodeEvent>,
) -> Result<(), String> {
    for request in requests {
        let is_present = |it: &LocatedBlob| blobs.contains_durable(it.blob.id, it.blob.digest);
        let (present, missing): (Vec<LocatedBlob>, Vec<LocatedBlob>) =
            request.into_iter().partition(is_present);
        let throttle = Throttle::new(&shared, duty_cycle);
        let stored =
            fetch_blobs(&missing, &blobs, &shared, throttle, &results).unwrap_or_else(|error| {
                log::warn!("cannot store fetched replicas: {error}");
                vec![false; missing.len()]
            });
        let present = present.into_iter().map(|located| (located.blob.id, true));
        let missing = missing.iter().map(|located| located.blob.id).zip(stored);
        let fetched = NodeEvent::Fetched(present.chain(missing).collect());
        if results.send(fetched).is_err() {
            break;
        }
    }
    Ok(())
}

/// Fetches blobs, and returns for each whether it is now durable on the local disk.
fn fetch_blobs(
    missing: &[LocatedBlob],
    blobs: &BlobStore,
    shared: &Shared,
    throttle: Throttle<'_>,
    results: &Sender<NodeEvent>,
) -> Result<Vec<bool>, DiskError> {
    let batch = blobs.batch()?;
    let unreported = (0, shared.clock.now());
    let mut sink =
        ReplicaSink { missing, blobs, shared, throttle, results, unreported, writer: None, batch };
    let mut stored = Vec::with_capacity(missing.len());
    let mut puller =
        Puller::new(Dialer::new(shared.keyring.clone(), None), Some(shared.me.clone()));
    for result in puller.read(missing, &mut sink) {
        if let Err(PullError::Sink(reason)) = &result {
            log::warn!("cannot store a fetched replica: {reason}");
        }
        stored.push(result.is_ok());
    }
    sink.batch.commit()?;
    Ok(stored)
}

/// Writes fetched replicas to disk as they arrive.
struct ReplicaSink<'a> {
    missing: &'a [LocatedBlob],
    blobs: &'a BlobStore,
    shared: &'a Shared,
    throttle: Throttle<'a>,
    results: &'a Sender<NodeEvent>,
    /// Bytes received since the last progress report, and the time of that report.
    unreported: (u64, Time),
    writer: Option<BlobWriter<'a>>,
    batch: BlobBatch<'a>,
}

impl PullSink for ReplicaSink<'_> {
    fn begin(&mut self, index: usize, bytes: u64) -> Result<(), String> {
        // Drop any partial replica first, to release its disk reservation.
        self.writer = None;
        let blob = &self.missing[index].blob;
        let created = self.blobs.create(blob.id, &blob.name, bytes);
        self.writer = Some(created.map_err(|error| error.to_string())?);
        Ok(())
    }

    fn append(&mut self, _: usize, bytes: &[u8]) -> Result<(), String> {
        let stopping = self.shared.fail_if_stopping();
        stopping.map_err(|error| error.to_string())?;
        let writer = self.writer.as_mut().expect("`begin` was called");
        writer.write(bytes).map_err(|error| error.to_string())?;
        self.unreported.0 += bytes.len() as u64;
        let now = self.shared.clock.now();
        if self.unreported.1 + PROGRESS_INTERVAL <= now
            && self.results.try_send(NodeEvent::FetchProgress(self.unreported.0)).is_ok()
        {
            self.unreported = (0, now);
        }
        self.throttle.pause();
        Ok(())
    }

    fn finish(&mut self, _: usize) -> Result<(), String> {
        let writer = self.writer.take().expect("`begin` was called");
        let added = self.batch.add(writer);
        added.map(drop).map_err(|error| error.to_string())
    }
}
