//! A worker's access to the directories of the jobs that read in place.
//!
//! Mounts come and go, so the worker checks each directory periodically, and reports the answers
//! with its status. The leader gives it only tasks that it can read.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::listing::{Access, ListRequest, Source};
use dlc_protocol::types::{JobId, Time};

use crate::jobs::Jobs;

/// Interval between the checks of one directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
struct SourceRecord {
    access: Option<Access>,
    /// When the last check ended.
    checked_at: Option<Time>,
    is_checking: bool,
    is_listing: bool,
}

impl SourceRecord {
    fn next_check(&self) -> Option<Time> {
        // A check of a mount that hangs must not be joined by more. Shares never change, so
        // `NotShared` is final.
        let is_idle = !self.is_checking && self.access != Some(Access::NotShared);
        is_idle.then(|| self.checked_at.map_or(Time(0), |at| at + CHECK_INTERVAL))
    }
}

/// This node's shares, and what it knows about the directory of each unfinished job.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    pub(crate) shares: Vec<String>,
    records: BTreeMap<JobId, SourceRecord>,
    /// The revision of the jobs that `records` reflects.
    revision: Option<u64>,
}

impl Sources {
    pub(crate) fn new(shares: Vec<String>) -> Sources {
        Sources { shares, ..Sources::default() }
    }

    /// Returns the next directory that the driver must check.
    pub fn next_check(&mut self, now: Time, jobs: &Jobs) -> Option<(JobId, Source)> {
        if self.revision != Some(jobs.revision()) {
            self.revision = Some(jobs.revision());
            self.follow(jobs);
        }
        let is_due = |record: &SourceRecord| record.next_check().is_some_and(|at| at <= now);
        let (job, record) = self.records.iter_mut().find(|(_, record)| is_due(record))?;
        record.is_checking = true;
        Some((*job, jobs.job(*job)?.inputs.listing()?.source.clone()))
    }

    /// Keeps one record for each job that needs its directory.
    fn follow(&mut self, jobs: &Jobs) {
        // A job with all its rows may still need its directory, to list a lost page again.
        self.records.retain(|job, _| jobs.job(*job).is_some_and(|job| !job.may_end()));
        for job in jobs.unfinished().filter(|job| !job.may_end() && !job.awaits_destination()) {
            let Some(source) = job.inputs.listing().map(|listing| &listing.source) else {
                continue;
            };
            let record = self.records.entry(job.id).or_default();
            if !source.is_within(&self.shares) {
                record.access = Some(Access::NotShared);
            } else if source.witnesses.is_some()
                && matches!(record.access, Some(Access::Listable(_)))
            {
                // Work can start as soon as the witnesses are checked.
                record.checked_at = None;
            }
        }
    }

    /// Records the result of a check, or a fault that a task has met. Returns whether it is news.
    pub fn handle_checked(&mut self, now: Time, job: JobId, access: Access) -> bool {
        let Some(record) = self.records.get_mut(&job) else {
            return false;
        };
        record.is_checking = false;
        record.checked_at = Some(now);
        // The witnesses may have arrived during the check.
        self.revision = None;
        let has_changed = record.access.as_ref() != Some(&access);
        record.access = Some(access);
        has_changed
    }

    /// Returns whether the driver must list a page for `request`, which may be a retransmission.
    pub fn begin_listing(&mut self, request: &ListRequest) -> bool {
        // This node's log may not have the job yet. The leader asks again.
        let Some(record) = self.records.get_mut(&request.job) else { return false };
        if record.is_listing {
            return false;
        }
        record.is_listing = true;
        true
    }

    /// Records that the driver has finished with `request`.
    pub fn end_listing(&mut self, request: &ListRequest) {
        self.records.entry(request.job).and_modify(|record| record.is_listing = false);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.records.values().filter_map(SourceRecord::next_check).min()
    }

    /// Returns the known answers, for the worker's status.
    pub(crate) fn answers(&self) -> BTreeMap<JobId, Access> {
        let known = |(job, record): (&JobId, &SourceRecord)| Some((*job, record.access.clone()?));
        self.records.iter().filter_map(known).collect()
    }
}
