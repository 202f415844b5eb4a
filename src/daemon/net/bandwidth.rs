//! The `bandwidth` thread: detects whether this machine is behind a slow link (guarantee P17).
//!
//! A slow transfer does not reveal which end is the bottleneck, and a node that receives no files
//! would never notice that its link has recovered. The node therefore probes actively, downloading
//! samples from several machines in parallel. It does so only during sustained transfers, or while
//! it is marked slow.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dlc_node::io::NodeEvent;
use dlc_protocol::client::{NodeRequest, Reply};
use dlc_protocol::peer::{BlobRequest, Purpose};
use dlc_protocol::types::Time;
use dlc_protocol::{Frame, WireError, read_frame, send_message, write_chunk};
use dlc_transport::dial;
use dlc_transport::secure::Channel;

use crate::disk::BlobStore;
use crate::driver_request::{DriverRequest, call_driver};
use crate::shared::Shared;
use crate::storage::incoming::ActiveUploads;

/// A link is slow if fewer bytes than this arrive within [`SAMPLE_TIME`].
const SAMPLE_BYTES: usize = 512 << 10;
const SAMPLE_TIME: Duration = Duration::from_millis(500);
const SAMPLE_CHUNK: usize = 16 << 10;
const SENDERS_MAX: usize = 3;
/// Generous, because queueing on a saturated link delays packets by seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Transfers count as sustained if writes are pending at two consecutive polls this far apart.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval between measurements.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct BandwidthMonitor {
    pub(crate) shared: Arc<Shared>,
    pub(crate) blobs: Arc<BlobStore>,
    pub(crate) uploads: Arc<ActiveUploads>,
    /// Slow-link events, to `node`.
    pub(crate) messages: Sender<NodeEvent>,
    pub(crate) driver_requests: Sender<DriverRequest>,
}

impl BandwidthMonitor {
    /// Runs until `stop` is closed.
    pub(crate) fn run(&self, stop: &Receiver<()>) {
        let mut is_slow = false;
        let mut is_busy = false;
        let mut next_measurement = Time(0);
        let blobs = &self.blobs;
        let clock = self.shared.clock;
        while stop.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let was_busy = std::mem::replace(&mut is_busy, blobs.has_pending_writes());
            if clock.now() < next_measurement || !(is_slow || was_busy && is_busy) {
                continue;
            }
            let started = clock.now();
            let written = blobs.bytes_written();
            next_measurement =
                started + if is_slow { 3 * MEASUREMENT_INTERVAL } else { MEASUREMENT_INTERVAL };
            let Some(sampled) = self.measure() else { continue };
            // File transfers compete with the samples, so their bytes count too. A slow node
            // ignores them, because they may come from its own machine.
            let window_fraction =
                SAMPLE_TIME.div_duration_f64(clock.now().since(started).max(SAMPLE_TIME));
            let file_bytes = if is_slow {
                0.0
            } else {
                (blobs.bytes_written() - written) as f64 * window_fraction
            };
            if is_slow != (sampled + (file_bytes as usize) < SAMPLE_BYTES) {
                is_slow = !is_slow;
                // Fails only during shutdown.
                let _ = self.messages.send(NodeEvent::SlowLink(is_slow));
                if is_slow {
                    // The senders fail over to the next nodes in their chains.
                    self.uploads.abort_remote();
                }
            }
        }
    }

    /// The total bytes received from other machines in [`SAMPLE_TIME`], or `None` if none responds.
    fn measure(&self) -> Option<usize> {
        let request = NodeRequest::Members.into();
        let request = |reply| DriverRequest::Request { request, reply };
        let Reply::Members(mut members) = call_driver(&self.driver_requests, request)? else {
            return None;
        };
        let local_ip = self.shared.advertised_addr.read().ip();
        members
            .retain(|it| it.reachable && it.addr.ip() != local_ip && !it.addr.ip().is_loopback());
        members.sort_by_key(|it| it.slow);
        std::thread::scope(|scope| {
            let start = |addr| {
                std::thread::Builder::new()
                    .spawn_scoped(scope, move || receive_sample(addr, &self.shared))
            };
            let threads =
                Vec::from_iter(members.iter().take(SENDERS_MAX).flat_map(|it| start(it.addr)));
            threads.into_iter().filter_map(|it| it.join().ok()?.ok()).reduce(|a, b| a + b)
        })
    }
}

fn receive_sample(from: SocketAddr, shared: &Shared) -> Result<usize, WireError> {
    let mut channel = dial(from, Purpose::Blobs, &shared.keyring, CONNECT_TIMEOUT, SAMPLE_TIME)?;
    send_message(&mut channel, &BlobRequest::BandwidthProbe)?;
    let deadline = shared.clock.now() + SAMPLE_TIME;
    let mut bytes = 0;
    while bytes < SAMPLE_BYTES && shared.clock.now() < deadline {
        match read_frame(&mut channel) {
            Ok(Frame::Chunk(chunk)) => bytes += chunk.len(),
            Err(error) if shared.clock.now() < deadline => return Err(error),
            _ => break,
        }
    }
    Ok(bytes)
}

/// Serves a [`BlobRequest::BandwidthProbe`].
pub(crate) fn send_sample(channel: &mut Channel) -> Result<(), WireError> {
    for _ in 0..SAMPLE_BYTES / SAMPLE_CHUNK {
        write_chunk(channel, &[0; SAMPLE_CHUNK])?;
    }
    Ok(std::io::Write::flush(channel)?)
}
