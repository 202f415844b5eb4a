//! Child processes that end with their parent, and the exit of a process that has loaded native
//! libraries.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;
use std::{fs, io};

use rustix::param::clock_ticks_per_second;
use rustix::process::{self, Pid, Signal};

use crate::memory::find_number;
use crate::signals;

/// A child in its own process group. Dropping it kills the group, and the kernel kills the child
/// when the thread that has started it ends, even if the parent dies of `kill -9`.
pub struct TiedChild(Child);

/// What a process uses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The memory of the process, also in swap space. Mapped files and memory that is only reserved
    /// do not count.
    pub memory_bytes: u64,
    /// The CPU time of all threads of the process so far.
    pub cpu_time: Duration,
}

impl TiedChild {
    /// Starts `command` in a new process group, which Ctrl-C at the terminal does not reach.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be executed.
    pub fn spawn(command: &mut Command) -> io::Result<TiedChild> {
        let parent = process::getpid();
        let tie = move || {
            // The child inherits the signal mask, which may block SIGINT, SIGTERM and SIGHUP.
            signals::change_mask(libc::SIG_UNBLOCK);
            process::set_parent_process_death_signal(Some(Signal::KILL))?;
            // The parent may have died before that call.
            if process::getppid() != Some(parent) {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            Ok(())
        };
        // SAFETY: `tie` only makes system calls, and does not allocate.
        unsafe { command.pre_exec(tie) }.process_group(0).spawn().map(TiedChild)
    }

    /// Returns the exit status, if the child has ended.
    ///
    /// # Errors
    ///
    /// Fails if the system call does.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.0.try_wait()
    }

    /// Returns what the child uses, without its own children. That is nothing once it has ended.
    pub fn usage(&self) -> Usage {
        let directory = PathBuf::from(format!("/proc/{}", self.0.id()));
        let status = fs::read_to_string(directory.join("status")).unwrap_or_default();
        let kibibytes = ["RssAnon:", "RssShmem:", "VmSwap:"].map(|name| find_number(&status, name));
        let stat = fs::read_to_string(directory.join("stat")).unwrap_or_default();
        // The fields `utime` and `stime` are the 12th and the 13th after the name: see
        // proc_pid_stat(5).
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        let ticks: u64 = fields.skip(11).take(2).flat_map(str::parse::<u64>).sum();
        Usage {
            memory_bytes: kibibytes.into_iter().flatten().sum::<u64>() << 10,
            cpu_time: Duration::from_secs_f64(ticks as f64 / clock_ticks_per_second() as f64),
        }
    }

    /// Blocks until the child has ended, and returns its exit status.
    pub(crate) fn wait(&mut self) -> io::Result<ExitStatus> {
        self.0.wait()
    }
}

impl Drop for TiedChild {
    fn drop(&mut self) {
        // Once the child has been reaped, its id may belong to another group.
        if let Ok(None) = self.0.try_wait() {
            let _ = process::kill_process_group(Pid::from_child(&self.0), Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

/// Terminates the process immediately, without running exit handlers.
///
/// A normal exit would tear down native libraries, and crash the threads that still use them.
pub fn exit(status: i32) -> ! {
    // SAFETY: `_exit` only makes a system call.
    unsafe { libc::_exit(status) }
}
