//! Has nodes store blobs: for the client of an upload, and for each node that passes them on.
//!
//! The first target gets the blobs from here, and passes them on to the next one while they arrive. A target that fails is
//! left out, and a spare one takes its place. Those behind it that have not answered get everything again, from here. So the sender
//! needs nothing but the blobs. [`Push`] decides all that, also in the simulator.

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

/// A target that takes no bytes for this long has failed. So has one that acknowledges none: the kernel watches that.
const STALL_TIME: Duration = Duration::from_secs(3);
/// How often a sender looks whether its last bytes have arrived, and whether anybody still waits for the answers.
const WATCH_PERIOD: Duration = Duration::from_millis(250);
/// A target is silent for this long at most while its disk syncs, and for the time that the bytes take at this rate.
const SYNC_TIME: Duration = Duration::from_secs(3);
const SYNC_RATE_MIN: u64 = 32 << 20;
const SYNC_TIME_PER_FILE: Duration = Duration::from_millis(5);
/// For the reason of a target that has stopped reading.
const REASON_TIME: Duration = Duration::from_millis(300);

/// The targets of some blobs. They are known by their places in the request.
#[derive(Clone, Debug)]
pub struct Push {
    /// Those that have not answered. The last ones are spares.
    left: Vec<(usize, SocketAddr)>,
    /// How many of them are to store the blobs.
    copies: usize,
    /// Those that the open connection leads to, in their order there.
    open: Vec<usize>,
    /// The places of the targets that have answered, and whether each of them has stored the blobs.
    answers: Vec<(usize, bool)>,
}

impl Push {
    pub fn new(targets: &[SocketAddr], copies: usize) -> Push {
        Push {
            left: targets.iter().copied().enumerate().collect(),
            copies,
            open: Vec::new(),
            answers: Vec::new(),
        }
    }

    /// The places of the targets that have answered, and whether each of them has stored the blobs.
    pub fn answers(&self) -> &[(usize, bool)] {
        &self.answers
    }

    /// Whether enough targets have the blobs, or none is left.
    pub fn is_done(&self) -> bool {
        self.copies == 0 || self.left.is_empty()
    }

    /// The target to connect to now, those behind it, and how many of these are to store the blobs. `None` at the end.
    pub fn begin(&mut self) -> Option<(SocketAddr, Vec<SocketAddr>, usize)> {
        if self.is_done() {
            return None;
        }
        self.open = self.left.iter().map(|(place, _)| *place).collect();
        let mut targets = self.left.iter().map(|(_, addr)| *addr);
        Some((targets.next()?, targets.collect(), self.copies - 1))
    }

    /// The target with this number on the open connection has answered. Returns its place, if it has not answered before.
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

    /// The open connection has failed. Returns the place of its first target if that has not answered: then it counts as failed.
    pub fn handle_failure(&mut self) -> Option<usize> {
        if failpoints::is(Bug::ChainForgotten) {
            self.left.truncate(1);
        }
        self.handle_answer(0, false)
    }
}

/// Blobs that can be read several times, also while they arrive.
pub trait Source {
    /// Why they cannot be read.
    type Error;

    /// Gives all bytes to `sink`, from the first one on, and returns the digest of each blob. The inner error is that of `sink`.
    fn read(&self, sink: &mut PushSink) -> Result<Result<Vec<Digest>, WireError>, Self::Error>;
}

pub type PushSink<'a> = dyn FnMut(&[u8]) -> Result<(), WireError> + 'a;

/// What happens meanwhile.
pub enum News {
    /// The first target that is left has taken so many bytes.
    Taken(u64),
    /// Not all targets have the blobs on disk yet.
    Waiting,
    /// The target at this place has the blobs on disk, or says why not.
    Answer(usize, Result<(), String>),
}

/// Is called with all [`News`]. It returns `false` when nobody waits for the result any more. Then [`push`] stops.
pub type Listener<'a> = dyn FnMut(News) -> bool + 'a;

/// Has `copies` of the `targets` store the blobs. Returns what [`Push::answers`] says in the end.
///
/// *Errors*: the blobs cannot be read.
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
            log::info!("{first} takes no blobs any more: {error}");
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
    // Otherwise a single lost probe on an idle connection would end it too.
    socket.set_keepalive(false)?;
    send_message(&mut channel, request)?;
    Ok(channel)
}

/// How long a disk may take for the last bytes.
fn sync_time(blobs: &[BlobHeader]) -> Duration {
    let bytes: u64 = blobs.iter().map(|blob| blob.bytes).sum();
    let sync = Duration::from_millis(bytes / (SYNC_RATE_MIN / 1000));
    SYNC_TIME + sync + SYNC_TIME_PER_FILE * blobs.len() as u32
}

/// Sends the bytes, and then their digests, with which every target checks them.
fn send<S: Source>(
    channel: &mut Channel,
    source: &S,
    tell: &mut Listener,
) -> Result<Result<(), WireError>, S::Error> {
    // Small files share chunks, because a frame for each would cost more than its bytes.
    let (mut chunk, mut taken): (Vec<u8>, u64) = (Vec::with_capacity(CHUNK_MAX), 0);
    let mut flush = |channel: &mut Channel, chunk: &mut Vec<u8>| -> Result<(), WireError> {
        // A target that refuses the blobs has said why.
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

/// Reads the answers of the targets on this connection. Once all bytes have arrived, it may not be silent for longer than `wait`.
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
        assert_eq!(push.handle_answer(2, true), Some(2), "the third is quick");
        assert_eq!(push.handle_answer(2, true), None, "only once");
        assert_eq!(push.handle_answer(9, true), None);
        assert_eq!(push.handle_failure(), Some(0), "nobody else is blamed");
        let rest = vec![addr(3), addr(4)];
        assert_eq!(push.begin(), Some((addr(1), rest, 2)));
        assert_eq!(push.handle_answer(0, true), Some(1));
        assert_eq!(push.handle_failure(), None, "the first one has the blobs");
        assert_eq!(push.begin(), Some((addr(3), vec![addr(4)], 1)));
        assert_eq!(push.handle_answer(0, true), Some(3));
        assert!(!push.is_done());
        assert_eq!(push.handle_answer(1, true), Some(4));
        assert_eq!(push.begin(), None);
    }
}
