//! Moves the rows of a job into segments in SDFS, and then ends the job.
//!
//! Logged rows are safe already, so they are sealed when their page is complete. Large rows exist
//! only in the leader's buffer, and a successor computes them again (guarantee P7), so they are
//! sealed after a short time. A job stores one segment at a time.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use dlc_protocol::client::Refusal;
use dlc_protocol::listing::{ListedFile, PAGE_INPUTS_MAX};
use dlc_protocol::outcome::{Outcome, RESULT_BYTES_MAX};
use dlc_protocol::results::{ResultSummary, Row};
use dlc_protocol::types::{JobId, Time};

use crate::buffer::BUFFER_BYTES_MAX;
use crate::holdings::Holdings;
use crate::job_file::{JobFile, JobFileContent};
use crate::jobs::{Job, Jobs};
use crate::listing::Lister;
use crate::losses::Losses;
use crate::pages::{Pages, pages_with_logged_rows};
use crate::timer::{NextAttempt, Timer};
use crate::writers::Supervisor;
use crate::{ActiveJob, Holders, Scheduler, SchedulerOutput};

/// A large row waits for at most the job's run time divided by this, within the following limits.
/// A takeover thus loses little of the work, and a long job has few segments.
const SEAL_DELAY_DIVISOR: u32 = 20;
const SEAL_DELAY_MIN: Duration = Duration::from_secs(2);
pub(crate) const SEAL_DELAY_MAX: Duration = Duration::from_secs(60);
/// Only rows in parts outlive the cluster, and a writer makes few of those from many segments.
const SEAL_DELAY_MAX_FOR_PARTS: Duration = Duration::from_secs(10);
/// Large rows are sealed as soon as they take this many bytes, and no segment takes more.
const SEGMENT_BYTES_MAX: usize = BUFFER_BYTES_MAX / 4;

/// The leader's work on the files of one unfinished job.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobFiles {
    pub(crate) pages: Pages,
    pub(crate) lister: Lister,
    pub(crate) holdings: Holdings,
    loading: NextAttempt,
    /// Of a segment, or of the summary.
    sealing: NextAttempt,
    losses: Losses,
    supervisor: Supervisor,
    /// Why the last file was not stored.
    refusal: Option<Refusal>,
}

impl JobFiles {
    /// Starts loading the page that begins with input `needed_page`, if that is due.
    fn plan_load(
        &mut self,
        now: Time,
        job: &Job,
        needed_page: Option<u32>,
        timer: &mut Timer,
    ) -> Option<SchedulerOutput> {
        // A lost page holds up the rest of the listing, so it counts only while it is needed.
        if self.lister.lost_page != needed_page {
            self.lister.lost_page = None;
        }
        let first = needed_page?;
        if !self.loading.is_due(now) {
            timer.wake_for(self.loading);
            return None;
        }
        self.loading = NextAttempt::AfterRunning;
        Some(SchedulerOutput::LoadPage(job.id, first))
    }

    /// Starts storing the next segment or the summary, if one is due.
    fn plan_store(
        &mut self,
        now: Time,
        job: &Job,
        active: Option<&ActiveJob>,
        uptime: Duration,
        timer: &mut Timer,
    ) -> Option<SchedulerOutput> {
        // Rows stay where they are until their segment is committed, so a second segment would
        // take the same rows.
        if !self.sealing.is_due(now) {
            timer.wake_for(self.sealing);
            return None;
        }
        let content = logged_segment(job, &self.pages)
            .or_else(|| settled_segment(job, &self.pages))
            .or_else(|| plan_buffered_segment(now, job, &self.pages, active?, uptime, timer))
            .or_else(|| summary(job, &self.losses))?;
        self.sealing = NextAttempt::AfterRunning;
        Some(SchedulerOutput::Store(JobFile { job: job.id, content }))
    }

    /// Says what is wrong with the files of `job`, if anything is.
    pub(crate) fn explain(&self, job: &Job) -> Option<String> {
        self.losses.describe(job, &self.pages).or_else(|| {
            Some(format!("its files cannot be stored in SDFS: {}", self.refusal.as_ref()?))
        })
    }
}

impl Scheduler {
    /// Queues the outputs that list, load and store the files of all jobs, and sets the timer.
    pub(super) fn plan_files(&mut self, now: Time, jobs: &Jobs, holders: Holders) {
        let mut timer = Timer::default();
        for job in jobs.unfinished() {
            let active = self.jobs.get(&job.id);
            let files = self.files.entry(job.id).or_default();
            let next_input = active.map_or(0, |active| active.backlog.window_end());
            let needed_page = files.pages.next_to_load(job, next_input);
            let remedies = files.losses.plan(now, job, needed_page, holders, &mut timer);
            self.outputs.extend(remedies.into_iter().map(SchedulerOutput::Log));
            self.outputs.extend(files.plan_load(now, job, needed_page, &mut timer));
            self.outputs.extend(files.plan_store(now, job, active, jobs.uptime, &mut timer));
            let command = files.supervisor.plan(now, job, jobs, &self.nodes, &mut timer);
            self.outputs.extend(command.map(SchedulerOutput::Log));
            self.plan_listing(now, job, &mut timer);
            self.balance_holdings(job);
            self.plan_downloads(now, job, &mut timer);
        }
        self.files_timer = timer;
    }

    /// Completes a [`SchedulerOutput::LoadPage`]. `files` is `None` if the page could not be read.
    pub fn handle_page(
        &mut self,
        now: Time,
        jobs: &Jobs,
        job: JobId,
        first: u32,
        files: Option<Arc<[ListedFile]>>,
    ) {
        self.handle_applied(jobs);
        let (Some(record), Some(own)) = (jobs.job(job), self.files.get_mut(&job)) else {
            return;
        };
        let is_loaded = files.is_some_and(|files| own.pages.insert(record, first, files));
        own.loading = NextAttempt::after(now, is_loaded);
        // The page is now also listed again, while loading it is retried. Either may succeed first.
        own.lister.lost_page = (!is_loaded).then_some(first);
        self.refresh(jobs);
    }

    /// Completes a [`SchedulerOutput::Store`]: its command is applied, or else it has failed.
    pub fn handle_stored(&mut self, now: Time, file: &JobFile, result: Result<(), Refusal>) {
        let Some(files) = self.files.get_mut(&file.job) else { return };
        let next = NextAttempt::after(now, result.is_ok());
        files.refusal = result.err();
        match file.content {
            JobFileContent::Page { .. } => files.lister.handle_stored(next),
            JobFileContent::Segment { .. } | JobFileContent::Summary(_) => files.sealing = next,
        }
        self.files_stale = true;
    }

    /// Returns whether `job` has given up waiting for a file of its model.
    pub fn has_lost_model(&self, now: Time, job: &Job) -> bool {
        self.files.get(&job.id).is_some_and(|files| files.losses.has_lost_model(now, job))
    }

    /// Returns the next logged rows from input `from` on, as many of one page as fit into a reply.
    /// Returns `None` while that page is not loaded.
    pub fn unsealed_rows(&self, job: &Job, from: u32) -> Option<Vec<Row>> {
        let Some(first) = job.first_logged_row(from) else {
            return Some(Vec::new());
        };
        let page = job.page_of(first);
        let pages = &self.files.get(&job.id)?.pages;
        pages.has(job, &page).then(|| logged_rows(job, pages, first..page.end, RESULT_BYTES_MAX))
    }
}

fn seal_delay(job: &Job, uptime: Duration) -> Duration {
    let delay_max = if job.writing.is_some() { SEAL_DELAY_MAX_FOR_PARTS } else { SEAL_DELAY_MAX };
    (job.run_time(uptime) / SEAL_DELAY_DIVISOR).clamp(SEAL_DELAY_MIN, delay_max)
}

fn logged_rows(job: &Job, pages: &Pages, inputs: Range<u32>, bytes_max: usize) -> Vec<Row> {
    let rows = job.rows.range(inputs);
    take_bytes(rows.map(|(input, outcome)| pages.row(job, *input, outcome.clone())), bytes_max)
}

/// Collects rows until they have reached `bytes_max`.
fn take_bytes(rows: impl Iterator<Item = Row>, bytes_max: usize) -> Vec<Row> {
    let mut bytes = 0;
    let has_room = |row: &Row| {
        // The row that crosses the limit is included, so that even a huge row gets through.
        let before = bytes;
        bytes += row.bytes();
        before < bytes_max
    };
    rows.take_while(has_room).collect()
}

/// Returns the logged rows of a page that gets no more.
fn logged_segment(job: &Job, pages: &Pages) -> Option<JobFileContent> {
    let is_complete = |page: &Range<u32>| job.next_without_row(page.start) >= page.end;
    // A cancelled job keeps the rows that it has, although their pages will never be complete.
    let page = pages_with_logged_rows(job)
        .find(|page| (job.cancelled || is_complete(page)) && pages.has(job, page))?;
    Some(JobFileContent::Segment {
        page: page.start,
        rows: logged_rows(job, pages, page, SEGMENT_BYTES_MAX),
    })
}

/// Returns the rows that need no task, from the first page that lacks some.
fn settled_segment(job: &Job, pages: &Pages) -> Option<JobFileContent> {
    // A cancelled job refuses new rows, so the segment would be stored again and again.
    if job.cancelled {
        return None;
    }
    let page = pages.next_to_settle(job)?;
    let rows = take_bytes(pages.settled_rows(job, page.clone()), SEGMENT_BYTES_MAX);
    Some(JobFileContent::Segment { page: page.start, rows })
}

/// Returns the large rows in the page of the oldest one, if that is overdue, the buffer holds
/// a whole segment, or no more rows can come. Otherwise sets the `timer`.
fn plan_buffered_segment(
    now: Time,
    job: &Job,
    pages: &Pages,
    active: &ActiveJob,
    uptime: Duration,
    timer: &mut Timer,
) -> Option<JobFileContent> {
    let (buffered_at, oldest) = active.buffer.oldest()?;
    let is_last = !job.is_listing() && active.backlog.uncomputed(job.row_count) == 0;
    let is_large =
        active.buffer.len() >= PAGE_INPUTS_MAX || active.buffer.bytes() >= SEGMENT_BYTES_MAX;
    let seal_at = buffered_at + seal_delay(job, uptime);
    if !is_last && !is_large && now < seal_at {
        timer.wake_at(seal_at);
        return None;
    }
    let page = job.page_of(oldest);
    let row = |(input, outcome): &(u32, Outcome)| pages.row(job, *input, outcome.clone());
    let rows = active.buffer.rows().filter(|(input, _)| page.contains(input));
    let mut rows = take_bytes(rows.map(row), SEGMENT_BYTES_MAX);
    rows.sort_unstable_by_key(|row| row.index);
    Some(JobFileContent::Segment { page: page.start, rows })
}

fn summary(job: &Job, losses: &Losses) -> Option<JobFileContent> {
    // Once the job has ended, nothing would compute the rows of a lost segment again. A cancelled
    // job computes nothing anyway.
    if !job.may_end() || (losses.has_lost_segment(job) && !job.cancelled) {
        return None;
    }
    let table = job.writing.as_ref().and_then(|writing| writing.table.clone());
    Some(JobFileContent::Summary(Box::new(ResultSummary {
        job: job.id,
        spec: job.spec.clone(),
        labels: Vec::new(),
        labelled_files: job.inputs.labelled_files(),
        location: job.inputs.location(),
        // A table also has the rows of earlier runs.
        rows: if job.writing.is_some() {
            table.as_ref().map_or(0, |table| table.rows)
        } else {
            job.row_count
        },
        table,
        skipped: job.skipped().total(),
        is_complete: !job.cancelled,
    })))
}
