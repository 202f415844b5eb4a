//! Thread pools for file system calls and bucket requests that may never return.
//!
//! A system call on a network mount cannot be interrupted, so its caller waits elsewhere, and gives
//! up on an operation that has been *silent* for some time. The functions of this crate record
//! their progress, so a large file on a slow link is not silent. The [share](crate::shares) has
//! *stalled* when all of its threads are stuck.
//!
//! Each share has its own threads, so a hung mount does not block other shares.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dlc_os::compute_threads;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::io::Errno;

use crate::error::RootError;
use crate::progress::{CURRENT, Phase, SharedPhase, record_progress};

/// A thread ends after this long without work.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// The size and the timeout of the thread pool for one share.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// The maximum number of threads, unless `threads_per_core` allows more.
    threads: usize,
    threads_per_core: usize,
    /// How long an operation may go without progress.
    stall_time: Duration,
    reads_per_operation: usize,
}

impl Limits {
    pub(crate) const DIRECTORY: Limits = Limits {
        threads: 16,
        threads_per_core: 1,
        stall_time: Duration::from_secs(5),
        reads_per_operation: 8,
    };
    /// The limits for a remote store. Requests mostly wait, and their own timeouts end them before
    /// they count as a stall. A thread starts only if all others are busy, so their number follows
    /// the latency of the store.
    pub(crate) const BUCKET: Limits = Limits {
        threads: 64,
        threads_per_core: 8,
        stall_time: Duration::from_secs(90),
        reads_per_operation: 1,
    };

    fn threads_max(&self) -> usize {
        self.threads.max(self.threads_per_core * compute_threads::count())
    }
}

type Work = Box<dyn FnOnce() + Send>;

/// An operation that was submitted to [`IoThreads`].
pub struct Operation {
    phase: SharedPhase,
    pool: Arc<Pool>,
}

impl Operation {
    /// Returns for how long the operation has made no progress. While it waits for a thread, that
    /// is the time for which all threads have made none. A time below `threshold` may be returned
    /// as zero, which saves looking at every thread.
    pub fn silence(&self, threshold: Duration) -> Duration {
        let phase = *self.phase.lock();
        match phase {
            Phase::Queued => self.pool.silence(threshold),
            Phase::Running(progress) => progress.elapsed(),
            Phase::Computing | Phase::Finished => Duration::ZERO,
        }
    }

    /// Checks that the operation has made progress within its thread pool's timeout.
    ///
    /// # Errors
    /// [`RootError::Stalled`].
    pub fn check(&self) -> Result<(), RootError> {
        self.pool.check(self.silence(self.pool.limits.stall_time))
    }
}

/// The I/O threads for one share. They start on demand, and nobody joins them. Clones are cheap.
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
    queue: VecDeque<(SharedPhase, Work)>,
    running: Vec<SharedPhase>,
    threads: usize,
    idle: usize,
}

impl IoThreads {
    pub(crate) fn new(share: PathBuf, limits: Limits) -> IoThreads {
        let pool = Pool { share, limits, state: Mutex::default(), has_work: Condvar::new() };
        IoThreads(Arc::new(pool))
    }

    /// Returns the maximum number of threads, including those that are stuck.
    pub fn count_max(&self) -> usize {
        self.0.limits.threads_max()
    }

    /// Returns how many small reads one operation should make. Waking a thread takes longer than
    /// reading a small file, so files are batched. Requests to a bucket are slower than either, so
    /// they are not.
    pub fn reads_per_operation(&self) -> usize {
        self.0.limits.reads_per_operation
    }

    /// Queues `work`, without blocking. The caller bounds the number of its operations.
    ///
    /// # Errors
    /// All threads are stuck, or no thread can be started.
    pub fn submit(&self, work: impl FnOnce() + Send + 'static) -> Result<Operation, RootError> {
        self.0.check(self.0.silence(self.0.limits.stall_time))?;
        let mut state = self.0.state.lock();
        if state.idle <= state.queue.len() && state.threads < self.count_max() {
            let pool = self.0.clone();
            let builder = std::thread::Builder::new().name("share".into());
            if builder.spawn(move || pool.work()).is_ok() {
                state.threads += 1;
            }
        }
        if state.threads == 0 {
            return Err(RootError::Unavailable { path: self.0.share.clone(), cause: Errno::AGAIN });
        }
        let phase = Arc::new(Mutex::new(Phase::Queued));
        state.queue.push_back((phase.clone(), Box::new(work)));
        drop(state);
        self.0.has_work.notify_one();
        Ok(Operation { phase, pool: self.0.clone() })
    }
}

impl Pool {
    /// Returns for how long no thread has been free or has made progress, or zero if that is less
    /// than `threshold`. With a threshold, the first thread of a healthy pool gives the answer.
    fn silence(&self, threshold: Duration) -> Duration {
        let state = self.state.lock();
        let has_room = state.running.len() < state.threads
            || (state.queue.is_empty() && state.threads < self.limits.threads_max());
        if has_room {
            return Duration::ZERO;
        }
        let mut shortest = None;
        for phase in &state.running {
            let silence = match *phase.lock() {
                Phase::Running(progress) => progress.elapsed(),
                Phase::Queued | Phase::Computing | Phase::Finished => Duration::ZERO,
            };
            if silence < threshold {
                return Duration::ZERO;
            }
            shortest = Some(silence.min(shortest.unwrap_or(silence)));
        }
        shortest.unwrap_or_default()
    }

    fn check(&self, silence: Duration) -> Result<(), RootError> {
        if silence >= self.limits.stall_time {
            return Err(RootError::Stalled(self.share.clone(), self.limits.stall_time));
        }
        Ok(())
    }

    fn work(&self) {
        let mut state = self.state.lock();
        loop {
            while let Some((phase, work)) = state.queue.pop_front() {
                CURRENT.set(Some(phase.clone()));
                record_progress();
                state.running.push(phase.clone());
                MutexGuard::unlocked(&mut state, work);
                *phase.lock() = Phase::Finished;
                state.running.retain(|other| !Arc::ptr_eq(other, &phase));
            }
            state.idle += 1;
            let has_timed_out = self.has_work.wait_for(&mut state, IDLE_TIME).timed_out();
            state.idle -= 1;
            if has_timed_out && state.queue.is_empty() {
                state.threads -= 1;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_share_stalls_only_when_all_its_threads_are_stuck() {
        let stall_time = Duration::from_millis(50);
        let limits = Limits { threads: 2, threads_per_core: 0, stall_time, reads_per_operation: 1 };
        let threads = IoThreads::new("share".into(), limits);
        let get_stuck = || {
            let (release, released) = mpsc::channel::<()>();
            let operation = threads.submit(move || _ = released.recv()).unwrap();
            while operation.check().is_ok() {
                std::thread::yield_now();
            }
            release
        };
        let _first = get_stuck();
        let _second = get_stuck();
        assert!(matches!(threads.submit(|| ()), Err(RootError::Stalled(..))));
    }

    #[test]
    fn an_operation_is_not_silent_while_it_computes() {
        let threads = IoThreads::new("/share".into(), Limits::DIRECTORY);
        let barrier = Arc::new(std::sync::Barrier::new(2));
        let inside = barrier.clone();
        let work = move || {
            inside.wait();
            inside.wait();
        };
        let operation = threads.submit(|| crate::progress::without_stalling(work)).unwrap();
        barrier.wait();
        assert_eq!(operation.silence(Duration::ZERO), Duration::ZERO);
        barrier.wait();
    }
}
