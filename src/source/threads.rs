//! Threads for accesses that may never return.
//!
//! A system call on a network mount cannot be interrupted, so its caller waits elsewhere, and gives
//! up when the share has *stalled*: when one of its threads has made no progress for some
//! time. The functions of this crate record their progress, so a large file on a slow link is no
//! stall.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::io::Errno;

use crate::error::RootError;

/// A thread ends after this long without work.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// How the threads of a share behave.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    threads_max: usize,
    stall_time: Duration,
    reads_per_operation: usize,
}

impl Limits {
    pub(crate) const DIRECTORY: Limits =
        Limits { threads_max: 16, stall_time: Duration::from_secs(5), reads_per_operation: 8 };
    /// Requests mostly wait, and their own timeouts end them before they count as a stall.
    pub(crate) const BUCKET: Limits =
        Limits { threads_max: 64, stall_time: Duration::from_secs(60), reads_per_operation: 1 };
}

type Operation = Box<dyn FnOnce() + Send>;
/// When a thread last made progress, or `None` while it is idle.
type Heartbeat = Arc<Mutex<Option<Instant>>>;

thread_local! {
    /// Set on the threads of [`IoThreads`].
    static HEARTBEAT: OnceCell<Heartbeat> = const { OnceCell::new() };
}

/// Records that the calling thread is not stuck.
pub(crate) fn record_progress() {
    HEARTBEAT.with(|heartbeat| {
        if let Some(heartbeat) = heartbeat.get() {
            *heartbeat.lock() = Some(Instant::now());
        }
    });
}

/// The threads of one share. They start on demand, and nobody joins them. Clones are cheap.
#[derive(Clone)]
pub struct IoThreads(Arc<Pool>);

struct Pool {
    share: PathBuf,
    limits: Limits,
    state: Mutex<State>,
    has_work: Condvar,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Operation>,
    /// One per thread.
    heartbeats: Vec<Heartbeat>,
    idle: usize,
}

impl IoThreads {
    pub(crate) fn new(share: PathBuf, limits: Limits) -> IoThreads {
        let pool = Pool { share, limits, state: Mutex::default(), has_work: Condvar::new() };
        IoThreads(Arc::new(pool))
    }

    /// Returns the maximum number of threads, including those that are stuck.
    pub fn count_max(&self) -> usize {
        self.0.limits.threads_max
    }

    /// Returns how many small reads one operation should make. Waking a thread costs more than a
    /// small file does, but less than the latency of an object.
    pub fn reads_per_operation(&self) -> usize {
        self.0.limits.reads_per_operation
    }

    /// Queues `operation`, without blocking. Either it completes, or [`IoThreads::check`] fails
    /// until it does. The caller bounds the number of its operations.
    ///
    /// # Errors
    /// The share has stalled, or no thread can be started.
    pub fn submit(&self, operation: impl FnOnce() + Send + 'static) -> Result<(), RootError> {
        self.check()?;
        let mut state = self.0.state.lock();
        if state.idle <= state.queue.len() && state.heartbeats.len() < self.count_max() {
            let heartbeat = Heartbeat::default();
            let pool = self.0.clone();
            let own = heartbeat.clone();
            let builder = std::thread::Builder::new().name("share".into());
            state.heartbeats.extend(builder.spawn(move || pool.work(own)).map(|_| heartbeat));
        }
        if state.heartbeats.is_empty() {
            return Err(RootError::Unavailable { path: self.0.share.clone(), cause: Errno::AGAIN });
        }
        state.queue.push_back(Box::new(operation));
        drop(state);
        self.0.has_work.notify_one();
        Ok(())
    }

    /// Checks that the share responds, as far as its running operations show.
    ///
    /// # Errors
    /// [`RootError::Stalled`], for as long as a thread is stuck.
    pub fn check(&self) -> Result<(), RootError> {
        let now = Instant::now();
        let stall_time = self.0.limits.stall_time;
        let is_stuck = |heartbeat: &Heartbeat| {
            heartbeat.lock().is_some_and(|last| now.saturating_duration_since(last) >= stall_time)
        };
        if self.0.state.lock().heartbeats.iter().any(is_stuck) {
            return Err(RootError::Stalled(self.0.share.clone(), stall_time));
        }
        Ok(())
    }
}

impl Pool {
    fn work(&self, heartbeat: Heartbeat) {
        HEARTBEAT.with(|own| drop(own.set(heartbeat.clone())));
        let mut state = self.state.lock();
        loop {
            while let Some(operation) = state.queue.pop_front() {
                record_progress();
                MutexGuard::unlocked(&mut state, operation);
            }
            *heartbeat.lock() = None;
            state.idle += 1;
            let has_timed_out = self.has_work.wait_for(&mut state, IDLE_TIME).timed_out();
            state.idle -= 1;
            if has_timed_out && state.queue.is_empty() {
                return state.heartbeats.retain(|other| !Arc::ptr_eq(other, &heartbeat));
            }
        }
    }
}
