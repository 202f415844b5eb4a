//! Thread priorities, so that a node answers pings and clients while inference uses every core.
//!
//! Inference runs with a lower priority than the other threads of the process. These have a
//! shorter time slice too: since Linux 6.12, a thread that wakes up interrupts a running thread
//! with a longer slice at once. Inference still uses the normal scheduling policy, so other
//! processes on the machine do not starve it.

use std::io;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// For threads that answer others quickly. Every thread starts with it.
    Responsive,
    /// For the thread that prepares the input of inference.
    Preparing,
    /// For threads that keep a core busy.
    Background,
}

/// The shortest time slice that Linux accepts.
const SLICE_MIN_NANOS: u64 = 100_000;

impl Priority {
    /// Returns the niceness, and the time slice in nanoseconds. 0 means the system's default.
    fn parameters(self) -> (i32, u64) {
        match self {
            Priority::Responsive => (0, SLICE_MIN_NANOS),
            Priority::Preparing => (2, SLICE_MIN_NANOS),
            Priority::Background => (5, 0),
        }
    }

    /// Sets the priority of the calling thread and of the threads that it starts. An error is only
    /// logged, because the node works without priorities.
    pub(super) fn apply(self) {
        if let Err(error) = self.set() {
            log::debug!("cannot set a thread's priority: {error}");
        }
    }

    fn set(self) -> io::Result<()> {
        let (niceness, slice) = self.parameters();
        let attributes = libc::sched_attr {
            size: size_of::<libc::sched_attr>() as u32,
            sched_policy: libc::SCHED_OTHER as u32,
            sched_flags: 0,
            // A process that was started with a lower priority keeps it: only root may raise it.
            sched_nice: niceness.max(own_niceness()),
            sched_priority: 0,
            sched_runtime: slice,
            sched_deadline: 0,
            sched_period: 0,
        };
        // SAFETY: the call reads `attributes`, which outlives it, and zero is this thread.
        let done = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
        match done {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

fn own_niceness() -> i32 {
    rustix::process::getpriority_process(None).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_takes_its_priority_and_hands_it_on() {
        let of = |priority: Priority| {
            let thread = std::thread::spawn(move || {
                priority.set().expect("an ordinary thread may do that");
                std::thread::spawn(own_niceness).join().expect("no panic")
            });
            thread.join().expect("no panic")
        };
        let own = own_niceness();
        assert_eq!(of(Priority::Responsive), own);
        assert_eq!(of(Priority::Preparing), own.max(2));
        assert_eq!(of(Priority::Background), own.max(5));
    }
}
