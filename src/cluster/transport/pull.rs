//! Downloads [blobs](dlc_types::Blob) from their replicas, for `get`, `download_data`,
//! repairs, models and task inputs.
//!
//! Each blob is read from one node. If that node fails or sends corrupt data, the download restarts
//! at the next replica. After a digest mismatch, the node is asked to verify its replica.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, ErrorKind, Seek as _, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_messages::peer::{BlobReply, BlobRequest};
use dlc_messages::{Frame, WireError, read_frame, read_message, send_message};
use dlc_types::{LocatedBlob, Member, MemberState, ServerId};

use crate::Dialer;
use crate::secure::Channel;

/// Maximum number of replicas tried per blob.
pub const ATTEMPTS_MAX: usize = 4;
/// Maximum number of blobs to ask for in one request.
const BLOBS_PER_REQUEST_MAX: usize = 64;
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait for the next chunk of a blob: see [`stall_timeout`].
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Maximum number of idle connections that a [`Puller`] caches.
const CONNECTIONS_MAX: usize = 8;

/// Groups the blobs at `indexes` in `blobs` by the node to read from in `attempt`, counted from 0.
///
/// `me` is never chosen, and blobs with no replica left to try are omitted. The first choice
/// rotates by blob id to spread the load. Suspect and slow nodes come last.
pub fn group_by_source(
    blobs: &[LocatedBlob],
    indexes: impl Iterator<Item = usize>,
    attempt: usize,
    me: Option<&ServerId>,
) -> BTreeMap<SocketAddr, Vec<usize>> {
    let mut groups: BTreeMap<SocketAddr, Vec<usize>> = BTreeMap::new();
    for index in indexes {
        let LocatedBlob { blob, holders } = &blobs[index];
        let others = holders.iter().filter(|holder| me != Some(&holder.server_id()));
        let (suspects, mut order): (Vec<&Member>, Vec<_>) = others
            .partition(|holder| holder.state == MemberState::Suspect || holder.health.is_slow);
        let first = blob.id.counter % order.len().max(1) as u64;
        order.rotate_left(first as usize);
        order.extend(suspects);
        if let Some(holder) = order.get(attempt) {
            groups.entry(holder.addr).or_default().push(index);
        }
    }
    groups
}

/// The destination of downloaded blobs, which are identified by their index in the request.
///
/// An error from any method aborts the whole download.
pub trait PullSink {
    /// The error of a failed write.
    type Error;

    /// Starts a blob that will have `bytes` bytes. If its download restarts at another replica,
    /// this is called again, and must discard the data so far.
    ///
    /// # Errors
    ///
    /// Fails if the destination cannot be written.
    fn begin(&mut self, index: usize, bytes: u64) -> Result<(), Self::Error>;

    /// Appends data to a blob.
    ///
    /// # Errors
    ///
    /// Fails if the destination cannot be written.
    fn append(&mut self, index: usize, bytes: &[u8]) -> Result<(), Self::Error>;

    /// Completes a blob, after all its data has arrived and its digest was verified.
    ///
    /// # Errors
    ///
    /// Fails if the destination cannot be written.
    fn finish(&mut self, index: usize) -> Result<(), Self::Error>;
}

/// Collects the blobs in memory. The vector must have one element per blob.
impl PullSink for Vec<Vec<u8>> {
    type Error = Infallible;

    fn begin(&mut self, index: usize, _: u64) -> Result<(), Infallible> {
        self[index].clear();
        Ok(())
    }

    fn append(&mut self, index: usize, bytes: &[u8]) -> Result<(), Infallible> {
        self[index].extend_from_slice(bytes);
        Ok(())
    }

    fn finish(&mut self, _: usize) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Writes a single blob to a file.
impl PullSink for File {
    type Error = io::Error;

    fn begin(&mut self, index: usize, _: u64) -> io::Result<()> {
        assert_eq!(index, 0, "a file takes one blob");
        self.set_len(0)?;
        self.rewind()
    }

    fn append(&mut self, _: usize, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    fn finish(&mut self, _: usize) -> io::Result<()> {
        Ok(())
    }
}

/// Why a file's contents could not be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PullError {
    /// There was no replica to read from.
    #[error("no live node holds a replica: start the nodes that hold one")]
    NoSource,
    /// The last node tried refused the request, with this diagnostic.
    #[error("{0}")]
    Refused(String),
    /// The connection to the last node tried failed.
    #[error("{0}")]
    Connection(Arc<WireError>),
    /// The data from the last node tried did not match the digest.
    #[error("the replica is corrupt and is being replaced: try again later")]
    Corrupt,
    /// The download ended early, with [`Pulled::sink_error`].
    #[error("the download was aborted, because its destination cannot be written")]
    Aborted,
}

/// The outcome of [`Puller::read`].
#[derive(Debug)]
pub struct Pulled<E> {
    /// The result for each blob, in the order of the request.
    pub results: Vec<Result<(), PullError>>,
    /// The error of the [`PullSink`], if it aborted the download.
    pub sink_error: Option<E>,
}

/// Downloads blobs with failover between replicas, and caches connections for reuse.
pub struct Puller {
    dialer: Dialer,
    /// The id of this node, which is never chosen as a source. `None` for a client.
    me: Option<ServerId>,
    /// Idle connections, least recently used first.
    connections: Vec<(SocketAddr, Channel)>,
}

impl Puller {
    /// Creates a puller for the node `me`, or for a client if that is `None`.
    pub fn new(dialer: Dialer, me: Option<ServerId>) -> Puller {
        Puller { dialer, me, connections: Vec::new() }
    }

    /// Downloads `blobs` into `sink`, trying one replica after another.
    pub fn read<S: PullSink>(&mut self, blobs: &[LocatedBlob], sink: &mut S) -> Pulled<S::Error> {
        let mut results = vec![Err(PullError::NoSource); blobs.len()];
        for attempt in 0..ATTEMPTS_MAX {
            let pending = (0..blobs.len()).filter(|index| results[*index].is_err());
            for (addr, group) in group_by_source(blobs, pending, attempt, self.me.as_ref()) {
                match self.read_from(addr, &group, blobs, sink, &mut results) {
                    Ok(()) => {}
                    Err(Interruption::Connection(error)) => {
                        log::debug!("cannot read files from {addr}: {error}");
                        let error = PullError::Connection(Arc::new(error));
                        for index in group {
                            if results[index].is_err() {
                                results[index] = Err(error.clone());
                            }
                        }
                    }
                    Err(Interruption::Sink(error)) => {
                        let unread = results.iter_mut().filter(|result| result.is_err());
                        unread.for_each(|result| *result = Err(PullError::Aborted));
                        return Pulled { results, sink_error: Some(error) };
                    }
                }
            }
        }
        Pulled { results, sink_error: None }
    }

    /// Reads the blobs of `group` from one node, until the connection fails.
    fn read_from<S: PullSink>(
        &mut self,
        addr: SocketAddr,
        mut group: &[usize],
        blobs: &[LocatedBlob],
        sink: &mut S,
        results: &mut [Result<(), PullError>],
    ) -> Result<(), Interruption<S::Error>> {
        while !group.is_empty() {
            let batch = &group[..group.len().min(BLOBS_PER_REQUEST_MAX)];
            let ids = batch.iter().map(|index| blobs[*index].blob.id);
            let mut channel = self.send_request(addr, &BlobRequest::Read(ids.collect()))?;
            let mut is_usable = true;
            for index in batch {
                results[*index] = match receive(&mut channel, &blobs[*index], *index, sink)? {
                    Received::Intact => Ok(()),
                    Received::Refused(reason) => Err(PullError::Refused(reason)),
                    Received::Corrupt => {
                        // `receive` has asked the node to verify its replica. That would delay any
                        // later request on this connection, so it is not reused.
                        is_usable = false;
                        Err(PullError::Corrupt)
                    }
                };
            }
            group = &group[batch.len()..];
            if is_usable {
                self.keep(addr, channel);
            }
        }
        Ok(())
    }

    /// Caches an idle connection.
    fn keep(&mut self, addr: SocketAddr, channel: Channel) {
        if self.connections.len() == CONNECTIONS_MAX {
            self.connections.remove(0);
        }
        self.connections.push((addr, channel));
    }

    /// Sends `request`, and returns the connection on which its reply arrives.
    ///
    /// A node closes idle connections, possibly just as the request is sent on a cached one. The
    /// request is then repeated on a new connection.
    fn send_request(
        &mut self,
        addr: SocketAddr,
        request: &BlobRequest,
    ) -> Result<Channel, WireError> {
        let position = self.connections.iter().position(|(other, _)| *other == addr);
        let cached = position.map(|position| self.connections.remove(position).1);
        if let Some(mut channel) =
            cached.filter(|channel| self.dialer.keyring.contains(channel.key()))
            && send_message(&mut channel, request).is_ok()
        {
            match channel.wait_readable(Some(READ_TIMEOUT)) {
                Ok(true) => return Ok(channel),
                Err(error) if error.kind() == ErrorKind::TimedOut => return Err(error.into()),
                // The node has closed the cached connection, so open a new connection.
                Ok(false) | Err(_) => {}
            }
        }
        let mut channel = self.dialer.connect(addr, READ_TIMEOUT)?;
        send_message(&mut channel, request)?;
        Ok(channel)
    }
}

/// A node's complete reply for one blob.
enum Received {
    Intact,
    /// The node sent this diagnostic instead of the blob.
    Refused(String),
    Corrupt,
}

/// Why a reply was not read to its end, which makes the connection unusable.
enum Interruption<E> {
    Connection(WireError),
    Sink(E),
}

impl<E> From<WireError> for Interruption<E> {
    fn from(error: WireError) -> Self {
        Interruption::Connection(error)
    }
}

/// Reads the next blob of a request.
fn receive<S: PullSink>(
    channel: &mut Channel,
    located: &LocatedBlob,
    index: usize,
    sink: &mut S,
) -> Result<Received, Interruption<S::Error>> {
    let size_mismatch = || WireError::Malformed("the data does not match the blob's size".into());
    match read_message(channel)? {
        BlobReply::Sending(bytes) if bytes == located.blob.bytes => {}
        BlobReply::Refused(reason) => return Ok(Received::Refused(reason)),
        _ => return Err(size_mismatch().into()),
    }
    sink.begin(index, located.blob.bytes).map_err(Interruption::Sink)?;
    let mut remaining = located.blob.bytes;
    let mut hasher = blake3::Hasher::new();
    let started = Instant::now();
    while remaining > 0 {
        match read_frame_within(channel, stall_timeout(started.elapsed()))? {
            Frame::Chunk(chunk) if !chunk.is_empty() && chunk.len() as u64 <= remaining => {
                remaining -= chunk.len() as u64;
                hasher.update(&chunk);
                sink.append(index, &chunk).map_err(Interruption::Sink)?;
            }
            _ => return Err(size_mismatch().into()),
        }
    }
    if *hasher.finalize().as_bytes() != located.blob.digest.0 {
        send_message(channel, &BlobRequest::Check(vec![located.blob.id]))?;
        return Ok(Received::Corrupt);
    }
    sink.finish(index).map_err(Interruption::Sink)?;
    Ok(Received::Intact)
}

/// Returns how long to wait for the next chunk of a blob that has been downloading for `elapsed`.
///
/// A busy disk can stall for seconds. Giving up discards `elapsed` of work, so waiting for another
/// `elapsed` at most doubles the loss (the break-even rule of the ski rental problem).
fn stall_timeout(elapsed: Duration) -> Duration {
    elapsed.clamp(READ_TIMEOUT, STALL_TIMEOUT_MAX)
}

/// Reads a frame with `timeout` instead of [`READ_TIMEOUT`].
fn read_frame_within(channel: &mut Channel, timeout: Duration) -> Result<Frame, WireError> {
    // Most blobs arrive within the default timeout, and skip the two system calls below.
    if timeout == READ_TIMEOUT {
        return read_frame(channel);
    }
    channel.stream().set_read_timeout(Some(timeout))?;
    let frame = read_frame(channel)?;
    channel.stream().set_read_timeout(Some(READ_TIMEOUT))?;
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;
    use std::path::Path;

    use dlc_messages::peer::Hello;
    use dlc_messages::write_chunk;
    use dlc_types::{Blob, Digest};
    use test_fixtures::{blob, content, member, view};

    use super::*;
    use crate::secure::{Key, Keyring};

    const SECOND: Duration = Duration::from_secs(1);

    /// Downloads a blob from a holder that sleeps for each of `pauses`, and then sends one byte.
    ///
    /// Returns the connection that is cached for the next download.
    fn download_with_pauses(pauses: Vec<Duration>) -> Result<Channel, PullError> {
        let keyring = Keyring::new(Path::new("test"), vec![Key::new([1; 32])]);
        let mut puller = Puller::new(Dialer::for_member(keyring.clone()), None);
        let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
        let addr = listener.local_addr().expect("bound");
        let bytes = pauses.len() as u64;
        let digest = Digest::of(&vec![7; pauses.len()]);
        let located = LocatedBlob {
            blob: Blob { bytes, digest, ..content("a", blob(1, 1)) },
            holders: vec![Member { addr, ..member(1, MemberState::Alive) }],
        };
        std::thread::spawn(move || -> Result<(), WireError> {
            let stream = Arc::new(listener.accept()?.0);
            let mut channel = Channel::accept(&stream, &keyring, 10 * SECOND)?;
            let _: Hello = read_message(&mut channel)?;
            let _: BlobRequest = read_message(&mut channel)?;
            send_message(&mut channel, &BlobReply::Sending(bytes))?;
            for pause in pauses {
                std::thread::sleep(pause);
                write_chunk(&mut channel, &[7])?;
                channel.flush()?;
            }
            Ok(())
        });
        puller.read(&[located], &mut vec![Vec::new()]).results.remove(0)?;
        Ok(puller.connections.remove(0).1)
    }

    #[test]
    fn a_stall_ends_a_download_that_has_just_begun() {
        let error = download_with_pauses(vec![Duration::ZERO, 10 * SECOND]).err();
        assert!(matches!(error, Some(PullError::Connection(_))), "{error:?}");
    }

    #[test]
    fn a_long_download_outlasts_a_stall_that_would_end_a_short_one() {
        let mut pauses = vec![SECOND / 10; 60];
        pauses.push(READ_TIMEOUT + SECOND);
        let channel = download_with_pauses(pauses).expect("downloaded");
        let next_timeout = channel.stream().read_timeout().expect("a socket option");
        assert_eq!(next_timeout, Some(READ_TIMEOUT), "the next download starts afresh");
    }

    #[test]
    fn a_holder_that_hangs_after_an_hour_is_replaced_within_a_minute() {
        assert!(stall_timeout(3600 * SECOND) < 60 * SECOND);
    }

    #[test]
    fn sources_rotate_by_blob_and_suspects_come_last() {
        let view = view(1, &[0, 1, 2, 3], &[1]);
        let holders: Vec<Member> = view.members.values().cloned().collect();
        let located = |counter| LocatedBlob {
            blob: content("a", blob(1, counter)),
            holders: holders.clone(),
        };
        let blobs = [located(0), located(1)];
        let me = holders[0].server_id();
        let chosen = |attempt| -> Vec<SocketAddr> {
            let groups = group_by_source(&blobs, 0..2, attempt, Some(&me));
            let of = |index| groups.iter().find(|(_, group)| group.contains(&index));
            let found = (0..2).filter_map(of);
            found.map(|(addr, _)| *addr).collect()
        };
        let [_, suspect, second, third] =
            [0, 1, 2, 3].map(|position: usize| holders[position].addr);
        assert_eq!(chosen(0), [second, third]);
        assert_eq!(chosen(1), [third, second]);
        assert_eq!(chosen(2), [suspect, suspect]);
        assert_eq!(chosen(3), []);
    }
}
