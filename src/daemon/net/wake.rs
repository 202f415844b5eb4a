//! Lets a thread wait for a socket and for a channel at once: `poll` waits for the socket and for
//! an eventfd, and a thread that sends on the channel also writes to the eventfd.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

/// Wakes the thread that waits on it. A wake before the wait is not lost.
#[derive(Clone, Debug)]
pub struct Waker(Arc<OwnedFd>);

impl Waker {
    pub fn new() -> Result<Waker, String> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let fd = eventfd(0, flags).map_err(|error| {
            format!("cannot create an eventfd: {error}: raise the limit on open files")
        })?;
        Ok(Waker(Arc::new(fd)))
    }

    /// Ends the current wait, or the next one.
    pub fn wake(&self) {
        // This fails only if the counter is full, and then the thread wakes anyway.
        let _ = rustix::io::write(&*self.0, &1u64.to_ne_bytes());
    }

    /// Waits until another thread calls [`Waker::wake`], until `socket` is readable or closed by
    /// the other side, or until `timeout`. Returns whether the socket is readable or closed.
    pub fn wait(&self, socket: BorrowedFd<'_>, timeout: Duration) -> io::Result<bool> {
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
