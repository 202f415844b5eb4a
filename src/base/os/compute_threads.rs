//! Chooses the number of compute threads, which decode images in this process and run models in its
//! runners.
//!
//! The limits on prefetching and on requests in flight are multiples of this number.

use std::num::NonZero;
use std::sync::OnceLock;

use parking_lot::RwLock;

use crate::memory::available_memory;

/// The memory that a node needs per compute thread, for images in all pipeline stages and for the
/// model's activations.
const BYTES_PER_THREAD: u64 = 96 << 20;
/// Number of operating system threads to budget per compute thread, including two in each model
/// subprocess and some for I/O.
const THREADS_PER_THREAD: usize = 8;
/// Number of threads that a node needs regardless of how many compute threads it has.
pub const OTHER_THREADS: usize = 48;
const TEST_STACK_BYTES: usize = 16 << 10;

static COUNT: OnceLock<usize> = OnceLock::new();

/// Sets the number of compute threads, unless it has already been set or read. The number is capped
/// at one per core, because more threads would lower the throughput.
pub fn set_count(count: usize) {
    let _ = COUNT.set(count.clamp(1, cores()));
}

/// Returns the number of compute threads. The default is one per core, or fewer if memory or
/// threads are scarce, as in a small container on a large machine.
pub fn count() -> usize {
    *COUNT.get_or_init(|| {
        let cores = cores();
        let by_memory = available_memory().map_or(cores, |free| (free / BYTES_PER_THREAD) as usize);
        let wanted = cores.min(by_memory);
        let by_threads = startable(wanted, THREADS_PER_THREAD, OTHER_THREADS);
        if by_threads < cores {
            let lacking = if by_threads < wanted { "threads (ulimit -u)" } else { "memory" };
            log::warn!("using only {by_threads} of {cores} cores, for lack of {lacking}");
        }
        by_threads
    })
}

/// Returns the number of cores that this process may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

/// Returns how many of `wanted` groups of `group_size` threads can start now, in addition to
/// `reserve` other threads. The result is at least 1.
///
/// This function finds out by starting the threads, because many limits apply, and the user's other
/// processes count toward some of them. The kernel may list the threads for a moment afterwards. So
/// a process must not call this before it enters a sandbox, which refuses a second thread.
pub fn startable(wanted: usize, group_size: usize, reserve: usize) -> usize {
    if wanted <= 1 {
        return 1;
    }
    let gate = RwLock::new(());
    let started = std::thread::scope(|scope| {
        let closed = gate.write();
        // Each thread blocks on the gate, so that all threads are alive at the same time.
        let mut threads = Vec::new();
        for _ in 0..wanted * group_size + reserve {
            let builder = std::thread::Builder::new().stack_size(TEST_STACK_BYTES);
            let Ok(thread) = builder.spawn_scoped(scope, || drop(gate.read())) else { break };
            threads.push(thread);
        }
        drop(closed);
        // Unlike the end of the scope, `join` waits until the threads exit.
        threads.into_iter().map(|thread| thread.join()).filter(Result::is_ok).count()
    });
    (started.saturating_sub(reserve) / group_size).max(1)
}
