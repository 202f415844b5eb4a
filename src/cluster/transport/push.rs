//! Pipelined chain replication of blobs, used by an uploading client and by each forwarding node.
//!
//! The sender streams the blobs to the first target, which forwards them to the next one as they
//! arrive, as in the HDFS write pipeline. A failed target is skipped and replaced by a spare.
//! Targets downstream of it that have not replied are sent everything again, so the sender needs no
//! state besides the blobs. The sans-I/O state machine [`Push`] makes these decisions, and is
//! shared with the simulator.
//!
//! A push uploads blobs to several nodes, its targets.

use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dlc_messages::peer::{BlobHeader, BlobReply, BlobRequest, TargetAck};
use dlc_messages::{CHUNK_MAX, WireError, read_message, send_message, write_chunk};
use dlc_types::failpoints::Failpoint;
use dlc_types::{Digest, failpoints};
use socket2::SockRef;

use crate::Dialer;
use crate::secure::Channel;

/// A receiving node is considered failed if it accepts no data for this long, or acknowledges none.
/// The kernel enforces the latter (`TCP_USER_TIMEOUT`).
pub const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a sender checks whether its last bytes were acknowledged, and whether the push
/// was cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Base time that a receiving node may be silent while it syncs its disk.
const SYNC_TIME: Duration = Duration::from_secs(3);
/// Slowest sync rate that is tolerated, in bytes per second.
const SYNC_RATE_MIN: u64 = 32 << 20;
const SYNC_TIME_PER_FILE: Duration = Duration::from_millis(5);
/// How long to wait for the error message of a target that has stopped reading.
const ERROR_REPLY_TIMEOUT: Duration = Duration::from_millis(300);

/// The nodes that may store replicas of an upload.
#[derive(Clone, Copy, Debug)]
pub struct Targets<'a> {
    /// The candidates, in order of preference.
    pub addresses: &'a [SocketAddr],
    /// How many candidates must store the blobs. The remaining candidates are spares.
    pub replicas: usize,
}

/// The route of one upload connection: each node stores the data and forwards it to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The target to connect to.
    pub head: SocketAddr,
    /// The targets that `head` forwards to.
    pub downstream: Vec<SocketAddr>,
    /// How many of `downstream` must store the blobs.
    pub replicas: usize,
}

/// The replication state of one upload. The receiving nodes, or targets, are identified by their
/// index in the request.
#[derive(Clone, Debug)]
pub struct Push {
    /// The index and address of each target that has not replied yet. Spares come last.
    pending: Vec<(usize, SocketAddr)>,
    /// Number of replicas that are still needed.
    replicas: usize,
    /// The targets of the current connection, in chain order.
    chain: Vec<usize>,
    /// The outcome at each target that has replied or failed.
    results: Vec<TargetAck>,
}

impl Push {
    /// Starts a push to `targets`.
    pub fn new(targets: Targets) -> Push {
        Push {
            pending: targets.addresses.iter().copied().enumerate().collect(),
            replicas: targets.replicas,
            chain: Vec::new(),
            results: Vec::new(),
        }
    }

    /// Returns the outcome at each target that has replied or failed.
    pub fn results(&self) -> &[TargetAck] {
        &self.results
    }

    /// Returns whether there are enough replicas, or no targets are left.
    pub fn is_done(&self) -> bool {
        self.replicas == 0 || self.pending.is_empty()
    }

    /// Returns the route through the nodes that have not replied yet, or `None` if the upload is
    /// done.
    pub fn start_chain(&mut self) -> Option<Chain> {
        if self.is_done() {
            return None;
        }
        self.chain = self.pending.iter().map(|(index, _)| *index).collect();
        let mut targets = self.pending.iter().map(|(_, addr)| *addr);
        Some(Chain {
            head: targets.next()?,
            downstream: targets.collect(),
            replicas: self.replicas - 1,
        })
    }

    /// Records the reply of the target at position `hop` in the current chain. Returns that
    /// target's index in `Targets::addresses`, or `None` if it is unknown or has already replied.
    pub fn handle_reply(&mut self, hop: usize, has_stored: bool) -> Option<usize> {
        let index = if failpoints::is_active(Failpoint::ChainRepliesByArrival) {
            self.pending.first()?.0
        } else {
            *self.chain.get(hop)?
        };
        let position = self.pending.iter().position(|entry| entry.0 == index)?;
        self.pending.remove(position);
        self.results.push(TargetAck { index, has_stored });
        self.replicas = self.replicas.saturating_sub(has_stored.into());
        Some(index)
    }

    /// Records that the current connection failed. If its first target has not replied, that target
    /// counts as failed and its index is returned.
    pub fn handle_failure(&mut self) -> Option<usize> {
        if failpoints::is_active(Failpoint::ChainNotRepaired) {
            self.pending.truncate(1);
        }
        self.handle_reply(0, false)
    }
}

/// A source of blobs that can be read repeatedly, even while they are still arriving.
pub trait BlobSource {
    /// The error of a failed read.
    type Error;

    /// Streams all bytes to `sink` from the beginning, and returns the digest of each blob.
    ///
    /// # Errors
    ///
    /// Fails if the source cannot be read, or if `sink` fails.
    fn read(&self, sink: &mut PushSink) -> Result<Vec<Digest>, StreamError<Self::Error>>;
}

/// Why a [`BlobSource`] was not streamed to its end.
#[derive(Debug, thiserror::Error)]
pub enum StreamError<E> {
    /// The source cannot be read, which ends the push.
    #[error(transparent)]
    Source(E),
    /// The connection failed. The push continues with the next target.
    #[error(transparent)]
    Sink(#[from] WireError),
}

/// Why a node did not store the uploaded files.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The target, or the node that forwarded to it, sent this diagnostic.
    #[error("{0}")]
    Rejected(String),
    /// The connection to the target failed.
    #[error(transparent)]
    Connection(WireError),
}

/// Receives the bytes of a [`BlobSource`].
pub type PushSink<'a> = dyn FnMut(&[u8]) -> Result<(), WireError> + 'a;

/// A progress event of [`push`].
pub enum PushEvent {
    /// The first target of the current chain has accepted this many bytes.
    Sent(u64),
    /// The sender is waiting for targets to persist the blobs.
    Waiting,
    /// The target with this index has persisted the blobs, or failed with this error.
    Reply(usize, Result<(), TargetError>),
}

/// Receives every [`PushEvent`]. Returning `false` cancels the [`push`].
pub(crate) type PushListener<'a> = dyn FnMut(PushEvent) -> bool + 'a;

/// Replicates `blobs` to `targets`, and returns the final [`Push::results`].
///
/// # Errors
///
/// Fails only if `source` cannot be read. Failed targets are reported in the result.
pub fn push<S: BlobSource>(
    dialer: &Dialer,
    blobs: &[BlobHeader],
    targets: Targets,
    source: &S,
    listener: &mut PushListener,
) -> Result<Vec<TargetAck>, S::Error> {
    let mut push = Push::new(targets);
    while let Some(Chain { head, downstream, replicas }) = push.start_chain()
        && listener(PushEvent::Sent(0))
    {
        // A chain is far shorter than 255 nodes, so this never saturates.
        let replicas = u8::try_from(replicas).unwrap_or(u8::MAX);
        let request = BlobRequest::Store { blobs: blobs.to_vec(), downstream, replicas };
        let outcome = match open_chain(dialer, head, &request) {
            Ok(mut channel) => match send(&mut channel, source, listener) {
                Ok(()) => receive(&mut channel, sync_timeout(blobs), &mut push, listener),
                Err(StreamError::Source(error)) => return Err(error),
                Err(StreamError::Sink(error)) => {
                    // The target may have said why it stopped reading.
                    let _ = receive(&mut channel, ERROR_REPLY_TIMEOUT, &mut push, listener);
                    Err(error)
                }
            },
            Err(error) => Err(error),
        };
        if let Err(error) = outcome {
            log::debug!("blob transfer to {head} failed: {error}");
            if let Some(index) = push.handle_failure() {
                listener(PushEvent::Reply(index, Err(TargetError::Connection(error))));
            }
        }
    }
    Ok(push.results)
}

fn open_chain(
    dialer: &Dialer,
    target: SocketAddr,
    request: &BlobRequest,
) -> Result<Channel, WireError> {
    let mut channel = dialer.connect(target, 2 * STALL_TIMEOUT)?;
    let socket = SockRef::from(&**channel.stream());
    socket.set_tcp_user_timeout(Some(STALL_TIMEOUT))?;
    // With so short a user timeout, one lost keepalive probe would close an idle connection.
    socket.set_keepalive(false)?;
    send_message(&mut channel, request)?;
    Ok(channel)
}

/// Returns how long a target may take to sync `blobs` after it has received them.
fn sync_timeout(blobs: &[BlobHeader]) -> Duration {
    let bytes: u64 = blobs.iter().map(|blob| blob.bytes).sum();
    let sync = Duration::from_millis(bytes / (SYNC_RATE_MIN / 1000));
    SYNC_TIME + sync + SYNC_TIME_PER_FILE * blobs.len() as u32
}

/// Sends the data followed by the digests, which every target verifies.
fn send<S: BlobSource>(
    channel: &mut Channel,
    source: &S,
    listener: &mut PushListener,
) -> Result<(), StreamError<S::Error>> {
    // Small files share chunks, because a frame per file would cost more than its data.
    let mut chunk: Vec<u8> = Vec::with_capacity(CHUNK_MAX);
    let mut taken: u64 = 0;
    let mut flush = |channel: &mut Channel, chunk: &mut Vec<u8>| -> Result<(), WireError> {
        // A target that rejects the blobs sends its error before it closes the connection.
        if channel.is_closed() || !listener(PushEvent::Sent(taken)) {
            return Err(aborted());
        }
        write_chunk(channel, chunk)?;
        channel.flush()?;
        taken += chunk.len() as u64;
        chunk.clear();
        Ok(())
    };
    let digests = source.read(&mut |mut part| {
        while !part.is_empty() {
            let (taken, rest) = part.split_at(part.len().min(CHUNK_MAX - chunk.len()));
            chunk.extend_from_slice(taken);
            part = rest;
            if chunk.len() == CHUNK_MAX {
                flush(channel, &mut chunk)?;
            }
        }
        Ok(())
    })?;
    if !chunk.is_empty() {
        flush(channel, &mut chunk)?;
    }
    Ok(send_message(channel, &digests)?)
}

fn aborted() -> WireError {
    std::io::Error::from(ErrorKind::ConnectionAborted).into()
}

/// Reads the replies of the targets in this replication chain. Fails if the connection is silent
/// for `timeout` after TCP has acknowledged all sent data.
fn receive(
    channel: &mut Channel,
    timeout: Duration,
    push: &mut Push,
    listener: &mut PushListener,
) -> Result<(), WireError> {
    let mut last_activity = Instant::now();
    while !push.is_done() {
        if !listener(PushEvent::Waiting) {
            return Err(aborted());
        }
        match channel.wait_readable(Some(POLL_INTERVAL)) {
            Ok(_) => last_activity = Instant::now(),
            Err(error) if error.kind() != ErrorKind::TimedOut => return Err(error.into()),
            // Data is still in transit, so the target cannot have replied yet.
            Err(_) if channel.unacknowledged_bytes() > 0 => {
                last_activity = Instant::now();
                continue;
            }
            Err(_) if last_activity.elapsed() < timeout => continue,
            Err(error) => return Err(error.into()),
        }
        let (hop, result) = match read_message(channel)? {
            BlobReply::Waiting => continue,
            BlobReply::Stored { hop } => (hop, Ok(())),
            BlobReply::NotStored { hop, reason } => (hop, Err(TargetError::Rejected(reason))),
            _ => return Err(WireError::Malformed("unexpected reply".into())),
        };
        if let Some(index) = push.handle_reply(hop.into(), result.is_ok()) {
            listener(PushEvent::Reply(index, result));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spares_replace_failed_targets() {
        let addr = |index: u16| SocketAddr::from(([127, 0, 0, 1], index));
        let all: Vec<SocketAddr> = (0..5).map(addr).collect();
        let chain = |head, downstream, replicas| Some(Chain { head, downstream, replicas });
        let mut push = Push::new(Targets { addresses: &all, replicas: 4 });
        assert_eq!(push.start_chain(), chain(addr(0), all[1..].to_vec(), 3));
        assert_eq!(push.handle_reply(2, true), Some(2), "the third target replies first");
        assert_eq!(push.handle_reply(2, true), None, "a duplicate reply is ignored");
        assert_eq!(push.handle_reply(9, true), None);
        assert_eq!(push.handle_failure(), Some(0), "only the first target counts as failed");
        let rest = vec![addr(3), addr(4)];
        assert_eq!(push.start_chain(), chain(addr(1), rest, 2));
        assert_eq!(push.handle_reply(0, true), Some(1));
        assert_eq!(push.handle_failure(), None, "the first target has already replied");
        assert_eq!(push.start_chain(), chain(addr(3), vec![addr(4)], 1));
        assert_eq!(push.handle_reply(0, true), Some(3));
        assert!(!push.is_done());
        assert_eq!(push.handle_reply(1, true), Some(4));
        assert_eq!(push.start_chain(), None);
    }
}
