//! Stops the Parquet encoder of a job that was cancelled.
//!
//! Such a job still saves the rows that exist, so that the next run need not compute them again.
//! But a stranger's dataset decides how long each row takes to encode, so that work has a limit. A
//! worker that reaches the limit loses its rows, and a writer leaves the table as a killed run
//! does.

use std::cell::OnceCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dlc_util::thread_usage::Usage;

/// The CPU time that a thread may use after its job was cancelled. It suffices for about 50,000
/// embeddings. Time on the clock would make a slow disk or a busy machine cost rows.
const GRACE_TIME: Duration = Duration::from_secs(4);

/// The thread has used up its time.
#[derive(Debug, thiserror::Error)]
#[error("the job was cancelled")]
pub(super) struct Cancelled;

/// Tells a thread that its job was cancelled, even in the middle of a step. Clones share the
/// signal.
#[derive(Clone, Default)]
pub(super) struct Cancellation {
    is_requested: Arc<AtomicBool>,
    /// The CPU time that the thread had used when it noticed the request.
    noticed_at: OnceCell<Duration>,
}

impl Cancellation {
    pub(super) fn request(&self) {
        self.is_requested.store(true, Ordering::Relaxed);
    }

    /// Fails once the calling thread has used [`GRACE_TIME`] since it noticed the request.
    pub(super) fn check(&self) -> Result<(), Cancelled> {
        if !self.is_requested.load(Ordering::Relaxed) {
            return Ok(());
        }
        let used = Usage::of_current_thread().cpu_time;
        let noticed_at = *self.noticed_at.get_or_init(|| used);
        if used < noticed_at + GRACE_TIME { Ok(()) } else { Err(Cancelled) }
    }
}
