//! Stops the Parquet encoder of a job that was cancelled.
//!
//! A cancelled job still saves its finished rows, so that the next run need not compute them again.
//! But an untrusted dataset can make rows very slow to encode, so that work has a time limit. At
//! the limit, a thread that encodes one Parquet file loses its rows, and the thread that manages
//! the job's output table leaves the table as if the process had been killed.

use std::cell::OnceCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dlc_util::thread_usage::Usage;

/// The CPU time that a thread may use after its job was cancelled, enough to encode about 50,000
/// embeddings. A limit on wall-clock time would lose rows on a slow disk or a busy machine.
const GRACE_TIME: Duration = Duration::from_secs(4);

/// The error of a thread that has used up [`GRACE_TIME`] since its job was cancelled.
#[derive(Debug, thiserror::Error)]
#[error("the job was cancelled")]
pub(super) struct Cancelled;

/// Tells a thread that its job was cancelled, even while it encodes a file. Clones share the
/// signal.
#[derive(Clone, Default)]
pub(super) struct Cancellation {
    is_requested: Arc<AtomicBool>,
    /// The CPU time that the thread had used when it noticed the cancellation.
    noticed_at: OnceCell<Duration>,
}

impl Cancellation {
    pub(super) fn request(&self) {
        self.is_requested.store(true, Ordering::Relaxed);
    }

    /// Fails once the calling thread has used [`GRACE_TIME`] since it noticed the cancellation.
    pub(super) fn check(&self) -> Result<(), Cancelled> {
        if !self.is_requested.load(Ordering::Relaxed) {
            return Ok(());
        }
        let used = Usage::of_current_thread().cpu_time;
        let noticed_at = *self.noticed_at.get_or_init(|| used);
        if used < noticed_at + GRACE_TIME { Ok(()) } else { Err(Cancelled) }
    }
}
