//! Holds new connections until their first handshake message is complete.
//!
//! A waiting connection has no thread, and bytes that trickle in cause no wakeup. With a thread per
//! connection, 1,000 slow connections took 120 MiB and a sixth of a job's throughput.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_transport::canonical;
use dlc_transport::secure::HANDSHAKE_BYTES;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::{Errno, ioctl_fionread};

use crate::shared::PendingHandshakes;

/// Deadline for the whole handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number that identifies the listener in epoll events. Connections are numbered from 1.
const LISTENER: u64 = 0;
const EVENTS_MAX: usize = 64;

/// A connection that is not authenticated yet. It is registered with the [`PendingHandshakes`].
pub(super) struct Arrival {
    pub(super) stream: Arc<TcpStream>,
    pub(super) from: SocketAddr,
    /// The time by which the connection must complete its handshake.
    pub(super) deadline: Instant,
}

pub(super) struct WaitingRoom {
    listener: TcpListener,
    epoll: OwnedFd,
    /// The connections whose first message is incomplete, by arrival number and thus by deadline.
    waiting: BTreeMap<u64, Arrival>,
    last_number: u64,
    ready: VecDeque<Arrival>,
}

impl WaitingRoom {
    pub(super) fn new(listener: TcpListener) -> io::Result<WaitingRoom> {
        listener.set_nonblocking(true)?;
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, &listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
        let waiting = BTreeMap::new();
        Ok(WaitingRoom { listener, epoll, waiting, last_number: LISTENER, ready: VecDeque::new() })
    }

    /// Returns a connection that is ready for its handshake. If there is none, blocks until a
    /// socket event or a deadline, and returns `None` if there is still none.
    pub(super) fn next(&mut self, handshakes: &PendingHandshakes) -> io::Result<Option<Arrival>> {
        if self.ready.is_empty() {
            self.close_expired(handshakes);
            for number in self.wait()? {
                // An event that belongs to no waiting connection comes from the listener.
                match self.waiting.remove(&number) {
                    Some(arrival) => self.release(arrival, handshakes),
                    None => self.accept(handshakes)?,
                }
            }
        }
        Ok(self.ready.pop_front())
    }

    fn wait(&self) -> io::Result<Vec<u64>> {
        let oldest = self.waiting.values().next();
        let timeout =
            oldest.map(|connection| connection.deadline.saturating_duration_since(Instant::now()));
        let timeout = timeout.and_then(|timeout| timeout.try_into().ok());
        let mut events = Vec::with_capacity(EVENTS_MAX);
        match epoll::wait(&self.epoll, spare_capacity(&mut events), timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => Ok(events.iter().map(|event| event.data.u64()).collect()),
            Err(error) => Err(error.into()),
        }
    }

    fn accept(&mut self, handshakes: &PendingHandshakes) -> io::Result<()> {
        let (stream, from) = match self.listener.accept() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            accepted => accepted?,
        };
        self.last_number += 1;
        set_low_water_mark(&stream, HANDSHAKE_BYTES)?;
        epoll::add(&self.epoll, &stream, EventData::new_u64(self.last_number), EventFlags::IN)?;
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let arrival = Arrival { stream: stream.into(), from: canonical(from), deadline };
        handshakes.add(arrival.from.ip(), &arrival.stream);
        self.waiting.insert(self.last_number, arrival);
        Ok(())
    }

    /// Moves a readable connection to the ready queue. If its first message is incomplete, the
    /// connection was closed by the peer or evicted, and is dropped instead.
    fn release(&mut self, arrival: Arrival, handshakes: &PendingHandshakes) {
        let stream = &arrival.stream;
        let is_ready = epoll::delete(&self.epoll, stream).is_ok()
            && ioctl_fionread(stream).is_ok_and(|bytes| bytes >= HANDSHAKE_BYTES as u64)
            && set_low_water_mark(stream, 1).is_ok();
        if is_ready { self.ready.push_back(arrival) } else { handshakes.remove(stream) }
    }

    fn close_expired(&mut self, handshakes: &PendingHandshakes) {
        let now = Instant::now();
        while let Some(oldest) =
            self.waiting.first_entry().filter(|entry| entry.get().deadline <= now)
        {
            let Arrival { stream, .. } = oldest.remove();
            // Closing is not enough to leave the epoll set, because a subprocess that is being
            // spawned may hold a duplicate of the descriptor.
            let _ = epoll::delete(&self.epoll, &stream);
            handshakes.remove(&stream);
        }
    }
}

/// Makes `stream` readable only once it has this many `bytes`, or is closed.
fn set_low_water_mark(stream: &TcpStream, bytes: usize) -> io::Result<()> {
    let value = bytes as libc::c_int;
    // SAFETY: the call reads one integer from `value`.
    let status = unsafe {
        libc::setsockopt(
            stream.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVLOWAT,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        )
    };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
