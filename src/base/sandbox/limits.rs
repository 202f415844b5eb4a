//! The limits on time and memory that a sandbox process sets for itself.

use std::io;
use std::ptr::null_mut;
use std::time::Duration;

use dlc_os::memory::process_memory;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::SandboxError;

/// The shortest and the longest pause between two looks at the resident memory.
const MEMORY_POLL_PERIOD_MIN: Duration = Duration::from_millis(5);
const MEMORY_POLL_PERIOD_MAX: Duration = Duration::from_millis(100);
/// How fast a thread can fill new memory, in bytes per second.
const GROWTH_RATE_MAX: f64 = 8e9;

/// Limits this process's data segment (`RLIMIT_DATA`) to its current size plus `headroom` bytes.
/// `None` resets it to the hard limit.
pub fn limit_memory(headroom: Option<u64>) {
    let maximum = getrlimit(Resource::Data).maximum;
    let limit = headroom.map(|headroom| headroom.saturating_add(process_memory("VmData:")));
    let current = [limit, maximum].into_iter().flatten().min();
    setrlimit(Resource::Data, Rlimit { current, maximum })
        .expect("the soft limit does not exceed the hard limit");
}

/// Aborts this process once its resident memory has grown by `headroom` bytes. `None` sets no
/// limit. Unlike [`limit_memory`], this ignores memory that is only reserved, but it polls, so the
/// process can briefly exceed the limit.
///
/// # Errors
///
/// Fails if the polling thread cannot start.
pub fn limit_resident_memory(headroom: Option<u64>) -> Result<(), SandboxError> {
    let Some(headroom) = headroom else { return Ok(()) };
    let limit = headroom.saturating_add(process_memory("RssAnon:"));
    let watch = move || {
        while let Some(left) = limit.checked_sub(process_memory("RssAnon:")) {
            // Look again before the process can have used what is left.
            let pause = Duration::from_secs_f64(left as f64 / GROWTH_RATE_MAX);
            std::thread::sleep(pause.clamp(MEMORY_POLL_PERIOD_MIN, MEMORY_POLL_PERIOD_MAX));
        }
        std::process::abort()
    };
    let thread = std::thread::Builder::new().name("memory-limit".into()).spawn(watch);
    thread.map(drop).map_err(|error| SandboxError::Limit(error.to_string()))
}

/// Returns the CPU time that all threads of this process have used.
pub fn process_cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// A guard that terminates this process with `SIGXCPU` unless it is dropped in time.
///
/// Prefer CPU time to the wall clock, so that load on the machine cannot trigger it.
pub struct TimeLimit(libc::timer_t);

impl TimeLimit {
    /// Limits the CPU time of the calling thread.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot create the timer.
    pub fn of_thread(time: Duration) -> Result<TimeLimit, SandboxError> {
        TimeLimit::start(libc::CLOCK_THREAD_CPUTIME_ID, time)
    }

    /// Limits the combined CPU time of all threads.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot create the timer.
    pub fn of_process(time: Duration) -> Result<TimeLimit, SandboxError> {
        TimeLimit::start(libc::CLOCK_PROCESS_CPUTIME_ID, time)
    }

    /// Limits the elapsed time, for work that uses no CPU time because it runs on a GPU.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot create the timer.
    pub fn of_wall_clock(time: Duration) -> Result<TimeLimit, SandboxError> {
        TimeLimit::start(libc::CLOCK_MONOTONIC, time)
    }

    fn start(clock: libc::clockid_t, time: Duration) -> Result<TimeLimit, SandboxError> {
        let last_error = || SandboxError::Limit(io::Error::last_os_error().to_string());
        // SAFETY: all-zero bytes are valid for both structs, and the calls retain no pointers.
        unsafe {
            let mut event: libc::sigevent = std::mem::zeroed();
            event.sigev_notify = libc::SIGEV_SIGNAL;
            event.sigev_signo = libc::SIGXCPU;
            let mut timer = null_mut();
            if libc::timer_create(clock, &mut event, &mut timer) != 0 {
                return Err(last_error());
            }
            let limit = TimeLimit(timer);
            let mut due: libc::itimerspec = std::mem::zeroed();
            due.it_value.tv_sec = time.as_secs() as _;
            due.it_value.tv_nsec = time.subsec_nanos().into();
            if libc::timer_settime(limit.0, 0, &due, null_mut()) != 0 {
                return Err(last_error());
            }
            Ok(limit)
        }
    }
}

impl Drop for TimeLimit {
    fn drop(&mut self) {
        // SAFETY: `start` created the timer, and nothing else deletes it.
        unsafe { libc::timer_delete(self.0) };
    }
}
