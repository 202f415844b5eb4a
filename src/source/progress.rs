//! Lets slow I/O show that it is not stuck, so that its thread is not abandoned.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

#[derive(Clone, Copy)]
pub(crate) enum Phase {
    Queued,
    /// With the time of its last progress.
    Running(Instant),
    Finished,
}

pub(crate) type SharedPhase = Arc<Mutex<Phase>>;

thread_local! {
    /// The operation that a thread of [`crate::IoThreads`] runs.
    pub(crate) static CURRENT: RefCell<Option<SharedPhase>> = const { RefCell::new(None) };
}

/// Records that the calling thread is not stuck.
pub(crate) fn record_progress() {
    CURRENT.with_borrow(|phase| {
        if let Some(phase) = phase {
            *phase.lock() = Phase::Running(Instant::now());
        }
    });
}
