//! Measures the CPU time and memory use of threads, and lowers the priority of runaway threads.

use std::io;
use std::os::unix::thread::JoinHandleExt as _;
use std::thread::JoinHandle;
use std::time::Duration;

/// The resources that a thread has used since it started.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// CPU time in user mode. Kernel time is left out, because memory pressure inflates it.
    pub cpu_time: Duration,
    /// The memory that the thread has made resident, at 4 KiB per minor page fault. Freeing memory
    /// does not reduce this value, and reusing memory does not increase it.
    pub touched_bytes: u64,
}

impl Usage {
    /// Measures the calling thread, with one system call. All values are zero if that call fails.
    pub fn of_current_thread() -> Usage {
        // SAFETY: the struct has only numbers, and the call only writes to it.
        let usage = unsafe {
            let mut usage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_THREAD, &mut usage);
            usage
        };
        let time = usage.ru_utime;
        Usage {
            cpu_time: Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1_000),
            touched_bytes: usage.ru_minflt as u64 * 4_096,
        }
    }
}

/// Returns the CPU time that `thread` has used, or `None` if it has ended.
pub fn cpu_time(thread: &JoinHandle<()>) -> Option<Duration> {
    let mut clock = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the handle keeps the thread's id valid, and the calls only write to their arguments.
    let is_known = unsafe {
        libc::pthread_getcpuclockid(thread.as_pthread_t(), &mut clock) == 0
            && libc::clock_gettime(clock, &mut time) == 0
    };
    is_known.then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Gives `thread` the policy `SCHED_IDLE`. When competing with one busy thread, it then gets 0.3 %
/// of a core.
///
/// # Errors
///
/// Fails if the thread has ended, or a container forbids the system call.
pub fn demote_to_idle(thread: &JoinHandle<()>) -> io::Result<()> {
    let priority = libc::sched_param { sched_priority: 0 };
    // SAFETY: the handle keeps the thread's id valid, and the call only reads `priority`.
    match unsafe { libc::pthread_setschedparam(thread.as_pthread_t(), libc::SCHED_IDLE, &priority) }
    {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}
