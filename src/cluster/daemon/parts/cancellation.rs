//! Stops the Parquet encoder of a job that was aborted.
//!
//! An aborted job still saves its finished rows, so that the next run need not compute them again.
//! But an untrusted dataset can make rows very slow to encode, so that work has a time limit. At
//! the limit, a thread that encodes one part loses its rows, and the thread of the job's writer
//! leaves the table as if the process had been killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dlc_os::thread_usage::Usage;
use parking_lot::Mutex;

/// The CPU time that an encoder may use after its job was aborted, enough for about 50,000
/// embeddings. A limit on wall-clock time would lose rows on a slow disk or a busy machine.
const GRACE_TIME: Duration = Duration::from_secs(4);

/// The error of a thread that has used up [`GRACE_TIME`] since its job was aborted.
#[derive(Debug, thiserror::Error)]
#[error("the job was cancelled")]
pub(super) struct Cancelled;

/// Tells an encoder that its job was aborted, even while it encodes files on several threads.
/// Clones share the signal and the grace time.
#[derive(Clone, Default)]
pub(super) struct Cancellation {
    is_requested: Arc<AtomicBool>,
    /// The CPU time that all threads together have spent on encoding since the request.
    spent: Arc<Mutex<Duration>>,
}

/// Charges the CPU time of one thread to the grace time of a [`Cancellation`].
pub(super) struct Meter<'a> {
    cancellation: &'a Cancellation,
    /// The thread's CPU time at the previous check, if the job was aborted by then.
    checked_at: Option<Duration>,
}

impl Cancellation {
    pub(super) fn request(&self) {
        self.is_requested.store(true, Ordering::Relaxed);
    }

    /// Returns a meter for the calling thread.
    pub(super) fn meter(&self) -> Meter<'_> {
        Meter { cancellation: self, checked_at: None }
    }
}

impl Meter<'_> {
    /// Fails once [`GRACE_TIME`] has been spent since the job was aborted.
    pub(super) fn check(&mut self) -> Result<(), Cancelled> {
        if !self.cancellation.is_requested.load(Ordering::Relaxed) {
            return Ok(());
        }
        let used = Usage::of_current_thread().cpu_time;
        let mut spent = self.cancellation.spent.lock();
        *spent += used.saturating_sub(self.checked_at.replace(used).unwrap_or(used));
        if *spent < GRACE_TIME { Ok(()) } else { Err(Cancelled) }
    }
}
