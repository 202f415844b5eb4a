//! Thread priorities that keep a node responsive to pings and clients while inference saturates
//! the CPU.
//!
//! Linux divides CPU time by nice value, and also derives a thread's I/O priority from it.

use std::sync::atomic::{AtomicBool, Ordering};

/// The scheduling class of a thread, which determines its nice value and time slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Latency-sensitive threads. Every thread starts at this priority.
    Responsive,
    /// Low-priority threads, such as the thread that checks stored replicas for corruption. Threads
    /// that repair replicas are throttled with pauses instead.
    Background,
    /// CPU-bound threads.
    Compute,
    /// Threads that pass work to a model. They have the nice value of compute threads, but preempt
    /// them.
    Feeder,
}

/// Whether compute threads run at nice 19. The flag is global, because threads are started in many
/// places.
static YIELDS: AtomicBool = AtomicBool::new(false);

/// The shortest time slice that Linux accepts. Since Linux 6.12, a waking thread immediately
/// preempts a running thread that has a longer slice.
const SLICE_MIN_NANOS: u64 = 100_000;

impl Priority {
    /// Makes the compute threads that start from now on run only when other programs do not need
    /// the CPU. When competing with one busy process, they then get 1.5 % of a core.
    pub fn yield_to_other_programs() {
        YIELDS.store(true, Ordering::Relaxed);
    }

    fn niceness(self) -> i32 {
        match self {
            Priority::Background => 18,
            Priority::Compute | Priority::Feeder if YIELDS.load(Ordering::Relaxed) => 19,
            Priority::Compute | Priority::Feeder | Priority::Responsive => 0,
        }
    }

    /// Sets the priority of the calling thread, which threads that it spawns inherit. A failure is
    /// only logged, because the node works without priorities.
    pub fn apply(self) {
        let attributes = libc::sched_attr {
            size: size_of::<libc::sched_attr>() as u32,
            sched_policy: libc::SCHED_OTHER as u32,
            sched_flags: 0,
            // Never decrease the nice value, which only root may do.
            sched_nice: current_niceness().max(self.niceness()),
            sched_priority: 0,
            sched_runtime: match self {
                Priority::Responsive | Priority::Feeder => SLICE_MIN_NANOS,
                // 0 selects the default slice.
                Priority::Background | Priority::Compute => 0,
            },
            sched_deadline: 0,
            sched_period: 0,
        };
        // SAFETY: the call only reads `attributes`, which outlives it. Pid 0 is the calling thread.
        if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
            log::debug!("cannot set a thread's priority: {}", std::io::Error::last_os_error());
        }
    }
}

fn current_niceness() -> i32 {
    rustix::process::getpriority_process(None).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_is_inherited_and_never_raised() {
        let thread = std::thread::spawn(|| {
            Priority::Background.apply();
            Priority::Responsive.apply();
            std::thread::spawn(current_niceness).join().expect("no panic")
        });
        assert_eq!(thread.join().expect("no panic"), current_niceness().max(18));
    }
}
