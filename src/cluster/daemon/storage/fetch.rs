//! The `fetch-N` threads: replicate [blobs](dlc_types::Blob) from other nodes to the
//! local disk.
//!
//! There are two pools. One repairs under-replicated files, and is throttled while this node runs
//! inference. The other fetches new files, for which clients are waiting. SDFS decides which blobs
//! to fetch. If a request names no node to fetch from, the blob is a model file that has lost all
//! its replicas. This node's model directory (`--models`) may still have a copy.

use std::io::BufRead as _;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use dlc_node::io::NodeEvent;
use dlc_transport::Dialer;
use dlc_transport::pull::{PullSink, Puller};
use dlc_types::{Blob, LocatedBlob, Time};

use super::throttle::Throttle;
use crate::disk::{BlobBatch, BlobStore, BlobWriter, DiskError};
use crate::shared::Shared;
use crate::worker::local_models::LocalModels;

/// Number of threads in each of the two pools that fetch replicas: for repairs, and for new files.
pub(crate) const POOL_THREADS: usize = 2;
/// Capacity of the request channel of each pool of `fetch-N` threads.
pub(crate) const REQUESTS_MAX: usize = 64;
/// Interval of the progress reports to the state machine.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Runs one `fetch-N` thread. `duty_cycle` is the percentage of the time that it may work while
/// this node runs inference.
pub(crate) fn run(
    requests: Receiver<Vec<LocatedBlob>>,
    blobs: Arc<BlobStore>,
    models: &LocalModels,
    shared: Arc<Shared>,
    duty_cycle: u32,
    results: Sender<NodeEvent>,
) {
    for request in requests {
        for LocatedBlob { blob, .. } in request.iter().filter(|file| file.holders.is_empty()) {
            if let Err(error) = restore_model_file(blob, models, &blobs) {
                log::warn!("cannot restore {} from the model directory: {error}", blob.name);
            }
        }
        let is_present =
            |file: &LocatedBlob| blobs.contains_durable(file.blob.id, file.blob.digest);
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
}

/// Stores a replica of `blob`, if the model directory has its content.
fn restore_model_file(
    blob: &Blob,
    models: &LocalModels,
    blobs: &BlobStore,
) -> Result<(), DiskError> {
    if blobs.contains_durable(blob.id, blob.digest) {
        return Ok(());
    }
    let Some(content) = models.find(blob) else {
        return Ok(());
    };
    let mut writer = blobs.create(blob.id, &blob.name, blob.bytes)?;
    let mut reader = content.reader();
    // After a failure to read, the digest below differs.
    while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
        let count = chunk.len();
        writer.write(chunk)?;
        reader.consume(count);
    }
    if writer.finish()? != blob.digest {
        return blobs.remove(&[blob.id]);
    }
    log::info!("restored {}, which had no replica, from the model directory", blob.name);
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
    let mut sink = ReplicaSink {
        missing,
        blobs,
        shared,
        throttle,
        results,
        unreported_bytes: 0,
        reported_at: shared.clock.now(),
        writer: None,
        batch,
    };
    let dialer = Dialer::for_member(shared.keyring.clone());
    let pulled = Puller::new(dialer, Some(shared.me.clone())).read(missing, &mut sink);
    if let Some(error) = pulled.sink_error {
        log::warn!("cannot store a fetched replica: {error}");
    }
    sink.batch.commit()?;
    // For small files, the commit is most of the work.
    sink.throttle.pause();
    Ok(pulled.results.iter().map(Result::is_ok).collect())
}

/// Why a fetch was aborted.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("this node is shutting down")]
    Stopping,
}

/// Writes fetched replicas to disk as they arrive.
struct ReplicaSink<'a> {
    missing: &'a [LocatedBlob],
    blobs: &'a BlobStore,
    shared: &'a Shared,
    throttle: Throttle<'a>,
    results: &'a Sender<NodeEvent>,
    /// Bytes received since the last progress report.
    unreported_bytes: u64,
    reported_at: Time,
    writer: Option<BlobWriter<'a>>,
    batch: BlobBatch<'a>,
}

impl PullSink for ReplicaSink<'_> {
    type Error = FetchError;

    fn begin(&mut self, index: usize, bytes: u64) -> Result<(), FetchError> {
        // Drop any partial replica first, to release its disk reservation.
        self.writer = None;
        let blob = &self.missing[index].blob;
        self.writer = Some(self.blobs.create(blob.id, &blob.name, bytes)?);
        Ok(())
    }

    fn append(&mut self, _: usize, bytes: &[u8]) -> Result<(), FetchError> {
        if self.shared.supervisor.is_stopping() {
            return Err(FetchError::Stopping);
        }
        self.writer.as_mut().expect("`begin` was called").write(bytes)?;
        self.unreported_bytes += bytes.len() as u64;
        let now = self.shared.clock.now();
        if self.reported_at + PROGRESS_INTERVAL <= now
            && self.results.try_send(NodeEvent::FetchProgress(self.unreported_bytes)).is_ok()
        {
            self.unreported_bytes = 0;
            self.reported_at = now;
        }
        self.throttle.pause();
        Ok(())
    }

    fn finish(&mut self, _: usize) -> Result<(), FetchError> {
        let writer = self.writer.take().expect("`begin` was called");
        self.batch.add(writer)?;
        Ok(())
    }
}
