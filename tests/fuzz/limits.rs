//! Aborts the process when one input takes too much time or memory. A panic would not do, because a
//! decoder could catch it.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use dlc_sandbox::TimeLimit;

/// The most heap memory that one input may use. A higher limit for a single allocation overrides
/// it.
const HEAP_BYTES_MAX: usize = 128 << 20;

#[derive(Clone, Copy)]
pub struct Limits {
    /// Maximum size of a single allocation.
    pub bytes: usize,
    /// Maximum CPU time per input. Unlike libFuzzer's timeout, this limit does not depend on the
    /// load of the machine.
    pub cpu_time: Duration,
}

impl Limits {
    /// Runs `decode` within the limits. Only libFuzzer's `-rss_limit_mb` covers C libraries.
    pub fn enforce(self, decode: fn(&[u8]), input: &[u8]) {
        // SAFETY: the handler never returns, so it cannot corrupt what it interrupts.
        unsafe { libc::signal(libc::SIGXCPU, on_time_limit as *const () as libc::sighandler_t) };
        let _timer = TimeLimit::of_process(self.cpu_time).expect("a timer");
        let total = self.bytes.max(HEAP_BYTES_MAX).saturating_add(ALLOCATOR.total.load(Relaxed));
        // A target may have to copy its input twice.
        ALLOCATOR.limit(self.bytes.max(input.len()), total.saturating_add(2 * input.len()));
        decode(input);
        ALLOCATOR.limit(usize::MAX, usize::MAX);
    }
}

extern "C" fn on_time_limit(_signal: i32) {
    eprintln!("ERROR: the input exceeds the limit on CPU time");
    std::process::abort();
}

/// An allocator that limits single allocations and their total. All values are in bytes.
struct LimitedAllocator {
    single_max: AtomicUsize,
    total_max: AtomicUsize,
    total: AtomicUsize,
}

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator {
    single_max: AtomicUsize::new(usize::MAX),
    total_max: AtomicUsize::new(usize::MAX),
    total: AtomicUsize::new(0),
};

impl LimitedAllocator {
    fn limit(&self, single_max: usize, total_max: usize) {
        self.single_max.store(single_max, Relaxed);
        self.total_max.store(total_max, Relaxed);
    }

    fn add(&self, bytes: usize) {
        let total = self.total.fetch_add(bytes, Relaxed).saturating_add(bytes);
        if bytes > self.single_max.load(Relaxed) || total > self.total_max.load(Relaxed) {
            self.limit(usize::MAX, usize::MAX);
            eprintln!("ERROR: allocating {bytes} bytes, {total} in all, exceeds the memory limit");
            std::process::abort();
        }
    }
}

// SAFETY: all allocation is delegated to the system allocator.
unsafe impl GlobalAlloc for LimitedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        self.add(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        self.add(layout.size());
        // SAFETY: as for `alloc`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        self.total.fetch_sub(layout.size(), Relaxed);
        // SAFETY: `pointer` was allocated by `System` with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}
