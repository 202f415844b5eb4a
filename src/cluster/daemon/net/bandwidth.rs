//! The `bandwidth` thread: detects whether this machine is behind a slow link. SDFS then avoids the
//! machine for new replicas, so that it at most doubles the median latency of other machines'
//! `put`s.
//!
//! A slow transfer does not reveal which end is the bottleneck, and a node that receives no files
//! would never notice that its link has recovered. The node therefore measures actively,
//! downloading samples from several random machines in parallel. It does so only while it keeps
//! receiving SDFS replicas, or while it is marked slow.
//!
//! A busy processor must not look like a slow link, at either end:
//!
//! - The sender hands the whole sample to its kernel in one write, and the measurement starts with
//!   the first byte. From then on the sending process need not run.
//! - The receiver waits in short ticks, and counts a late wakeup as only one tick.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dlc_messages::client::{NodeRequest, Reply};
use dlc_messages::peer::{BlobRequest, Purpose};
use dlc_messages::{CHUNK_MAX, WireError, send_message, write_chunk};
use dlc_node::io::NodeEvent;
use dlc_transport::dial;
use dlc_transport::secure::Channel;
use dlc_types::{Rng, Time};
use socket2::SockRef;

use crate::disk::BlobStore;
use crate::driver_request::{DriverRequest, call_driver};
use crate::shared::Shared;
use crate::storage::incoming::ActiveUploads;

/// A link is slow if it delivers fewer bytes per second than this.
const RATE_MIN: f64 = (1 << 20) as f64;
/// Size of the test data for one measurement. A [`Channel`] sends this much in one system call.
const SAMPLE_BYTES: usize = CHUNK_MAX;
/// Maximum time to wait for the test data. The rate is then computed from the bytes received so
/// far.
const SAMPLE_TIME: Duration = Duration::from_millis(500);
/// Timeout of each read of test data, and the most time that one read adds to a measurement.
const TICK: Duration = Duration::from_millis(25);
/// Maximum number of members from which one measurement downloads test data.
const SENDERS_MAX: usize = 3;
/// Timeout for connecting to the sender of the test data. It is generous, because queueing on a
/// saturated link delays packets by seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks for incoming blobs. Transfers count as sustained if writes are pending
/// at two consecutive checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval between measurements.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct BandwidthMonitor {
    pub(crate) shared: Arc<Shared>,
    pub(crate) blobs: Arc<BlobStore>,
    pub(crate) uploads: Arc<ActiveUploads>,
    /// The channel on which the `node` thread learns that the link has become slow or has
    /// recovered.
    pub(crate) messages: Sender<NodeEvent>,
    pub(crate) driver_requests: Sender<DriverRequest>,
}

impl BandwidthMonitor {
    /// Runs until `stop` is closed.
    pub(crate) fn run(&self, mut rng: Rng, stop: &Receiver<()>) {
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
            let Some(mut rate) = self.measure(&mut rng) else { continue };
            // File transfers compete with the samples, so their bytes count too. A slow node
            // ignores them, because they may come from its own machine.
            if !is_slow {
                let elapsed = clock.now().since(started).max(SAMPLE_TIME);
                rate += (blobs.bytes_written() - written) as f64 / elapsed.as_secs_f64();
            }
            if is_slow != (rate < RATE_MIN) {
                is_slow = !is_slow;
                // Fails only during shutdown.
                let _ = self.messages.send(NodeEvent::SlowLink(is_slow));
                if is_slow {
                    // The senders fail over to the next nodes in their replication chains.
                    self.uploads.abort_remote();
                }
            }
        }
    }

    /// Downloads test data from other machines, and returns the total rate in bytes per second, or
    /// `None` if none responds.
    fn measure(&self, rng: &mut Rng) -> Option<f64> {
        let request = NodeRequest::Members.into();
        let request = |reply| DriverRequest::Request { request: Box::new(request), reply };
        let Reply::Members(mut members) = call_driver(&self.driver_requests, request)? else {
            return None;
        };
        let local_ip = self.shared.advertised_addr.read().ip();
        members.retain(|member| {
            member.reachable && member.addr.ip() != local_ip && !member.addr.ip().is_loopback()
        });
        // A random choice spreads the load, and does not depend on the same few members each time.
        members.sort_by_cached_key(|member| (member.slow, rng.next_u64()));
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for member in members.iter().take(SENDERS_MAX) {
                let addr = member.addr;
                let spawned = std::thread::Builder::new()
                    .spawn_scoped(scope, move || receive_sample(addr, &self.shared));
                if let Ok(thread) = spawned {
                    threads.push(thread);
                }
            }
            threads.into_iter().filter_map(|thread| thread.join().ok()?.ok()).reduce(|a, b| a + b)
        })
    }
}

/// Requests test data, and returns the rate at which it arrives, in bytes per second.
fn receive_sample(from: SocketAddr, shared: &Shared) -> Result<f64, WireError> {
    let keyring = &shared.keyring;
    let mut channel = dial(from, Purpose::MemberBlobs, keyring, CONNECT_TIMEOUT, CONNECT_TIMEOUT)?;
    send_message(&mut channel, &BlobRequest::BandwidthTest)?;
    // Count the ciphertext, because a whole encrypted record may take longer than the measurement.
    let stream = &**channel.stream();
    // Wait for the first byte.
    stream.peek(&mut [0])?;
    stream.set_read_timeout(Some(TICK))?;
    Ok(measure_rate(stream, || shared.clock.now())?)
}

/// Reads the test data from `stream`, whose reads time out after [`TICK`], and returns its rate in
/// bytes per second.
fn measure_rate(mut stream: impl Read, now: impl Fn() -> Time) -> io::Result<f64> {
    let mut buffer = vec![0; SAMPLE_BYTES];
    let mut bytes = 0;
    let mut waited = Duration::ZERO;
    while bytes < SAMPLE_BYTES && waited < SAMPLE_TIME {
        let started = now();
        match stream.read(&mut buffer) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => bytes += count,
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
        waited += now().since(started).min(TICK);
    }
    Ok(bytes as f64 / waited.as_secs_f64())
}

/// Serves a [`BlobRequest::BandwidthTest`].
pub(crate) fn send_sample(channel: &mut Channel) -> Result<(), WireError> {
    // Linux caps this value, by default at 208 KiB, and then doubles it.
    SockRef::from(&**channel.stream()).set_send_buffer_size(SAMPLE_BYTES)?;
    write_chunk(channel, &vec![0; SAMPLE_BYTES])?;
    Ok(channel.flush()?)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A socket whose reads all take the same time, and return the same number of bytes.
    struct SteadySocket<'a> {
        now: &'a Cell<Time>,
        read_time: Duration,
        read_bytes: usize,
    }

    impl Read for SteadySocket<'_> {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            self.now.set(self.now.get() + self.read_time);
            match self.read_bytes {
                0 => Err(ErrorKind::WouldBlock.into()),
                count => Ok(count),
            }
        }
    }

    fn is_slow(read_bytes: usize, read_time: Duration) -> bool {
        let now = Cell::new(Time(0));
        let socket = SteadySocket { now: &now, read_time, read_bytes };
        measure_rate(socket, || now.get()).expect("the socket stays open") < RATE_MIN
    }

    #[test]
    fn a_link_is_slow_below_one_mebibyte_per_second() {
        let millisecond = Duration::from_millis(1);
        assert!(!is_slow(1_100, millisecond));
        assert!(is_slow(1_000, millisecond));
        assert!(is_slow(0, TICK));
    }

    #[test]
    fn a_receiver_that_wakes_up_late_to_a_full_window_is_not_slow() {
        assert!(!is_slow(64 << 10, Duration::from_secs(1)));
    }
}
