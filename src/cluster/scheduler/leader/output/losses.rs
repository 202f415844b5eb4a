//! Detects the files of an unfinished job that have lost all replicas, so that the job does not
//! wait for them forever (guarantee P19).
//!
//! | lost file | remedy |
//! |---|---|
//! | a part | its rows are dropped, and computed again |
//! | a page | it is listed again, and must come out the same |
//! | a model | a node that has it in its model directory restores it |
//!
//! If a job cannot go on without a file that stays lost, it fails.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_messages::scheduler::JobCommand;
use dlc_messages::timeouts::DETECTION_MAX;
use dlc_types::{BlobId, Time, is_shorter};

use crate::leader::context::{Context, Holders};
use crate::state::Job;

/// How often the replicas of a job's files are counted.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long all replicas of a part may be away before its rows are computed again.
const PART_PATIENCE: Duration = Duration::from_secs(15);
/// How long a page or a file of the model may have no live replica, before the job gives up.
const FAILURE_PATIENCE: Duration = Duration::from_secs(60);
// Lost rows are computed again only after the loss is certain, and before the job gives up.
const _: () = assert!(is_shorter(DETECTION_MAX, PART_PATIENCE));
const _: () = assert!(is_shorter(PART_PATIENCE, FAILURE_PATIENCE));

/// The files of one job that have no live replica.
#[derive(Clone, Debug, Default)]
pub(super) struct Losses {
    /// For each lost blob, when a check first found it without a live replica.
    since: BTreeMap<BlobId, Time>,
    next_check: Time,
    /// The page that the leader has to load next.
    needed_page: Option<BlobId>,
    /// The job's [`Job::progress_uptime`] at the last check.
    progress_uptime: Duration,
    /// When a check last found that the job had made progress.
    progress_seen_at: Time,
}

impl Losses {
    /// Periodically counts the replicas. If a loss lasts, drops the affected rows or fails the job.
    /// `needed_page` is the first input of the page that the leader has to load next.
    pub(super) fn plan(&mut self, ctx: &mut Context, needed_page: Option<u32>) {
        let Context { now, job, holders, .. } = *ctx;
        self.needed_page = needed_page.and_then(|first| job.inputs.listing()?.split_of(first).page);
        if now < self.next_check {
            // A job must not end with a part that was lost since the last count.
            if job.may_end() {
                self.count_replicas(now, job, holders);
            }
            ctx.outbox.wake_at(self.next_check);
            return;
        }
        self.next_check = now + CHECK_INTERVAL;
        ctx.outbox.wake_at(self.next_check);
        if self.progress_uptime != job.progress_uptime {
            self.progress_uptime = job.progress_uptime;
            self.progress_seen_at = now;
        }
        self.count_replicas(now, job, holders);
        for command in self.remedies(now, job) {
            ctx.outbox.log(command);
        }
    }

    fn count_replicas(&mut self, now: Time, job: &Job, holders: Holders) {
        // A job may have a hundred thousand pages. Only the next page can block the job, so only
        // that page is checked.
        let files = job.model_blobs().chain(self.needed_page);
        // A staged part has no replicas. The writer checks it.
        let parts = job.parts.iter().filter(|(_, part)| part.kind.is_in_sdfs());
        let lost = files.chain(parts.map(|(id, _)| *id));
        let lost = lost.filter(|blob| holders(*blob).is_empty());
        self.since = lost.map(|blob| (blob, *self.since.get(&blob).unwrap_or(&now))).collect();
    }

    /// Returns whether `blob` has had no live replica for at least `duration`.
    fn has_lasted(&self, now: Time, blob: BlobId, duration: Duration) -> bool {
        self.since.get(&blob).is_some_and(|since| *since + duration <= now)
    }

    pub(super) fn has_lost_part(&self, job: &Job) -> bool {
        self.since.keys().any(|blob| job.parts.contains_key(blob))
    }

    /// Returns whether the job has given up waiting for a file of its model.
    pub(super) fn has_lost_model(&self, now: Time, job: &Job) -> bool {
        job.model_blobs().any(|blob| self.has_lasted(now, blob, FAILURE_PATIENCE))
    }

    /// Returns the commands that drop the rows of long-lost files, or that fail the job.
    fn remedies(&self, now: Time, job: &Job) -> Vec<JobCommand> {
        let drop_rows = |file| JobCommand::DropRows { job: job.id, file };
        let lost_page =
            self.needed_page.filter(|blob| self.has_lasted(now, *blob, FAILURE_PATIENCE));
        if job.is_aborted() {
            // An aborted job only waits for its rows to be stored. That needs the names of their
            // inputs, so the rows of a lost page are dropped.
            return lost_page.map(drop_rows).into_iter().collect();
        }
        // A loss alone fails no job: nodes that have loaded the model can finish without its files.
        let is_stalled = now.since(self.progress_seen_at) >= FAILURE_PATIENCE && !job.is_paused();
        let reason = if is_stalled && lost_page.is_some() {
            "its list of inputs is lost with all its replicas, and listing the source again did \
             not give the same files: submit the job again"
                .into()
        } else if is_stalled && !job.is_done_computing() && self.has_lost_model(now, job) {
            let model = &job.model.name;
            format!(
                "model `{model}`, its labels or the uploaded list are lost with all their replicas: \
                 publish the model again, and submit a new job"
            )
        } else {
            // The holders may only be restarting, and waiting is cheaper than computing again.
            let parts = self.since.keys().filter(|blob| job.parts.contains_key(blob));
            let lost = parts.filter(|blob| self.has_lasted(now, **blob, PART_PATIENCE));
            return lost.copied().map(drop_rows).collect();
        };
        vec![JobCommand::Fail { job: job.id, reason }]
    }

    /// Names a lost file that the job may be waiting for.
    pub(super) fn describe(&self, job: &Job) -> Option<String> {
        let is_lost = |blob: BlobId| self.since.contains_key(&blob);
        let file = if job.model_blobs().any(is_lost) {
            format!("model `{}`", job.model.name)
        } else if self.needed_page.is_some_and(is_lost) {
            "its list of inputs".into()
        } else if self.has_lost_part(job) {
            "a file with some of its rows".into()
        } else {
            return None;
        };
        Some(format!("no live node has a replica of {file}: start the nodes that are down"))
    }
}
