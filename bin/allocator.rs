//! The allocator of the programs that decode images.

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

/// Minimum size of the blocks that come from the system allocator, which releases them at once.
/// mimalloc keeps freed memory for a while, so after one large image the next large image would be
/// refused for lack of memory.
const HUGE_BYTES: usize = 64 << 20;

/// An allocator that uses mimalloc, and the system allocator for blocks of [`HUGE_BYTES`] or more.
pub(crate) struct Allocator;

fn is_huge(bytes: usize) -> bool {
    bytes >= HUGE_BYTES
}

// SAFETY: a block's size determines which allocator owns it, and each method forwards its caller's
// guarantees to that allocator.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees that `layout` has a non-zero size.
        unsafe {
            if is_huge(layout.size()) { System.alloc(layout) } else { MiMalloc.alloc(layout) }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees that `layout` has a non-zero size.
        unsafe {
            if is_huge(layout.size()) {
                System.alloc_zeroed(layout)
            } else {
                MiMalloc.alloc_zeroed(layout)
            }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: `block` was allocated with `layout`, whose size selects the same allocator again.
        unsafe {
            if is_huge(layout.size()) {
                System.dealloc(block, layout)
            } else {
                MiMalloc.dealloc(block, layout)
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller promises that `size` is valid for the alignment. A new block does not
        // overlap the old one, and both have the bytes that are copied.
        unsafe {
            match (is_huge(layout.size()), is_huge(size)) {
                (false, false) => return MiMalloc.realloc(block, layout, size),
                (true, true) => return System.realloc(block, layout, size),
                _ => {}
            }
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, layout.size().min(size));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}
