//! The libFuzzer entry point. Run it with `make fuzz DECODER=image`.
//!
//! A panic, a hang or an allocation above the decoder's limit ends the run, and the input is saved.

#![no_main]

mod decoders;
mod shards;

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use decoders::{DECODERS, Decoder};
use libfuzzer_sys::fuzz_target;

static DECODER: LazyLock<&Decoder> = LazyLock::new(|| {
    let name = std::env::var("DECODER").unwrap_or_default();
    let found = DECODERS.iter().find(|decoder| decoder.name == name);
    found.unwrap_or_else(|| {
        let names: Vec<&str> = DECODERS.iter().map(|decoder| decoder.name).collect();
        panic!("unknown decoder {name:?}: choose one of {}", names.join(", "))
    })
});

/// Aborts the process on any single allocation larger than this many bytes.
struct LimitedAllocator(AtomicUsize);

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator(AtomicUsize::new(usize::MAX));

// SAFETY: all allocation is delegated to the system allocator.
unsafe impl GlobalAlloc for LimitedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() > self.0.load(Ordering::Relaxed) {
            self.0.store(usize::MAX, Ordering::Relaxed);
            eprintln!("ERROR: an allocation of {} bytes exceeds the limit", layout.size());
            // Abort, because the decoder could catch a panic.
            std::process::abort();
        }
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `pointer` was allocated by `System` with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}

fuzz_target!(
    init: {
        // libFuzzer's panic hook would abort even on panics that the decoder catches.
        let _ = std::panic::take_hook();
        ALLOCATOR.0.store(DECODER.bytes_max, Ordering::Relaxed);
        let directory = std::env::var("SEEDS").expect("`make fuzz` sets SEEDS");
        for (index, seed) in (DECODER.seeds)().into_iter().enumerate() {
            let path = Path::new(&directory).join(format!("seed-{index}"));
            std::fs::write(path, seed).expect("written");
        }
    },
    |bytes: &[u8]| (DECODER.decode)(bytes)
);
