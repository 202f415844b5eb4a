//! Holds a job at a chosen file, so that a test need not race with it.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use test_support::{TIMEOUT, wait_until};

/// Linux write leases that block any process that opens the files, as a hanging file server would.
pub struct Stall(Vec<File>);

impl Stall {
    pub fn new(paths: impl Iterator<Item = PathBuf>) -> Stall {
        // SAFETY: no test handles SIGIO, which tells a lease's holder that the file is being
        // opened.
        unsafe { libc::signal(libc::SIGIO, libc::SIG_IGN) };
        let lease = |path| {
            let file = File::open(path).unwrap();
            // A child of another test may hold the file open between its `fork` and `exec`.
            wait_until("the lease is granted", TIMEOUT, || {
                fcntl(&file, libc::F_SETLEASE, libc::F_WRLCK) == 0
            });
            file
        };
        Stall(paths.map(lease).collect())
    }

    pub fn is_reached(&self) -> bool {
        fcntl(&self.0[0], libc::F_GETLEASE, 0) != libc::F_WRLCK
    }
}

fn fcntl(file: &File, command: i32, argument: i32) -> i32 {
    // SAFETY: the descriptor is open, and the lease commands take an integer.
    unsafe { libc::fcntl(file.as_raw_fd(), command, argument) }
}
