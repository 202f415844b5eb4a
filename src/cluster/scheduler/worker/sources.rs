//! A worker's access to the directories of the jobs that read their images directly, and not from
//! SDFS.
//!
//! Mounts come and go, so the worker checks each directory periodically, and reports the answers
//! with its status. The leader gives it only tasks that it can read. A node may read only below its
//! shares.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::scheduler::listing::ListRequest;
use dlc_types::source::listing::{Access, Source};
use dlc_types::{JobId, Time};

use crate::state::Jobs;

/// Interval between the checks of one directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
struct SourceRecord {
    /// Whether this node can read the job's directory, or `None` while that is unknown.
    access: Option<Access>,
    /// When the last check ended.
    checked_at: Option<Time>,
    is_checking: bool,
    is_listing: bool,
}

impl SourceRecord {
    fn next_check(&self) -> Option<Time> {
        // Only one check runs at a time, so that checks do not pile up on a mount that hangs.
        // Shares never change, so `NotShared` is final.
        if self.is_checking || self.access == Some(Access::NotShared) {
            return None;
        }
        Some(self.checked_at.map_or(Time(0), |at| at + CHECK_INTERVAL))
    }
}

/// This node's shares, and what it knows about the root of each unfinished job.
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
        for (job, record) in &mut self.records {
            if record.next_check().is_some_and(|at| at <= now) {
                record.is_checking = true;
                return Some((*job, jobs.job(*job)?.inputs.listing()?.source.clone()));
            }
        }
        None
    }

    /// Updates the records of this node's access to dataset directories, so that there is one for
    /// each job that still needs its directory.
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
                // The first page has named the witnesses. Check them at once, because the node gets
                // no task before that.
                record.checked_at = None;
            }
        }
    }

    /// Records the result of a check, or a fault that a task has met. Returns whether the node's
    /// access to the job's directory has changed.
    pub fn handle_checked(&mut self, now: Time, job: JobId, access: Access) -> bool {
        let Some(record) = self.records.get_mut(&job) else {
            return false;
        };
        record.is_checking = false;
        record.checked_at = Some(now);
        // Make `next_check` call `follow` again: the witnesses may have been chosen during this
        // check, and then need a check at once.
        self.revision = None;
        let has_changed = record.access.as_ref() != Some(&access);
        record.access = Some(access);
        has_changed
    }

    /// Marks the job of `request` as being listed, and returns whether the driver must list the
    /// requested page of the directory's files. Returns `false` while another page of the job is
    /// being listed.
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

    /// Returns this node's last known access to each job's directory, for the worker's status.
    pub(crate) fn answers(&self) -> BTreeMap<JobId, Access> {
        let records = self.records.iter();
        records.filter_map(|(job, record)| Some((*job, record.access.clone()?))).collect()
    }
}
