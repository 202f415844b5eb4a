//! Chooses which URLs of a lease the node downloads next, and polls the downloader for them.
//!
//! A *lease* is the inputs of a job that this node owns. An *order* tells the downloader which URLs
//! to start and to keep, and its *report* gives the state of each.
//!
//! URLs start in input order. But each host gets only a few at a time, so that a slow host leaves
//! room for the others. A URL is *settled* once the node has its image, or has given up.
//!
//! The downloader also has a queue per host, because its retries and redirects must wait for their
//! hosts too. The backlog of a lease waits here instead, where the simulator runs the limits and
//! [`Downloads::spare`]. With 20,000 URLs of one host, a poll takes these times:
//!
//! | where the backlog waits | time per poll |
//! |---|---|
//! | here, by host | 0.015 ms, and 0.005 ms in the downloader |
//! | here, in one list | 1.8 ms |
//! | in the downloader's queue | 8 to 12 ms, and 0.24 ms instead of 0.001 ms per request |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dlc_types::downloads::{DownloadOrder, DownloadReport, DownloadState};
use dlc_types::source::address::authority;
use dlc_types::{InputSet, JobId, Time};

/// The time between two polls of the downloader, while the downloads make progress.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The time between two polls of the downloader, while the downloads make no progress.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The downloader holds at most this many URLs of a job, counting both pending and ended downloads.
const STARTED_MAX: usize = 4_096;
/// The downloader has at most this many unfinished downloads of a job per host.
const PENDING_PER_HOST_MAX: usize = 96;
/// No further URL starts while this many finished or failed downloads wait for the model.
const SETTLED_MAX: usize = 512;
/// One request to the downloader starts at most this many URLs.
const URLS_PER_ORDER_MAX: usize = 256;
/// A node offers at most this many URLs to other nodes at a time.
const SPARE_MAX: usize = 1_024;

/// The download state of the URLs that this node owns in one job.
#[derive(Clone, Debug, Default)]
pub(super) struct Downloads {
    urls: BTreeMap<u32, Arc<str>>,
    /// The URLs that have not started.
    queued: InputSet,
    /// The queued URLs that were not considered for starting yet.
    unseen: BTreeSet<u32>,
    /// The queued URLs that were passed over because their host had too many pending downloads, by
    /// host.
    skipped: BTreeMap<String, BTreeSet<u32>>,
    /// The state of each URL that was handed to the downloader.
    started: BTreeMap<u32, DownloadState>,
    /// The inputs of the request that the downloader has yet to answer.
    ordered: Option<Vec<u32>>,
    /// When to poll the downloader next. It is `None` while there is nothing to ask about.
    order_at: Option<Time>,
    /// A message for the user about what the downloads wait for. See [`DownloadReport::delay`].
    pub(super) delay: Option<String>,
}

impl Downloads {
    pub(super) fn add(&mut self, index: u32, url: Arc<str>) {
        self.urls.insert(index, url);
        self.queued.insert(index..index + 1);
        self.unseen.insert(index);
        self.order_at.get_or_insert(Time(0));
    }

    /// Forgets the input with this `index`, if it is a URL.
    pub(super) fn remove(&mut self, index: u32) {
        let Some(url) = self.urls.remove(&index) else { return };
        self.queued.remove(index..index + 1);
        self.unseen.remove(&index);
        self.started.remove(&index);
        if let Some(skipped) = self.skipped.get_mut(authority(&url)) {
            skipped.remove(&index);
        }
    }

    /// Returns the URLs at the end of the queue, which other nodes may steal. The URLs that may
    /// start while this node's report travels to the leader are left out, because both nodes would
    /// request them.
    pub(super) fn spare(&self) -> InputSet {
        let distant = self.queued.count().saturating_sub(PENDING_PER_HOST_MAX);
        self.queued.highest((distant / 2).min(SPARE_MAX))
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.order_at.filter(|_| self.ordered.is_none())
    }

    /// Returns the next request to the downloader to start and poll URLs, if it is due.
    pub(super) fn poll_order(&mut self, now: Time, job: JobId) -> Option<DownloadOrder> {
        if now < self.poll_timeout()? {
            return None;
        }
        let mut urls = Vec::new();
        for index in self.choose() {
            self.queued.remove(index..index + 1);
            self.started.insert(index, DownloadState::Pending);
            urls.push((index, self.urls[&index].clone()));
        }
        let inputs = Vec::from_iter(self.started.keys().copied());
        self.ordered = Some(inputs.clone());
        self.order_at =
            Some(now + if urls.is_empty() { IDLE_POLL_INTERVAL } else { POLL_INTERVAL });
        Some(DownloadOrder { job, inputs, urls })
    }

    /// Dequeues the URLs to download next, within the overall and per-host limits, and returns
    /// their input indexes.
    fn choose(&mut self) -> Vec<u32> {
        let mut pending: BTreeMap<&str, usize> = BTreeMap::new();
        for (index, _) in self.started.iter().filter(|(_, state)| **state == DownloadState::Pending)
        {
            *pending.entry(authority(&self.urls[index])).or_default() += 1;
        }
        if self.started.len() - pending.values().sum::<usize>() >= SETTLED_MAX {
            return Vec::new();
        }
        // Each host gets as many of its skipped URLs requeued as it has room for.
        self.skipped.retain(|host, skipped| {
            let room = PENDING_PER_HOST_MAX - pending.get(host.as_str()).unwrap_or(&0);
            self.unseen.extend(std::iter::from_fn(|| skipped.pop_first()).take(room));
            !skipped.is_empty()
        });
        let count = URLS_PER_ORDER_MAX.min(STARTED_MAX - self.started.len());
        let mut chosen = Vec::new();
        while chosen.len() < count
            && let Some(index) = self.unseen.pop_first()
        {
            let host = authority(&self.urls[&index]);
            let pending = pending.entry(host).or_default();
            if *pending == PENDING_PER_HOST_MAX {
                self.skipped.entry(host.into()).or_default().insert(index);
                continue;
            }
            *pending += 1;
            chosen.push(index);
        }
        chosen
    }

    /// Handles the downloader's answer to the last poll. Returns the URLs whose downloads have
    /// ended, or that the downloader has forgotten.
    pub(super) fn handle_report(
        &mut self,
        now: Time,
        report: DownloadReport,
    ) -> Vec<(u32, DownloadState)> {
        let Some(ordered) = self.ordered.take() else { return Vec::new() };
        self.delay = report.delay;
        // An empty order has made the downloader drop the job's last images, so polling can stop.
        if ordered.is_empty() && self.urls.is_empty() {
            self.order_at = None;
        }
        let mut changes = Vec::new();
        for (index, state) in ordered.into_iter().zip(report.states) {
            // The URL may have left the lease since the order.
            let Some(known) = self.started.get_mut(&index) else { continue };
            if state == *known || state == DownloadState::Pending {
                continue;
            }
            *known = state;
            // The downloader forgets the jobs of a process that was suspended for a minute.
            if state == DownloadState::Missing {
                self.started.remove(&index);
                self.add(index, self.urls[&index].clone());
            }
            self.order_at = Some(now + POLL_INTERVAL);
            changes.push((index, state));
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: JobId = JobId(0);

    /// Polls the downloader, which gives each URL this `state`. Returns the URLs that have started.
    fn poll(downloads: &mut Downloads, state: DownloadState) -> Vec<u32> {
        let now = downloads.poll_timeout().expect("a poll is due");
        let order = downloads.poll_order(now, JOB).expect("an order");
        let states = vec![state; order.inputs.len()];
        downloads.handle_report(now, DownloadReport { job: JOB, states, delay: None });
        order.urls.into_iter().map(|(index, _)| index).collect()
    }

    #[test]
    fn a_busy_host_leaves_room_for_others_and_gets_its_turn_later() {
        let mut downloads = Downloads::default();
        for index in 0..100 {
            downloads.add(index, format!("https://busy/{index}").into());
        }
        downloads.add(100, "https://other/0".into());
        let first = poll(&mut downloads, DownloadState::Pending);
        assert_eq!(first, Vec::from_iter((0..96).chain([100])));
        // Another node takes one of the URLs that were passed over.
        downloads.remove(97);
        assert_eq!(poll(&mut downloads, DownloadState::Settled), [0; 0]);
        assert_eq!(poll(&mut downloads, DownloadState::Settled), [96, 98, 99]);
    }

    #[test]
    fn no_url_starts_while_too_many_images_wait_for_the_model() {
        let mut downloads = Downloads::default();
        for index in 0..1_000 {
            downloads.add(index, format!("https://host{index}/").into());
        }
        let counts = [(); 3].map(|()| poll(&mut downloads, DownloadState::Settled).len());
        assert_eq!(counts, [256, 256, 0]);
    }
}
