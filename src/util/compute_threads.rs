//! The number of threads with which this process decodes images, and its runners compute.
//!
//! The limits on prefetching and on requests in flight are multiples of it.

use std::num::NonZero;
use std::sync::OnceLock;

use parking_lot::RwLock;

use crate::memory::available_memory;

/// What a node needs for each compute thread: its images in all stages, and the model's activations.
const BYTES_PER_THREAD: u64 = 96 << 20;
/// Each one comes with this many threads in all: two in each runner, and some that read.
const THREADS_PER_THREAD: usize = 8;
/// A node has this many further threads.
pub const OTHER_THREADS: usize = 48;
const PROBE_STACK_BYTES: usize = 16 << 10;

static COUNT: OnceLock<usize> = OnceLock::new();

/// Sets the number, unless it has been set or used before. It is at most one per core, because more
/// would lower the throughput.
pub fn set_count(count: usize) {
    let _ = COUNT.set(count.clamp(1, cores()));
}

/// Returns the number. By default it is one per core, unless memory or threads are too scarce, as in a
/// small container on a large machine.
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

/// Returns how many of `wanted` groups of `group_size` threads can start now, beside `reserve` other
/// threads. That is at least 1.
///
/// It tries, because many limits apply, and all processes of the user count toward some of them.
pub fn startable(wanted: usize, group_size: usize, reserve: usize) -> usize {
    if wanted <= 1 {
        return 1;
    }
    let gate = RwLock::new(());
    let started = std::thread::scope(|scope| {
        let closed = gate.write();
        let start = |_| {
            let builder = std::thread::Builder::new().stack_size(PROBE_STACK_BYTES);
            builder.spawn_scoped(scope, || drop(gate.read())).ok()
        };
        let threads = Vec::from_iter((0..wanted * group_size + reserve).map_while(start));
        drop(closed);
        // Unlike the end of the scope, this waits until they have exited.
        threads.into_iter().map(|thread| thread.join()).filter(Result::is_ok).count()
    });
    (started.saturating_sub(reserve) / group_size).max(1)
}
