//! The threads that make the DNS look-ups and the HTTP requests of a [`Schedule`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_types::JobId;
use dlc_types::downloads::{DownloadOrder, DownloadReport};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::process::{Resource, getrlimit};

use super::body::Body;
use super::client::WebClient;
use super::error::WebError;
use super::schedule::{Schedule, Work};

/// The maximum number of concurrent requests. An unresponsive URL occupies a thread for 30 s, so a
/// list with 2 % of such URLs needs hundreds of threads.
const THREADS_MAX: u64 = 512;
/// One request may run per this many file descriptors in the process's limit.
const DESCRIPTORS_PER_THREAD: u64 = 8;
/// A thread ends after this long without work.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Downloads URLs ahead of their tasks, and keeps the results in memory. No method waits for a
/// server. Clones share the downloads.
///
/// The downloader has no timer. Paused downloads resume when a request ends, or with the next of
/// the node's frequent calls of [`Downloader::follow`].
#[derive(Clone)]
pub struct Downloader(Arc<Pool>);

struct Pool {
    /// The HTTP client, or `None` if the node may fetch no URL.
    client: Option<Arc<WebClient>>,
    state: Mutex<State>,
    has_work: Condvar,
}

struct State {
    schedule: Schedule,
    /// The look-ups and requests that the schedule counts as started, but that no thread has taken
    /// yet.
    queued: VecDeque<Work>,
    /// The number of idle threads.
    free_threads: usize,
}

impl Default for Downloader {
    /// Creates a downloader that refuses all URLs.
    fn default() -> Downloader {
        Downloader::new(None)
    }
}

impl Downloader {
    pub(crate) fn new(client: Option<Arc<WebClient>>) -> Downloader {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let threads = (descriptors / DESCRIPTORS_PER_THREAD).clamp(1, THREADS_MAX);
        let schedule = Schedule::new(threads as usize);
        let state = Mutex::new(State { schedule, queued: VecDeque::new(), free_threads: 0 });
        Downloader(Arc::new(Pool { client, state, has_work: Condvar::new() }))
    }

    /// Starts the downloads that `order` adds, drops the job's downloads that it no longer names,
    /// and reports the state of each input.
    pub fn follow(&self, order: &DownloadOrder) -> DownloadReport {
        let mut state = self.0.state.lock();
        let report = state.schedule.follow(Instant::now(), order);
        self.dispatch(&mut state);
        report
    }

    /// Drops all downloads of `job`.
    pub fn forget(&self, job: JobId) {
        self.0.state.lock().schedule.retain(job, &[]);
    }

    /// Returns the downloaded image of an input, or its final error. Returns `None` if the download
    /// is pending or unknown.
    pub fn result(&self, job: JobId, index: u32, url: &str) -> Option<Result<Arc<Body>, WebError>> {
        self.0.state.lock().schedule.result(job, index, url)
    }

    /// Gives a thread to each DNS look-up and each request that may start.
    fn dispatch(&self, state: &mut State) {
        while let Some(work) = state.schedule.start(Instant::now()) {
            state.queued.push_back(work);
            if state.queued.len() <= state.free_threads {
                self.0.has_work.notify_one();
                continue;
            }
            let downloader = self.clone();
            let builder = std::thread::Builder::new().name("download".into());
            if let Err(error) = builder.spawn(move || downloader.work()) {
                log::warn!("cannot start another thread for downloads: {error}");
                let Some(work) = state.queued.pop_back() else { return };
                return state.schedule.fail(Instant::now(), work, WebError::Overloaded);
            }
            state.free_threads += 1;
        }
    }

    fn work(&self) {
        let Pool { client, state, has_work } = &*self.0;
        let mut state = state.lock();
        loop {
            has_work.wait_while_for(&mut state, |state| state.queued.is_empty(), IDLE_TIME);
            state.free_threads -= 1;
            let Some(work) = state.queued.pop_front() else { return };
            match (work, client) {
                (work, None) => state.schedule.fail(Instant::now(), work, WebError::NotShared),
                (Work::Lookup(lookup), Some(client)) => {
                    let result =
                        MutexGuard::unlocked(&mut state, || client.resolve_host(&lookup.target));
                    state.schedule.finish_lookup(Instant::now(), lookup, result);
                }
                (Work::Request(request), Some(client)) => {
                    let download = &request.download;
                    let reply = MutexGuard::unlocked(&mut state, || {
                        client.request(&download.target, request.deadline(), &download.memory)
                    });
                    state.schedule.finish(Instant::now(), request, reply);
                }
            }
            state.free_threads += 1;
            self.dispatch(&mut state);
        }
    }
}
