//! Lets slow I/O show that it is not stuck, so that its thread is not abandoned.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// The state of an operation that was submitted to [`crate::IoThreads`].
#[derive(Clone, Copy)]
pub(crate) enum Phase {
    Queued,
    /// The operation is running, and last made progress at this time.
    Running(Instant),
    /// The operation is running, but not waiting for the store: see [`without_stalling`].
    Computing,
    Finished,
}

pub(crate) type SharedPhase = Arc<Mutex<Phase>>;

thread_local! {
    /// The operation that a thread of [`crate::IoThreads`] runs.
    pub(crate) static CURRENT: RefCell<Option<SharedPhase>> = const { RefCell::new(None) };
}

/// Records that the calling thread is not stuck.
pub fn record_progress() {
    enter(Phase::Running(Instant::now()));
}

/// Runs `work` with stall detection suspended for the calling I/O thread. `work` must have a time
/// limit of its own, and must not access the store.
pub fn without_stalling<T>(work: impl FnOnce() -> T) -> T {
    enter(Phase::Computing);
    // The progress of requests to another store must not start the clock again.
    let operation = CURRENT.take();
    let result = work();
    CURRENT.set(operation);
    record_progress();
    result
}

fn enter(next: Phase) {
    CURRENT.with_borrow(|phase| {
        if let Some(phase) = phase {
            *phase.lock() = next;
        }
    });
}
