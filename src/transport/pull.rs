//! Downloads blobs from their replicas, for `get`, `download_data`, repairs, models and task
//! inputs.
//!
//! Each blob is read from one node. If that node fails or sends corrupt data, the download restarts
//! at the next replica. After a digest mismatch, the node is asked to verify its replica.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use dlc_protocol::peer::{BlobReply, BlobRequest};
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::{Member, MemberState, Server};
use dlc_protocol::{Frame, WireError, read_frame, read_message, send_message};

use crate::Dialer;
use crate::secure::Channel;

/// Maximum number of replicas tried per blob.
pub const ATTEMPTS: usize = 4;
/// Maximum number of blobs to ask for in one request.
const BLOBS_IN_REQUEST: usize = 64;
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of idle connections that a [`Puller`] caches.
const CONNECTIONS_MAX: usize = 8;

/// Groups the blobs at `indexes` in `blobs` by the node to read from in `attempt`, counted from 0.
///
/// `me` is never chosen, and blobs with no replica left to try are omitted. The first choice
/// rotates by blob id to spread the load. Suspect and slow nodes come last.
pub fn by_source(
    wants: &[Located],
    numbers: impl Iterator<Item = usize>,
    attempt: usize,
    me: Option<&Server>,
) -> BTreeMap<SocketAddr, Vec<usize>> {
    let mut groups: BTreeMap<SocketAddr, Vec<usize>> = BTreeMap::new();
    for number in numbers {
        let Located { blob, sources } = &wants[number];
        let others = sources.iter().filter(|it| me != Some(&it.server()));
        let (suspects, mut order): (Vec<&Member>, Vec<_>) =
            others.partition(|it| it.state == MemberState::Suspect || it.condition.is_slow);
        let first = blob.id.counter % order.len().max(1) as u64;
        order.rotate_left(first as usize);
        order.extend(suspects);
        if let Some(source) = order.get(attempt) {
            groups.entry(source.addr).or_default().push(number);
        }
    }
    groups
}

/// The destination of downloaded blobs, which are identified by their index in the request.
///
/// An error from any method aborts the whole download.
pub trait PullSink {
    /// Starts an empty blob of `bytes` bytes. Called again if its download restarts at another
    /// replica.
    fn begin(&mut self, number: usize, bytes: u64) -> Result<(), String>;
    /// Appends data to a blob.
    fn add(&mut self, number: usize, bytes: &[u8]) -> Result<(), String>;
    /// Completes a blob, after all its data has arrived and its digest was verified.
    fn end(&mut self, number: usize) -> Result<(), String>;
}

/// Collects the blobs in memory. The vector must have one element per blob.
impl PullSink for Vec<Vec<u8>> {
    fn begin(&mut self, number: usize, _: u64) -> Result<(), String> {
        self[number].clear();
        Ok(())
    }

    fn add(&mut self, number: usize, bytes: &[u8]) -> Result<(), String> {
        self[number].extend_from_slice(bytes);
        Ok(())
    }

    fn end(&mut self, _: usize) -> Result<(), String> {
        Ok(())
    }
}

/// Why a blob could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PullError {
    /// There was no replica to read from.
    #[error("no live node holds a replica: start the nodes that hold one")]
    NoSource,
    /// The last node tried failed or refused the request.
    #[error("{0}")]
    Source(String),
    /// The data from the last node tried did not match the digest.
    #[error("the replica is corrupt and is being replaced: try again later")]
    Corrupt,
    /// The [`PullSink`] failed.
    #[error("{0}")]
    Sink(String),
}

/// Downloads blobs with failover between replicas, and caches connections for reuse.
pub struct Puller {
    dialer: Dialer,
    /// This node, which is never used as a source.
    me: Option<Server>,
    /// Idle connections, least recently used first.
    open: Vec<(SocketAddr, Channel)>,
}

impl Puller {
    /// Creates a puller for the node `me`, or for a client if that is `None`.
    pub fn new(dialer: Dialer, me: Option<Server>) -> Puller {
        Puller { dialer, me, open: Vec::new() }
    }

    /// Downloads `blobs` into `sink`, trying one replica after another, and returns the result for
    /// each blob.
    pub fn read(
        &mut self,
        wants: &[Located],
        sink: &mut impl PullSink,
    ) -> Vec<Result<(), PullError>> {
        let mut results = vec![Err(PullError::NoSource); wants.len()];
        for attempt in 0..ATTEMPTS {
            let open = (0..wants.len()).filter(|number| results[*number].is_err());
            for (addr, group) in by_source(wants, open, attempt, self.me.as_ref()) {
                if let Err(error) = self.read_from(addr, &group, wants, sink, &mut results) {
                    log::info!("cannot read files from {addr}: {error}");
                    for number in group {
                        if results[number].is_err() {
                            results[number] = Err(PullError::Source(error.to_string()));
                        }
                    }
                }
                let is_refused =
                    |it: &&Result<(), PullError>| matches!(it, Err(PullError::Sink(_)));
                if let Some(refused) = results.iter().find(is_refused).cloned() {
                    let unread = results.iter_mut().filter(|it| it.is_err());
                    unread.for_each(|it| *it = refused.clone());
                    return results;
                }
            }
        }
        results
    }

    /// Reads the blobs of `group` from one node, until the connection fails.
    fn read_from(
        &mut self,
        addr: SocketAddr,
        mut group: &[usize],
        wants: &[Located],
        sink: &mut impl PullSink,
        results: &mut [Result<(), PullError>],
    ) -> Result<(), WireError> {
        while !group.is_empty() {
            let mut channel = self.connect(addr)?;
            let part = &group[..group.len().min(BLOBS_IN_REQUEST)];
            let blobs = part.iter().map(|number| wants[*number].blob.id);
            send_message(&mut channel, &BlobRequest::Read(blobs.collect()))?;
            let mut is_usable = true;
            for number in part {
                results[*number] = receive(&mut channel, &wants[*number], *number, sink)?;
                match results[*number] {
                    Err(PullError::Sink(_)) => return Ok(()),
                    // The node will not reply again until it has verified the whole replica.
                    Err(PullError::Corrupt) => is_usable = false,
                    _ => {}
                }
            }
            group = &group[part.len()..];
            if is_usable {
                if self.open.len() == CONNECTIONS_MAX {
                    self.open.remove(0);
                }
                self.open.push((addr, channel));
            }
        }
        Ok(())
    }

    fn connect(&mut self, addr: SocketAddr) -> Result<Channel, WireError> {
        let place = self.open.iter().position(|(other, _)| *other == addr);
        let kept = place.map(|place| self.open.remove(place).1);
        let keyring = &self.dialer.keyring;
        match kept.filter(|it| keyring.has(it.key()) && !it.is_closed()) {
            Some(channel) => Ok(channel),
            None => self.dialer.connect(addr, READ_TIMEOUT),
        }
    }
}

/// Reads the next blob of a request. After an outer error, the connection is unusable.
fn receive(
    channel: &mut Channel,
    want: &Located,
    number: usize,
    sink: &mut impl PullSink,
) -> Result<Result<(), PullError>, WireError> {
    let different = || WireError::Malformed("the data does not match the blob's size".into());
    match read_message(channel)? {
        BlobReply::Sending(bytes) if bytes == want.blob.bytes => {}
        BlobReply::Refused(reason) => return Ok(Err(PullError::Source(reason))),
        _ => return Err(different()),
    }
    if let Err(error) = sink.begin(number, want.blob.bytes) {
        return Ok(Err(PullError::Sink(error)));
    }
    let (mut left, mut hasher) = (want.blob.bytes, blake3::Hasher::new());
    while left > 0 {
        match read_frame(channel)? {
            Frame::Chunk(chunk) if !chunk.is_empty() && chunk.len() as u64 <= left => {
                left -= chunk.len() as u64;
                hasher.update(&chunk);
                if let Err(error) = sink.add(number, &chunk) {
                    return Ok(Err(PullError::Sink(error)));
                }
            }
            _ => return Err(different()),
        }
    }
    if *hasher.finalize().as_bytes() != want.blob.digest.0 {
        send_message(channel, &BlobRequest::Check(vec![want.blob.id]))?;
        return Ok(Err(PullError::Corrupt));
    }
    Ok(sink.end(number).map_err(PullError::Sink))
}

#[cfg(test)]
mod tests {
    use test_fixtures::{blob, content, view};

    use super::*;

    #[test]
    fn blobs_begin_at_different_holders_and_ask_suspects_last() {
        let view = view(1, &[0, 1, 2, 3], &[1]);
        let holders: Vec<Member> = view.members.values().cloned().collect();
        let want =
            |counter| Located { blob: content("a", blob(1, counter)), sources: holders.clone() };
        let (wants, me) = ([want(0), want(1)], holders[0].server());
        let asked = |attempt| -> Vec<SocketAddr> {
            let groups = by_source(&wants, 0..2, attempt, Some(&me));
            let of = |number| groups.iter().find(|(_, group)| group.contains(&number));
            let found = (0..2).filter_map(of);
            found.map(|(addr, _)| *addr).collect()
        };
        let [_, suspect, second, third] = [0, 1, 2, 3].map(|place: usize| holders[place].addr);
        assert_eq!(asked(0), [second, third]);
        assert_eq!(asked(1), [third, second]);
        assert_eq!(asked(2), [suspect, suspect]);
        assert_eq!(asked(3), []);
    }
}
