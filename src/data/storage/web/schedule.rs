//! Decides which URL is requested next, and when it is *settled*: downloaded, or failed for good.
//! It does no I/O and reads no clock.
//!
//! A URL waits in the queue of its host, and takes a thread only for a request. A redirect moves it
//! to the queue of the next host. While the name of a host is looked up, its URLs wait apart, and
//! the wait does not count toward their time limits.
//!
//! The queues are searched linearly, so they must be short. The node orders only a few URLs per
//! host at a time, and keeps the backlog: see `worker/downloads.rs` in the scheduler.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dlc_types::JobId;
use dlc_types::downloads::{DownloadOrder, DownloadReport, DownloadState};
use dlc_types::source::address::redact;

use super::body::{Body, MemoryUse};
use super::client::{Reply, TIME_MAX};
use super::error::WebError;
use super::lookups::{Lookups, NameLookup};
use super::pacing::{GIVEN_UP_TIME, Pacing};
use super::target::Target;
use dlc_http_client::RETRY_AFTER_MAX;

/// The pause before each retry of a URL.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];
/// A URL whose requests have taken this long is not retried.
const RETRY_TIME_MAX: Duration = Duration::from_secs(9);
/// The memory for downloaded bodies, divided equally among the jobs. A job that has used up its
/// part starts no request.
const HELD_BYTES_MAX: usize = 128 << 20;
/// Congestion never lowers the number of concurrent requests below this.
const WINDOW_MIN: usize = 4;

pub(super) type Settled = Result<Arc<Body>, WebError>;

/// One input of a job.
struct Entry {
    address: Arc<str>,
    /// The origin of the host in whose queue the URL was last.
    origin: String,
    result: Option<Settled>,
}

#[derive(Default)]
struct JobEntries {
    entries: BTreeMap<u32, Entry>,
    memory: MemoryUse,
}

/// The progress of a URL that is neither downloaded nor finally failed.
pub(super) struct Download {
    job: JobId,
    index: u32,
    address: Arc<str>,
    pub(super) target: Target,
    pub(super) memory: MemoryUse,
    failures: u32,
    /// The duration of the download's requests so far.
    spent: Duration,
    not_before: Instant,
}

/// One HTTP request of a download, which a thread is executing.
pub(super) struct Request {
    pub(super) download: Download,
    started: Instant,
    /// Whether this is the single request after a pause of its host.
    is_probe: bool,
}

impl Request {
    pub(super) fn deadline(&self) -> Instant {
        self.started + TIME_MAX.saturating_sub(self.download.spent)
    }
}

/// What a thread does next.
pub(super) enum Work {
    Lookup(NameLookup),
    Request(Request),
}

struct Host {
    pacing: Pacing,
    last_used: Instant,
}

/// The downloads of one node.
pub(super) struct Schedule {
    jobs: BTreeMap<JobId, JobEntries>,
    newest_job: Option<JobId>,
    /// The state of each host, by origin (scheme, host and port).
    hosts: HashMap<String, Host>,
    queues: BTreeMap<String, Vec<Download>>,
    /// The queues of the hosts whose names are being looked up.
    unresolved: BTreeMap<String, Vec<Download>>,
    lookups: Lookups,
    /// The host that got the last request. The hosts take turns.
    turn: String,
    running: usize,
    /// The limit of `running`. It shrinks if downloads compete for the link or for memory.
    window: usize,
    window_max: usize,
    last_congestion: Option<Instant>,
}

impl Schedule {
    pub(super) fn new(requests_max: usize) -> Schedule {
        Schedule {
            jobs: BTreeMap::new(),
            newest_job: None,
            hosts: HashMap::new(),
            queues: BTreeMap::new(),
            unresolved: BTreeMap::new(),
            lookups: Lookups::default(),
            turn: String::new(),
            running: 0,
            window: requests_max,
            window_max: requests_max,
            last_congestion: None,
        }
    }

    /// Drops the downloads that `order` no longer names, queues its new URLs, and reports their
    /// states.
    pub(super) fn follow(&mut self, now: Instant, order: &DownloadOrder) -> DownloadReport {
        let job = order.job;
        // A user who runs a job again expects new attempts, also on a host that was given up.
        let is_new_job = Some(job) > self.newest_job;
        self.newest_job = self.newest_job.max(Some(job));
        self.retain(job, &order.inputs);
        self.hosts.retain(|origin, host| {
            (now < host.last_used + GIVEN_UP_TIME && !is_new_job)
                || !host.pacing.is_idle(now)
                || self.queues.contains_key(origin)
        });
        self.lookups.prune(now, |origin| self.unresolved.contains_key(origin));
        if is_new_job {
            self.lookups.forget_failures();
        }
        for (index, address) in &order.urls {
            if self.entry(job, *index, address).is_none() {
                self.add(now, job, *index, address.clone());
            }
        }
        let states = order.inputs.iter().map(|index| self.state(job, *index)).collect();
        DownloadReport { job, states, delay: self.explain(job) }
    }

    /// Forgets the downloads of `job` whose indexes are not in the sorted `inputs`. Requests that
    /// have already started are not aborted.
    pub(super) fn retain(&mut self, job: JobId, inputs: &[u32]) {
        let is_kept = |index: &u32| inputs.binary_search(index).is_ok();
        let Some(JobEntries { entries, .. }) = self.jobs.get_mut(&job) else { return };
        for (index, entry) in entries.extract_if(.., |index, _| !is_kept(index)) {
            for queues in [&mut self.queues, &mut self.unresolved] {
                if let Some(queue) = queues.get_mut(&entry.origin) {
                    queue.retain(|download| download.job != job || download.index != index);
                }
            }
        }
        self.queues.retain(|_, queue| !queue.is_empty());
        self.unresolved.retain(|_, queue| !queue.is_empty());
        if inputs.is_empty() {
            self.jobs.remove(&job);
        }
    }

    pub(super) fn result(&mut self, job: JobId, index: u32, address: &str) -> Option<Settled> {
        self.entry(job, index, address)?.result.clone()
    }

    /// Returns the entry of an input. The address is compared too, because a cluster that was
    /// restored with the command `rebuild` may reuse the id of a job.
    fn entry(&mut self, job: JobId, index: u32, address: &str) -> Option<&mut Entry> {
        self.jobs.get_mut(&job)?.entries.get_mut(&index).filter(|entry| *entry.address == *address)
    }

    fn state(&self, job: JobId, index: u32) -> DownloadState {
        let entry = self.jobs.get(&job).and_then(|own| own.entries.get(&index));
        match entry.map(|entry| &entry.result) {
            None => DownloadState::Missing,
            Some(None) => DownloadState::Pending,
            Some(Some(Err(error))) if error.may_be_local() => DownloadState::Unreachable,
            Some(Some(_)) => DownloadState::Settled,
        }
    }

    /// Describes for the user what the first pending download of `job` is waiting for.
    fn explain(&self, job: JobId) -> Option<String> {
        let mut entries = self.jobs.get(&job)?.entries.values();
        let Entry { address, origin, .. } = entries.find(|entry| entry.result.is_none())?;
        // Hide an origin that may be a secret: `user:pass/word@host` parses as a host and a port.
        let host = if redact(address).contains("://...") { "a host" } else { origin };
        if self.unresolved.contains_key(origin) {
            return Some(format!("{host}: its name is being looked up"));
        }
        Some(match self.hosts.get(origin)?.pacing.last_error() {
            Some(error) => format!("{host}: {error}"),
            None => format!("{host}: a download may take {} s", TIME_MAX.as_secs()),
        })
    }

    fn add(&mut self, now: Instant, job: JobId, index: u32, address: Arc<str>) {
        let own = self.jobs.entry(job).or_default();
        let target = Target::parse(&address);
        let result = target.as_ref().err().cloned().map(Err);
        own.entries
            .insert(index, Entry { address: address.clone(), origin: String::new(), result });
        let Ok(target) = target else { return };
        let memory = own.memory.clone();
        let spent = Duration::ZERO;
        let download =
            Download { job, index, address, target, memory, failures: 0, spent, not_before: now };
        self.enqueue(now, download);
    }

    fn enqueue(&mut self, now: Instant, download: Download) {
        let origin = download.target.origin();
        let Some(entry) = self.entry(download.job, download.index, &download.address) else {
            return;
        };
        entry.origin = origin.clone();
        match self.pacing(now, &origin).refusal(now).or_else(|| self.lookups.refusal(&origin)) {
            Some(error) => self.settle(&download, Err(error)),
            None => self.queues.entry(origin).or_default().push(download),
        }
    }

    fn settle(&mut self, download: &Download, result: Settled) {
        if let Some(entry) = self.entry(download.job, download.index, &download.address) {
            entry.result.get_or_insert(result);
        }
    }

    fn pacing(&mut self, now: Instant, origin: &str) -> &mut Pacing {
        let new = || Host { pacing: Pacing::new(now), last_used: now };
        let host = self.hosts.entry(origin.into()).or_insert_with(new);
        host.last_used = now;
        &mut host.pacing
    }

    /// Starts a request or a look-up, if one may start. The caller must pass it to
    /// [`Schedule::finish`], [`Schedule::finish_lookup`] or [`Schedule::fail`].
    pub(super) fn start(&mut self, now: Instant) -> Option<Work> {
        while let Some((origin, position)) = self.next_in_turn(now) {
            let target = &self.queues[&origin][position].target;
            if self.lookups.is_resolved(now, &origin, target) {
                return self.start_request(now, origin, position).map(Work::Request);
            }
            self.lookups.request(now, target.clone());
            let queue = self.queues.remove(&origin).unwrap_or_default();
            self.unresolved.entry(origin).or_default().extend(queue);
        }
        self.lookups.start(now).map(Work::Lookup)
    }

    /// Returns the next host that may get a request, and the position of that download in its
    /// queue.
    fn next_in_turn(&self, now: Instant) -> Option<(String, usize)> {
        if self.running >= self.window {
            return None;
        }
        let later = self.queues.range::<String, _>((Excluded(&self.turn), Unbounded));
        let earlier = self.queues.range::<String, _>(..=&self.turn);
        later.chain(earlier).find_map(|(origin, queue)| {
            let position = self.choose(now, &self.hosts[origin].pacing, queue)?;
            Some((origin.clone(), position))
        })
    }

    fn start_request(&mut self, now: Instant, origin: String, position: usize) -> Option<Request> {
        let download = self.queues.get_mut(&origin)?.remove(position);
        let pacing = self.pacing(now, &origin);
        pacing.begin(now);
        let is_probe = pacing.is_backing_off();
        self.running += 1;
        self.turn = origin;
        Some(Request { download, started: now, is_probe })
    }

    /// Returns the index in one host's `queue` of the download to start now, if any.
    fn choose(&self, now: Instant, pacing: &Pacing, queue: &[Download]) -> Option<usize> {
        // The last quarter of the window is reserved for hosts without a running request, so that a
        // few slow hosts cannot occupy all threads.
        let is_crowded = self.running >= self.window - self.window / 4;
        if (is_crowded && pacing.running() > 0) || !pacing.has_room(now) {
            return None;
        }
        let bytes_max = HELD_BYTES_MAX / self.jobs.len().max(1);
        let due = queue.iter().enumerate().filter(|(_, download)| {
            download.not_before <= now && download.memory.bytes() < bytes_max
        });
        let failures = |(_, download): &(usize, &Download)| download.failures;
        // Neighbors in a list often fail together, so after an error the search begins at the other
        // end of the queue.
        let chosen = match pacing.last_error() {
            Some(_) => due.rev().min_by_key(failures),
            None => due.min_by_key(failures),
        };
        chosen.map(|(position, _)| position)
    }

    /// Fails a request or a look-up with `error`, without executing it.
    pub(super) fn fail(&mut self, now: Instant, work: Work, error: WebError) {
        match work {
            Work::Lookup(lookup) => self.finish_lookup(now, lookup, Err(error)),
            Work::Request(request) => self.finish(now, request, Err(error)),
        }
    }

    pub(super) fn finish_lookup(
        &mut self,
        now: Instant,
        lookup: NameLookup,
        result: Result<(), WebError>,
    ) {
        let origin = lookup.origin.clone();
        let is_final = self.lookups.finish(now, lookup, result);
        if !is_final {
            return;
        }
        let mut downloads = self.unresolved.remove(&origin).unwrap_or_default();
        // URLs that were queued during the look-up must get the error too, or they would start
        // another look-up.
        downloads.extend(self.queues.remove(&origin).unwrap_or_default());
        for download in downloads {
            self.enqueue(now, download);
        }
    }

    pub(super) fn finish(
        &mut self,
        now: Instant,
        mut request: Request,
        reply: Result<Reply, WebError>,
    ) {
        self.running -= 1;
        request.download.spent += now - request.started;
        let origin = request.download.target.origin();
        let pacing = self.pacing(now, &origin);
        pacing.end(now, request.started, request.download.failures, reply.as_ref().err());
        let is_broken = pacing.is_broken();
        if let Some(error) = pacing.refusal(now) {
            for download in self.queues.remove(&origin).unwrap_or_default() {
                self.settle(&download, Err(error.clone()));
            }
        }
        match reply {
            Ok(Reply::Body(body)) => {
                self.window = self.window_max.min(self.window + 1);
                self.settle(&request.download, Ok(body.into()));
            }
            Ok(Reply::Redirect(target)) => {
                self.enqueue(now, Download { target, ..request.download })
            }
            Err(error) if is_broken => self.settle(&request.download, Err(error)),
            Err(error) => {
                let will_retry = self.prepare_retry(now, &mut request, &error);
                if will_retry {
                    self.enqueue(now, request.download);
                } else {
                    self.settle(&request.download, Err(error));
                }
            }
        }
    }

    /// Returns whether to retry a failed `request`, and sets its delay. Also shrinks the node's
    /// concurrency window if the error indicates congestion.
    fn prepare_retry(&mut self, now: Instant, request: &mut Request, error: &WebError) -> bool {
        let download = &mut request.download;
        if matches!(error, WebError::TooSlow | WebError::Overloaded) && self.running >= WINDOW_MIN {
            self.window = WINDOW_MIN.max(self.window.min(self.running));
            self.last_congestion = Some(now);
        }
        let is_congested = self.last_congestion > Some(request.started);
        let counts_as_attempt = match error {
            // This node has run too many requests at once, which is no fault of the URL.
            WebError::Overloaded => false,
            WebError::Throttled { pause, .. } if *pause > Some(RETRY_AFTER_MAX) => return false,
            // Throttling concerns the whole host, so it counts against this URL only if this was
            // the single trial request after a pause.
            WebError::Throttled { .. } => request.is_probe,
            // This node's other downloads may have slowed this download, so a retry may succeed.
            WebError::TooSlow if is_congested => true,
            _ if error.is_transient() && download.spent < RETRY_TIME_MAX => true,
            _ => return false,
        };
        // The retry gets a fresh time limit, because `TooSlow` has used up the old limit, and an
        // uncounted attempt was not the URL's fault.
        if !counts_as_attempt || *error == WebError::TooSlow {
            download.spent = Duration::ZERO;
        }
        if counts_as_attempt {
            let Some(delay) = RETRY_DELAYS.get(download.failures as usize) else { return false };
            download.failures += 1;
            download.not_before = now + *delay;
        }
        true
    }
}

#[cfg(test)]
mod tests;
