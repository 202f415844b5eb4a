//! The number of threads with which this process decodes images, and its runners compute.

use std::num::NonZero;
use std::sync::OnceLock;

static COUNT: OnceLock<usize> = OnceLock::new();

/// Sets the number, unless it has been set or used before.
pub fn set_count(count: usize) {
    let _ = COUNT.set(count.max(1));
}

/// Returns the number, which is one per core by default.
pub fn count() -> usize {
    *COUNT.get_or_init(|| std::thread::available_parallelism().map_or(1, NonZero::get))
}
