//! The `fetch-N` threads: replicate blobs from other nodes to the local disk.
//!
//! There are two pools. One repairs under-replicated files, and is throttled while this node runs
//! inference. The other fetches new files, for which clients are waiting. SDFS decides which blobs
//! to fetch.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use dlc_node::io::NodeEvent;
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::Time;
use dlc_transport::Dialer;
use dlc_transport::pull::{PullError, PullSink, Puller};

use super::throttle::Throttle;
use crate::Shared;
use crate::storage::disk::{BlobBatch, BlobWriter, Blobs, DiskError};

/// Number of threads in each pool.
pub(crate) const FETCHERS: usize = 2;
/// Capacity of each pool's request channel.
pub(crate) const ORDERS_MAX: usize = 64;
/// Interval of the progress reports to the state machine.
const PROGRESS_PERIOD: Duration = Duration::from_millis(500);

pub(crate) fn run(
    orders: Receiver<Vec<Located>>,
    blobs: Arc<Blobs>,
    shared: Arc<Shared>,
    share: u32,
    results: Sender<NodeEvent>,
) -> Result<(), String> {
    for order in orders {
        let is_here = |it: &Located| blobs.keeps(it.blob.id, it.blob.digest);
        let (here, new): (Vec<Located>, Vec<Located>) = order.into_iter().partition(is_here);
        let throttle = Throttle::new(&shared, share);
        let copied = copy(&new, &blobs, &shared, throttle, &results).unwrap_or_else(|error| {
            log::warn!("cannot store fetched replicas: {error}");
            vec![false; new.len()]
        });
        let here = here.into_iter().map(|located| (located.blob.id, true));
        let new = new.iter().map(|located| located.blob.id).zip(copied);
        let fetched = NodeEvent::Fetched(here.chain(new).collect());
        if results.send(fetched).is_err() {
            break;
        }
    }
    Ok(())
}

/// Fetches blobs, and returns for each whether it is now durable on the local disk.
fn copy(
    new: &[Located],
    blobs: &Blobs,
    shared: &Shared,
    throttle: Throttle<'_>,
    results: &Sender<NodeEvent>,
) -> Result<Vec<bool>, DiskError> {
    let (batch, untold) = (blobs.batch()?, (0, shared.clock.now()));
    let mut copies =
        NewCopies { new, blobs, shared, throttle, results, untold, writer: None, batch };
    let mut copied = Vec::with_capacity(new.len());
    let mut reader =
        Puller::new(Dialer::new(shared.keyring.clone(), None), Some(shared.me.clone()));
    for result in reader.read(new, &mut copies) {
        if let Err(PullError::Sink(why)) = &result {
            log::warn!("cannot store a fetched replica: {why}");
        }
        copied.push(result.is_ok());
    }
    copies.batch.finish()?;
    Ok(copied)
}

/// Writes fetched replicas to disk as they arrive.
struct NewCopies<'a> {
    new: &'a [Located],
    blobs: &'a Blobs,
    shared: &'a Shared,
    throttle: Throttle<'a>,
    results: &'a Sender<NodeEvent>,
    /// Bytes received since the last progress report, and the time of that report.
    untold: (u64, Time),
    writer: Option<BlobWriter<'a>>,
    batch: BlobBatch<'a>,
}

impl PullSink for NewCopies<'_> {
    fn begin(&mut self, number: usize, bytes: u64) -> Result<(), String> {
        // Drop any partial replica first, to release its disk reservation.
        self.writer = None;
        let blob = &self.new[number].blob;
        let created = self.blobs.create(blob.id, &blob.name, bytes);
        self.writer = Some(created.map_err(|error| error.to_string())?);
        Ok(())
    }

    fn add(&mut self, _: usize, bytes: &[u8]) -> Result<(), String> {
        let stopping = self.shared.fail_if_stopping();
        stopping.map_err(|error| error.to_string())?;
        let writer = self.writer.as_mut().expect("`begin` was called");
        writer.write(bytes).map_err(|error| error.to_string())?;
        self.untold.0 += bytes.len() as u64;
        let now = self.shared.clock.now();
        if self.untold.1 + PROGRESS_PERIOD <= now
            && self.results.try_send(NodeEvent::Fetching(self.untold.0)).is_ok()
        {
            self.untold = (0, now);
        }
        self.throttle.pause();
        Ok(())
    }

    fn end(&mut self, _: usize) -> Result<(), String> {
        let writer = self.writer.take().expect("`begin` was called");
        let added = self.batch.add(writer);
        added.map(drop).map_err(|error| error.to_string())
    }
}
