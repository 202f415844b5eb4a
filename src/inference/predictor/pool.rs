//! The threads that decode, and the watchdog that replaces a thread whose decoder does not finish.
//!
//! A thread cannot be killed, so an overdue thread is *abandoned*: the watchdog replies in its
//! place, demotes it to idle priority, and starts a new thread. The abandoned thread ends when its
//! decoder returns, if ever, and is never joined. Only CPU time counts, so neither load nor a pause
//! makes a thread overdue.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dlc_os::priority::Priority;
use dlc_os::thread_usage::{cpu_time, demote_to_idle};
use parking_lot::Mutex;

/// The error for work that has exceeded its limit of CPU time.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Overdue;

type Job = Box<dyn FnOnce(Watch<'_>) + Send>;

/// A pool of decoding threads, which run until the process ends.
pub(crate) struct Pool {
    /// The queue of closures (*jobs*) to run. It is unbounded, so callers must limit the number of
    /// their jobs.
    jobs: Sender<Job>,
    abandoned: Arc<AtomicUsize>,
}

impl Pool {
    /// Starts `count` threads, and a watchdog that inspects them once per `period`.
    pub(crate) fn start(count: usize, period: Duration) -> io::Result<Pool> {
        let (jobs, queue) = unbounded();
        let workers = (0..count).map(|index| Worker::start(index, queue.clone()));
        let workers = workers.collect::<io::Result<_>>()?;
        let abandoned = Arc::<AtomicUsize>::default();
        let watchdog = Watchdog { workers, queue, period, abandoned_count: abandoned.clone() };
        thread::Builder::new().name("decode-watchdog".into()).spawn(|| watchdog.run())?;
        Ok(Pool { jobs, abandoned })
    }

    /// Queues a closure for a decoding thread. Does not block.
    pub(crate) fn spawn(&self, job: impl FnOnce(Watch<'_>) + Send + 'static) {
        self.jobs.send(Box::new(job)).expect("the watchdog keeps the queue open");
    }

    /// Returns the number of threads that were replaced for exceeding their time limit, and still
    /// run.
    pub(crate) fn abandoned(&self) -> usize {
        self.abandoned.load(Ordering::SeqCst)
    }
}

/// What a thread shares with the watchdog.
struct Slot {
    /// The work in progress. Whoever takes it out, the thread or the watchdog, must send the reply.
    work: Option<WatchedWork>,
    is_abandoned: bool,
}

struct WatchedWork {
    time_left: Duration,
    /// The thread's CPU time at the watchdog's last inspection. It starts as `None`, so that short
    /// work costs no system call.
    inspected_at: Option<Duration>,
    on_overdue: Box<dyn FnOnce() + Send>,
}

/// A handle with which a closure on a decoding thread runs its last step under the watchdog's time
/// limit.
pub(crate) struct Watch<'a>(&'a Mutex<Slot>);

impl Watch<'_> {
    /// Runs `work`, and calls `reply` exactly once: with the result, or from the watchdog with
    /// `Overdue` after `time_max` of CPU time. `reply` must not block. Any resource that other
    /// threads wait for must be owned by `reply` and not by `work`, which may never return.
    pub(crate) fn run<T: 'static>(
        self,
        time_max: Duration,
        work: impl FnOnce() -> T,
        reply: impl FnOnce(Result<T, Overdue>) + Send + 'static,
    ) {
        let reply = Arc::new(Mutex::new(Some(reply)));
        let reply = move |result| {
            if let Some(reply) = reply.lock().take() {
                reply(result);
            }
        };
        let late_reply = reply.clone();
        let on_overdue = Box::new(move || late_reply(Err(Overdue)));
        self.0.lock().work =
            Some(WatchedWork { time_left: time_max, inspected_at: None, on_overdue });
        let result = work();
        if self.0.lock().work.take().is_some() {
            reply(Ok(result));
        }
    }
}

struct Worker {
    thread: JoinHandle<()>,
    slot: Arc<Mutex<Slot>>,
}

impl Worker {
    fn start(index: usize, queue: Receiver<Job>) -> io::Result<Worker> {
        let slot = Arc::new(Mutex::new(Slot { work: None, is_abandoned: false }));
        let own_slot = slot.clone();
        let thread = thread::Builder::new().name(format!("compute-{index}")).spawn(move || {
            Priority::Compute.apply();
            for job in queue {
                job(Watch(&own_slot));
                if own_slot.lock().is_abandoned {
                    break;
                }
            }
        })?;
        Ok(Worker { thread, slot })
    }

    /// Deducts the CPU time used in the last `period` from the current work's limit. If no time is
    /// left, takes the work from the thread.
    fn take_overdue(&self, period: Duration) -> Option<WatchedWork> {
        let mut slot = self.slot.lock();
        let work = slot.work.as_mut()?;
        let now = cpu_time(&self.thread)?;
        // The first inspection only starts the measurement.
        let previous = work.inspected_at.replace(now)?;
        // Some hypervisors count a pause of the machine as CPU time of whatever was running.
        let used = now.saturating_sub(previous).min(period);
        work.time_left = work.time_left.saturating_sub(used);
        let overdue = slot.work.take_if(|work| work.time_left.is_zero())?;
        slot.is_abandoned = true;
        Some(overdue)
    }

    fn demote(&self) {
        log::warn!("an image has exceeded the time limit for decoding: replacing its thread");
        dlc_image::revoke_permits(self.thread.thread().id());
        if let Err(error) = demote_to_idle(&self.thread) {
            log::warn!("cannot lower the priority of an overdue decoding thread: {error}");
        }
    }
}

struct Watchdog {
    workers: Vec<Worker>,
    queue: Receiver<Job>,
    period: Duration,
    abandoned_count: Arc<AtomicUsize>,
}

impl Watchdog {
    fn run(mut self) {
        let mut abandoned = Vec::new();
        loop {
            thread::sleep(self.period);
            for (index, worker) in self.workers.iter_mut().enumerate() {
                if let Some(overdue) = worker.take_overdue(self.period) {
                    worker.demote();
                    self.abandoned_count.fetch_add(1, Ordering::SeqCst);
                    (overdue.on_overdue)();
                }
                // If no thread can start, the next inspection tries again.
                if worker.slot.lock().is_abandoned
                    && let Ok(successor) = Worker::start(index, self.queue.clone())
                {
                    abandoned.push(std::mem::replace(worker, successor).thread);
                }
            }
            let ended = abandoned.extract_if(.., |thread| thread.is_finished()).count();
            self.abandoned_count.fetch_sub(ended, Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_millis(5);
    const TIME_MAX: Duration = Duration::from_millis(20);
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn run(pool: &Pool, work: impl FnOnce() -> i32 + Send + 'static) -> Result<i32, Overdue> {
        let (sender, result) = unbounded();
        pool.spawn(|watch| watch.run(TIME_MAX, work, move |result| sender.send(result).unwrap()));
        result.recv_timeout(TIMEOUT).unwrap()
    }

    fn own_policy() -> i32 {
        // SAFETY: the call has no preconditions.
        unsafe { libc::sched_getscheduler(0) }
    }

    #[test]
    fn an_overdue_thread_is_demoted_and_replaced_and_ends_with_its_work() {
        let pool = Pool::start(1, PERIOD).unwrap();
        let (release, released) = crossbeam_channel::bounded(0);
        let spin = move || {
            while own_policy() != libc::SCHED_IDLE {}
            released.recv().unwrap()
        };
        assert_eq!(run(&pool, spin), Err(Overdue));
        assert_eq!(run(&pool, own_policy), Ok(libc::SCHED_OTHER));
        assert_eq!(pool.abandoned(), 1);
        release.send_timeout(0, TIMEOUT).expect("the thread has idle priority");
        let started = std::time::Instant::now();
        while pool.abandoned() > 0 {
            assert!(started.elapsed() < TIMEOUT, "the thread has not ended");
            thread::sleep(PERIOD);
        }
    }

    #[test]
    fn a_thread_that_gets_no_cpu_time_is_not_overdue() {
        let pause = || {
            thread::sleep(10 * TIME_MAX);
            7
        };
        assert_eq!(run(&Pool::start(1, PERIOD).unwrap(), pause), Ok(7));
    }
}
