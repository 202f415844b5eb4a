//! Waits on a socket and a channel at the same time (the self-pipe trick, with an eventfd).
//!
//! The receiver polls both the socket and the eventfd. Senders signal the eventfd after each send.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use crate::system::SystemError;

/// Wakes a thread that is blocked in [`Waker::wait`]. A wakeup that precedes the wait is not lost.
#[derive(Clone, Debug)]
pub(crate) struct Waker(Arc<OwnedFd>);

impl Waker {
    /// Creates the eventfd.
    ///
    /// # Errors
    ///
    /// Fails if the process is out of file descriptors.
    pub(crate) fn new() -> Result<Waker, SystemError> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let fd = eventfd(0, flags).map_err(|errno| SystemError::EventFd(errno.into()))?;
        Ok(Waker(Arc::new(fd)))
    }

    /// Interrupts the current wait, or else the next one.
    pub(crate) fn wake(&self) {
        // Fails only if the counter is saturated, in which case a wakeup is already pending.
        let _ = rustix::io::write(&*self.0, &1u64.to_ne_bytes());
    }

    /// Blocks until [`Waker::wake`] is called, `socket` becomes readable or is closed by the peer,
    /// or `timeout` elapses. Returns whether the socket is readable or closed.
    ///
    /// # Errors
    ///
    /// Fails if `poll` does, except with `EINTR`.
    pub(crate) fn wait(&self, socket: BorrowedFd<'_>, timeout: Duration) -> io::Result<bool> {
        let mut fds = [
            PollFd::from_borrowed_fd(self.0.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(socket, PollFlags::IN | PollFlags::RDHUP),
        ];
        let timeout =
            Timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: timeout.subsec_nanos().into() };
        match poll(&mut fds, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        if !fds[0].revents().is_empty() {
            let mut count = [0; 8];
            let _ = rustix::io::read(&*self.0, &mut count);
        }
        Ok(!fds[1].revents().is_empty())
    }
}
