//! Thread priorities, so that a node answers pings and clients while inference uses every core.
//!
//! The kernel shares the processor by niceness, and derives a thread's priority at the disk from it too.

/// The niceness of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// For threads that answer others quickly. Every thread starts with it.
    Responsive = 0,
    /// For the thread that checks copies. Repairs need `throttle`: with this priority alone, jobs keep a fifth of their rate.
    Copying = 18,
    /// For threads that keep a core busy.
    Computing = 19,
}

/// The shortest time slice that Linux accepts. Since Linux 6.12, a thread that wakes up interrupts a running thread
/// with a longer slice at once.
const SLICE_MIN_NANOS: u64 = 100_000;

impl Priority {
    /// Sets the priority of the calling thread and of the threads that it starts. An error is only
    /// logged, because the node works without priorities.
    pub(crate) fn apply(self) {
        let attributes = libc::sched_attr {
            size: size_of::<libc::sched_attr>() as u32,
            sched_policy: libc::SCHED_OTHER as u32,
            sched_flags: 0,
            // A process that was started with a lower priority keeps it: only root may raise it.
            sched_nice: own_niceness().max(self as i32),
            sched_priority: 0,
            // 0 is the system's default.
            sched_runtime: SLICE_MIN_NANOS * u64::from(self == Priority::Responsive),
            sched_deadline: 0,
            sched_period: 0,
        };
        // SAFETY: the call reads `attributes`, which outlives it, and zero is this thread.
        if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
            log::debug!("cannot set a thread's priority: {}", std::io::Error::last_os_error());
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
        let thread = std::thread::spawn(|| {
            Priority::Computing.apply();
            Priority::Responsive.apply();
            std::thread::spawn(own_niceness).join().expect("no panic")
        });
        assert_eq!(thread.join().expect("no panic"), 19);
    }
}
