//! Admission control: limits on connections and buffered bytes, and a minimum transfer rate. These
//! defend against slow-client (Slowloris) attacks.
//!
//! Each connection has a deadline that is extended by every byte of a request or response body.
//! When all slots are taken, a new connection evicts the one with the earliest deadline. Idle
//! unauthenticated connections therefore evict each other, rather than a slow upload.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const CONNECTIONS_MAX: usize = 256;
/// The number of connections that are reserved for the dashboard: job submissions that wait for the
/// cluster cannot occupy them.
const RESERVED_SLOTS: usize = 56;
/// The limit on all buffered request bodies together, in bytes.
const BUFFERED_BYTES_MAX: u64 = 64 << 20;
/// The minimum transfer rate, in bytes per second.
const BYTES_PER_SECOND_MIN: u32 = 2_000;
/// The time a client has to send the request head, and later to start reading the response.
pub(crate) const INITIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest a connection may stall, however fast it was before.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(30);

/// The open connections of a server.
#[derive(Default)]
pub(crate) struct Slots(Mutex<Vec<Weak<Slot>>>);

/// An admitted connection. Reads and writes time out at its deadline.
pub(crate) struct Slot {
    /// The socket. Using it directly bypasses the deadline.
    pub(crate) stream: TcpStream,
    state: Mutex<State>,
}

#[derive(Clone, Copy)]
struct State {
    /// When the connection times out. `None` while the request is being handled.
    deadline: Option<Instant>,
    /// Request body bytes received so far.
    body_bytes: u64,
}

impl Slots {
    /// Admits a connection, evicting the one with the earliest deadline if necessary. Returns
    /// `None` if every slot holds a request that is being handled.
    pub(crate) fn acquire(&self, stream: TcpStream) -> Option<Arc<Slot>> {
        let mut slots = self.0.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        if slots.len() >= CONNECTIONS_MAX {
            let open = slots.iter().map(Weak::upgrade).enumerate();
            let deadlines =
                open.filter_map(|(index, slot)| Some((slot?.state.lock().deadline?, index)));
            let (_, index) = deadlines.min()?;
            if let Some(slowest) = slots.swap_remove(index).upgrade() {
                // This ends the connection's thread.
                let _ = slowest.stream.shutdown(Shutdown::Both);
            }
        }
        let deadline = Some(Instant::now() + INITIAL_TIMEOUT);
        let state = Mutex::new(State { deadline, body_bytes: 0 });
        let slot = Arc::new(Slot { stream, state });
        slots.push(Arc::downgrade(&slot));
        Some(slot)
    }

    /// Accounts for `bytes` more of the request body of `slot`, and extends its deadline. Returns
    /// `false` if the server is overloaded.
    pub(crate) fn admit_body_bytes(&self, slot: &Slot, bytes: usize) -> bool {
        slot.state.lock().body_bytes += bytes as u64;
        slot.extend_deadline(bytes);
        let slots = self.0.lock();
        let states = slots.iter().filter_map(|slot| Some(*slot.upgrade()?.state.lock()));
        let waiting = states.clone().filter(|state| state.deadline.is_none());
        waiting.count() < CONNECTIONS_MAX - RESERVED_SLOTS
            && states.map(|state| state.body_bytes).sum::<u64>() <= BUFFERED_BYTES_MAX
    }
}

impl Slot {
    /// Sets the deadline to `timeout` from now. With `None`, the connection cannot be evicted.
    pub(crate) fn set_timeout(&self, timeout: Option<Duration>) {
        self.state.lock().deadline = timeout.map(|timeout| Instant::now() + timeout);
    }

    /// Extends the deadline by the time that `bytes` would take at the minimum rate.
    pub(crate) fn extend_deadline(&self, bytes: usize) {
        if let Some(deadline) = &mut self.state.lock().deadline {
            let earned = Duration::from_secs(bytes as u64) / BYTES_PER_SECOND_MIN;
            *deadline = (*deadline + earned).min(Instant::now() + STALL_MAX);
        }
    }

    /// Returns the next byte without consuming it.
    pub(crate) fn peek(&self) -> io::Result<u8> {
        let mut byte = [0];
        self.stream.set_read_timeout(self.time_left()?)?;
        self.stream.peek(&mut byte).map(|_| byte[0])
    }

    fn time_left(&self) -> io::Result<Option<Duration>> {
        let deadline = self.state.lock().deadline;
        match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
            Some(Duration::ZERO) => Err(io::ErrorKind::TimedOut.into()),
            left => Ok(left),
        }
    }
}

impl Read for &Slot {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(self.time_left()?)?;
        (&self.stream).read(buffer)
    }
}

impl Write for &Slot {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(self.time_left()?)?;
        (&self.stream).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn idle_connections_evict_each_other_but_not_an_upload() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let slots = Slots::default();
        let take = || slots.acquire(stream.try_clone().unwrap());
        let is_admitted = |slot: &Arc<Slot>| {
            slots.0.lock().iter().any(|other| other.as_ptr() == Arc::as_ptr(slot))
        };
        let [upload, waiting, silent] = [(); 3].map(|()| take().unwrap());
        assert!(slots.admit_body_bytes(&upload, 100_000));
        assert!(
            upload
                .time_left()
                .unwrap()
                .is_some_and(|left| left > INITIAL_TIMEOUT && left <= STALL_MAX)
        );
        waiting.set_timeout(None);
        let idle: Vec<_> = (0..CONNECTIONS_MAX).map(|_| take().unwrap()).collect();
        assert_eq!([&upload, &waiting, &silent].map(is_admitted), [true, true, false]);
        assert!(!slots.admit_body_bytes(&upload, BUFFERED_BYTES_MAX as usize));
        idle.iter().chain([&upload]).for_each(|slot| slot.set_timeout(None));
        assert!(take().is_none());
        silent.set_timeout(Some(Duration::ZERO));
        assert!(silent.time_left().is_err());
    }
}
