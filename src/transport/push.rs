//! Pipelined chain replication of blobs, used by an uploading client and by each forwarding node.
//!
//! The sender streams the blobs to the first target, which forwards them to the next one as they
//! arrive, as in the HDFS write pipeline. A failed target is skipped and replaced by a spare.
//! Targets downstream of it that have not replied are sent everything again, so the sender needs no
//! state besides the blobs. The sans-I/O state machine [`Push`] makes these decisions, and is
//! shared with the simulator.

use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dlc_protocol::failpoints::Bug;
use dlc_protocol::peer::{BlobHeader, BlobReply, BlobRequest};
use dlc_protocol::types::Digest;
use dlc_protocol::{CHUNK_MAX, WireError, failpoints, read_message, send_message, write_chunk};
use socket2::SockRef;

use crate::Dialer;
use crate::secure::Channel;

/// A target is considered failed if it accepts no data for this long, or acknowledges none. The
/// kernel enforces the latter (`TCP_USER_TIMEOUT`).
const STALL_TIME: Duration = Duration::from_secs(3);
/// Interval at which a sender checks whether its last bytes were acknowledged, and whether the push
/// was cancelled.
const WATCH_PERIOD: Duration = Duration::from_millis(250);
/// Base time that a target may be silent while it syncs its disk.
const SYNC_TIME: Duration = Duration::from_secs(3);
/// Slowest sync rate that is tolerated, in bytes per second.
const SYNC_RATE_MIN: u64 = 32 << 20;
const SYNC_TIME_PER_FILE: Duration = Duration::from_millis(5);
/// How long to wait for the error message of a target that has stopped reading.
const REASON_TIME: Duration = Duration::from_millis(300);

/// The replication state of one push. Targets are identified by their index in the request.
#[derive(Clone, Debug)]
pub struct Push {
    /// The targets that have not replied yet. The last ones are spares.
    left: Vec<(usize, SocketAddr)>,
    /// Number of replicas that are still needed.
    copies: usize,
    /// The targets of the current connection, in chain order.
    open: Vec<usize>,
    /// See [`Push::results`].
    answers: Vec<(usize, bool)>,
}

impl Push {
    /// Starts a push that needs `replicas` of `targets`, preferring earlier ones.
    pub fn new(targets: &[SocketAddr], copies: usize) -> Push {
        Push {
            left: targets.iter().copied().enumerate().collect(),
            copies,
            open: Vec::new(),
            answers: Vec::new(),
        }
    }

    /// Returns the index of each target that has replied, and whether it stored the blobs.
    pub fn answers(&self) -> &[(usize, bool)] {
        &self.answers
    }

    /// Returns whether there are enough replicas, or no targets are left.
    pub fn is_done(&self) -> bool {
        self.copies == 0 || self.left.is_empty()
    }

    /// Starts a new chain, or returns `None` if the push is done.
    ///
    /// Returns the target to connect to, the targets downstream of it, and how many of the latter
    /// must store the blobs.
    pub fn begin(&mut self) -> Option<(SocketAddr, Vec<SocketAddr>, usize)> {
        if self.is_done() {
            return None;
        }
        self.open = self.left.iter().map(|(place, _)| *place).collect();
        let mut targets = self.left.iter().map(|(_, addr)| *addr);
        Some((targets.next()?, targets.collect(), self.copies - 1))
    }

    /// Records the reply of the target at position `hop` in the current chain. Returns its index,
    /// or `None` if it is unknown or has already replied.
    pub fn handle_answer(&mut self, number: usize, has_stored: bool) -> Option<usize> {
        let place = if failpoints::is(Bug::AnswersInOrder) {
            self.left.first()?.0
        } else {
            *self.open.get(number)?
        };
        let known = self.left.iter().position(|it| it.0 == place)?;
        self.left.remove(known);
        self.answers.push((place, has_stored));
        self.copies = self.copies.saturating_sub(has_stored.into());
        Some(place)
    }

    /// Records that the current connection failed. If its first target has not replied, that target
    /// counts as failed and its index is returned.
    pub fn handle_failure(&mut self) -> Option<usize> {
        if failpoints::is(Bug::ChainForgotten) {
            self.left.truncate(1);
        }
        self.handle_answer(0, false)
    }
}

/// A source of blobs that can be read repeatedly, even while they are still arriving.
pub trait Source {
    /// The error of a failed read.
    type Error;

    /// Streams all bytes to `sink` from the beginning, and returns the digest of each blob.
    ///
    /// # Errors
    ///
    /// The outer error is a failure to read the source. The inner one is returned by `sink`.
    fn read(&self, sink: &mut PushSink) -> Result<Result<Vec<Digest>, WireError>, Self::Error>;
}

/// Receives the bytes of a [`BlobSource`].
pub type PushSink<'a> = dyn FnMut(&[u8]) -> Result<(), WireError> + 'a;

/// A progress event of [`push`].
pub enum News {
    /// The first target of the current chain has accepted this many bytes.
    Taken(u64),
    /// The sender is waiting for targets to persist the blobs.
    Waiting,
    /// The target with this index has persisted the blobs, or failed with this error.
    Answer(usize, Result<(), String>),
}

/// Receives every [`PushEvent`]. Returning `false` cancels the [`push`].
pub type Listener<'a> = dyn FnMut(News) -> bool + 'a;

/// Replicates `blobs` to `replicas` of `targets`, and returns the final [`Push::results`].
///
/// # Errors
///
/// Fails only if `source` cannot be read. Failed targets are reported in the result.
pub fn push<S: Source>(
    dialer: &Dialer,
    blobs: &[BlobHeader],
    (targets, copies): (&[SocketAddr], usize),
    source: &S,
    tell: &mut Listener,
) -> Result<Vec<(usize, bool)>, S::Error> {
    let mut push = Push::new(targets, copies);
    while let Some((first, next, copies)) = push.begin()
        && tell(News::Taken(0))
    {
        let request = BlobRequest::Store { blobs: blobs.to_vec(), next, copies: copies as u8 };
        let ended = match open(dialer, first, &request) {
            Ok(mut channel) => {
                let sent = send(&mut channel, source, tell)?;
                let wait = if sent.is_ok() { sync_time(blobs) } else { REASON_TIME };
                let answered = receive(&mut channel, wait, &mut push, tell);
                sent.and(answered)
            }
            Err(error) => Err(error),
        };
        if let Err(error) = ended {
            log::info!("blob transfer to {first} failed: {error}");
            if let Some(place) = push.handle_failure() {
                tell(News::Answer(place, Err(error.to_string())));
            }
        }
    }
    Ok(push.answers)
}

fn open(dialer: &Dialer, target: SocketAddr, request: &BlobRequest) -> Result<Channel, WireError> {
    let mut channel = dialer.connect(target, 2 * STALL_TIME)?;
    let socket = SockRef::from(&**channel.stream());
    socket.set_tcp_user_timeout(Some(STALL_TIME))?;
    // With so short a user timeout, one lost keepalive probe would close an idle connection.
    socket.set_keepalive(false)?;
    send_message(&mut channel, request)?;
    Ok(channel)
}

/// Returns how long a target may take to sync `blobs` after it has received them.
fn sync_time(blobs: &[BlobHeader]) -> Duration {
    let bytes: u64 = blobs.iter().map(|blob| blob.bytes).sum();
    let sync = Duration::from_millis(bytes / (SYNC_RATE_MIN / 1000));
    SYNC_TIME + sync + SYNC_TIME_PER_FILE * blobs.len() as u32
}

/// Sends the data followed by the digests, which every target verifies.
fn send<S: Source>(
    channel: &mut Channel,
    source: &S,
    tell: &mut Listener,
) -> Result<Result<(), WireError>, S::Error> {
    // Small files share chunks, because a frame per file would cost more than its data.
    let (mut chunk, mut taken): (Vec<u8>, u64) = (Vec::with_capacity(CHUNK_MAX), 0);
    let mut flush = |channel: &mut Channel, chunk: &mut Vec<u8>| -> Result<(), WireError> {
        // A target that rejects the blobs sends its error before it closes the connection.
        if channel.is_closed() || !tell(News::Taken(taken)) {
            return Err(ended());
        }
        write_chunk(channel, chunk)?;
        channel.flush()?;
        taken += chunk.len() as u64;
        chunk.clear();
        Ok(())
    };
    let read = source.read(&mut |mut part| {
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
    Ok(read.and_then(|digests| {
        if !chunk.is_empty() {
            flush(channel, &mut chunk)?;
        }
        send_message(channel, &digests)
    }))
}

fn ended() -> WireError {
    std::io::Error::from(ErrorKind::ConnectionAborted).into()
}

/// Reads the replies of the targets in this chain. Fails if the connection is silent for `timeout`
/// after all data was acknowledged.
fn receive(
    channel: &mut Channel,
    wait: Duration,
    push: &mut Push,
    tell: &mut Listener,
) -> Result<(), WireError> {
    let mut heard = Instant::now();
    while !push.is_done() {
        if !tell(News::Waiting) {
            return Err(ended());
        }
        match channel.wait(Some(WATCH_PERIOD)) {
            Ok(_) => heard = Instant::now(),
            Err(error) if error.kind() != ErrorKind::TimedOut => return Err(error.into()),
            Err(_) if channel.unacknowledged() > 0 => {
                heard = Instant::now();
                continue;
            }
            Err(_) if heard.elapsed() < wait => continue,
            Err(error) => return Err(error.into()),
        }
        match read_message(channel)? {
            BlobReply::Waiting => {}
            BlobReply::Stored(number, result) => {
                if let Some(place) = push.handle_answer(number.into(), result.is_ok()) {
                    tell(News::Answer(place, result));
                }
            }
            _ => return Err(WireError::Malformed("unexpected reply".into())),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_take_the_place_of_those_that_fail() {
        let addr = |place: u16| SocketAddr::from(([127, 0, 0, 1], place));
        let all: Vec<SocketAddr> = (0..5).map(addr).collect();
        let mut push = Push::new(&all, 4);
        assert_eq!(push.begin(), Some((addr(0), all[1..].to_vec(), 3)));
        assert_eq!(push.handle_answer(2, true), Some(2), "the third target replies first");
        assert_eq!(push.handle_answer(2, true), None, "a duplicate reply is ignored");
        assert_eq!(push.handle_answer(9, true), None);
        assert_eq!(push.handle_failure(), Some(0), "only the first target counts as failed");
        let rest = vec![addr(3), addr(4)];
        assert_eq!(push.begin(), Some((addr(1), rest, 2)));
        assert_eq!(push.handle_answer(0, true), Some(1));
        assert_eq!(push.handle_failure(), None, "the first target has already replied");
        assert_eq!(push.begin(), Some((addr(3), vec![addr(4)], 1)));
        assert_eq!(push.handle_answer(0, true), Some(3));
        assert!(!push.is_done());
        assert_eq!(push.handle_answer(1, true), Some(4));
        assert_eq!(push.begin(), None);
    }
}
