//! The limits of the web server: one for the number of connections, and a lowest speed for each.
//!
//! Each connection has a deadline, which every byte of a body or an answer moves on. When all slots are taken, a new connection
//! replaces the one with the nearest deadline. So silent strangers replace each other, and not a slow upload.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use dlc_model::preprocess::FILE_BYTES_MAX;
use parking_lot::Mutex;

const SLOTS: usize = 256;
/// Slots that images which wait for their answers leave to the dashboard.
const SPARE: usize = 56;
/// Bytes of all bodies together.
const BODIES_MAX: u64 = 8 * FILE_BYTES_MAX;
/// Bytes a second.
const SPEED_MIN: u32 = 2_000;
/// A client has this long for the head of its request, and for the first bytes of the answer.
pub const START_TIME: Duration = Duration::from_secs(5);
/// However fast a connection was, it may not stall for longer.
const STALL_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Slots(Mutex<Vec<Weak<Slot>>>);

/// A connection. Reading and writing fail after its deadline.
pub struct Slot {
    pub stream: TcpStream,
    state: Mutex<State>,
}

#[derive(Clone, Copy)]
struct State {
    /// `None` while the client waits for the node.
    deadline: Option<Instant>,
    /// Bytes of its body that have come.
    body: u64,
}

impl Slots {
    /// `None` if all other clients wait for the node.
    pub fn take(&self, stream: TcpStream) -> Option<Arc<Slot>> {
        let mut slots = self.0.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        if slots.len() >= SLOTS {
            let open = slots.iter().map(Weak::upgrade).enumerate();
            let deadlines =
                open.filter_map(|(place, slot)| Some((slot?.state.lock().deadline?, place)));
            let (_, place) = deadlines.min()?;
            if let Some(slowest) = slots.swap_remove(place).upgrade() {
                // Its thread ends.
                let _ = slowest.stream.shutdown(Shutdown::Both);
            }
        }
        let deadline = Some(Instant::now() + START_TIME);
        let state = Mutex::new(State { deadline, body: 0 });
        let slot = Arc::new(Slot { stream, state });
        slots.push(Arc::downgrade(&slot));
        Some(slot)
    }

    /// Counts further bytes of the body of `slot`. Returns whether the server has room for them.
    pub fn admit(&self, slot: &Slot, bytes: usize) -> bool {
        slot.state.lock().body += bytes as u64;
        slot.reward(bytes);
        let slots = self.0.lock();
        let states = slots.iter().filter_map(|slot| Some(*slot.upgrade()?.state.lock()));
        let waiting = states.clone().filter(|state| state.deadline.is_none());
        waiting.count() < SLOTS - SPARE && states.map(|state| state.body).sum::<u64>() <= BODIES_MAX
    }
}

impl Slot {
    /// Sets the deadline. With `None`, no other connection can replace this one.
    pub fn allow(&self, time: Option<Duration>) {
        self.state.lock().deadline = time.map(|time| Instant::now() + time);
    }

    /// Moves the deadline on, because so many bytes have passed.
    pub fn reward(&self, bytes: usize) {
        if let Some(deadline) = &mut self.state.lock().deadline {
            let earned = Duration::from_secs(bytes as u64) / SPEED_MIN;
            *deadline = (*deadline + earned).min(Instant::now() + STALL_MAX);
        }
    }

    /// The next byte, which stays to be read.
    pub fn peek(&self) -> io::Result<u8> {
        let mut byte = [0];
        self.stream.set_read_timeout(self.time_left()?)?;
        self.stream.peek(&mut byte).map(|_| byte[0])
    }

    fn time_left(&self) -> io::Result<Option<Duration>> {
        let deadline = self.state.lock().deadline;
        match deadline.map(|it| it.saturating_duration_since(Instant::now())) {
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
    fn strangers_replace_each_other_and_no_upload() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let slots = Slots::default();
        let take = || slots.take(stream.try_clone().unwrap());
        let has =
            |slot: &Arc<Slot>| slots.0.lock().iter().any(|it| it.as_ptr() == Arc::as_ptr(slot));
        let [upload, waiting, silent] = [(); 3].map(|()| take().unwrap());
        assert!(slots.admit(&upload, 100_000));
        assert!(
            upload.time_left().unwrap().is_some_and(|left| left > START_TIME && left <= STALL_MAX)
        );
        waiting.allow(None);
        let strangers: Vec<_> = (0..SLOTS).map(|_| take().unwrap()).collect();
        assert_eq!([&upload, &waiting, &silent].map(has), [true, true, false]);
        assert!(!slots.admit(&upload, BODIES_MAX as usize));
        strangers.iter().chain([&upload]).for_each(|slot| slot.allow(None));
        assert!(take().is_none());
        silent.allow(Some(Duration::ZERO));
        assert!(silent.time_left().is_err());
    }
}
