//! Writes the rows in the leader's memory to SDFS, and ends a job whose rows are all *sealed*,
//! which means that they are in a committed file.
//!
//! *Logged* rows are small rows that pass through the Raft log, and *settled* rows needed no model.
//! A *page* is an SDFS file that lists the names of consecutive inputs. A *part* is a Parquet file
//! of rows. The *summary* is the file `JOB.csv`, whose commit ends the job.
//!
//! The leader has the logged rows, and the [settled](crate::settled) rows. Logged rows are safe
//! already, so they are sealed when their page is complete. The leader stores one such file at a
//! time for each job. All other rows are sealed by their workers: see
//! [`part_orders`](crate::part_orders).

use std::ops::Range;
use std::sync::Arc;

use dlc_protocol::client::Refusal;
use dlc_protocol::outcome::RESULT_BYTES_MAX;
use dlc_protocol::results::{ResultSummary, Row};
use dlc_protocol::scheduler::held::{PART_BYTES, PART_ROWS};
use dlc_protocol::source::listing::ListedFile;
use dlc_protocol::types::{JobId, Time};

use crate::job_file::{JobFile, JobFileContent};
use crate::jobs::{Job, Jobs};
use crate::listing::Lister;
use crate::losses::Losses;
use crate::pages::{Pages, pages_with_logged_rows};
use crate::part_orders::PartOrders;
use crate::timer::{NextAttempt, Timer};
use crate::writers::Supervisor;
use crate::{ActiveJob, Scheduler, SchedulerOutput};

/// The leader's work on the files of one unfinished job.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobFiles {
    pub(crate) pages: Pages,
    pub(crate) lister: Lister,
    pub(crate) part_orders: PartOrders,
    /// When the next page of the dataset's listing may be loaded.
    loading: NextAttempt,
    /// When the next file of rows, or the job's summary `JOB.csv`, may be stored.
    sealing: NextAttempt,
    pub(crate) losses: Losses,
    pub(crate) supervisor: Supervisor,
    /// Why the last file was not stored.
    refusal: Option<Refusal>,
}

impl JobFiles {
    /// Starts loading the page of the dataset's listing that begins with input `needed_page`, if
    /// that is due.
    pub(crate) fn plan_load(
        &mut self,
        now: Time,
        job: &Job,
        needed_page: Option<u32>,
        timer: &mut Timer,
    ) -> Option<SchedulerOutput> {
        // Listing a lost page again holds up the rest of the listing, so stop once that page is no
        // longer needed.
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

    /// Starts storing the next file of rows, or the job's summary `JOB.csv`, if one is due.
    pub(crate) fn plan_store(
        &mut self,
        now: Time,
        job: &Job,
        active: Option<&mut ActiveJob>,
        timer: &mut Timer,
    ) -> Option<SchedulerOutput> {
        // Rows stay where they are until their part is committed, so a second part would
        // take the same rows.
        if !self.sealing.is_due(now) {
            timer.wake_for(self.sealing);
            return None;
        }
        let content = logged_part(job, &self.pages)
            .or_else(|| settled_part(now, job, active?, timer))
            .or_else(|| summary(job, &self.losses))?;
        self.sealing = NextAttempt::AfterRunning;
        Some(SchedulerOutput::Store(JobFile { job: job.id, content }))
    }

    /// Returns a message for the user if a file of `job` is lost or cannot be stored. These files
    /// are the job's lists of inputs, its Parquet files of rows, and its model.
    pub(crate) fn explain(&self, job: &Job) -> Option<String> {
        self.losses.describe(job).or_else(|| self.part_orders.explain(job)).or_else(|| {
            Some(format!("its files cannot be stored in SDFS: {}", self.refusal.as_ref()?))
        })
    }
}

impl Scheduler {
    /// Completes a [`SchedulerOutput::LoadPage`]. `first` is the index of the page's first input.
    /// `files` is `None` if the page could not be read.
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
        // After a failure, a node lists the page again while loading it is retried. Either may
        // succeed first.
        own.lister.lost_page = if is_loaded { None } else { Some(first) };
        self.refresh(jobs);
    }

    /// Completes a [`SchedulerOutput::Store`]. `Ok` means that `file` is replicated, and that the
    /// log commands that record it have been applied.
    pub fn handle_stored(&mut self, now: Time, file: &JobFile, result: Result<(), Refusal>) {
        let Some(files) = self.files.get_mut(&file.job) else { return };
        let next = NextAttempt::after(now, result.is_ok());
        files.refusal = result.err();
        match file.content {
            JobFileContent::Page { .. } => {
                if files.refusal.is_some()
                    && let Some(active) = self.jobs.get_mut(&file.job)
                {
                    active.new_splits.handle_failed_store(next);
                }
            }
            JobFileContent::Part(_) | JobFileContent::Deferred(_) | JobFileContent::Summary(_) => {
                files.sealing = next
            }
        }
        self.needs_visit = true;
    }

    /// Returns whether `job` has given up waiting for a file of its model.
    pub fn has_lost_model(&self, now: Time, job: &Job) -> bool {
        self.files.get(&job.id).is_some_and(|files| files.losses.has_lost_model(now, job))
    }

    /// Returns the next rows from input `from` on that are in the Raft log and in no file yet, as
    /// many as fit into a reply. They all get their names from one page of the dataset's listing.
    /// Returns `None` while that page is not loaded.
    pub fn unsealed_rows(&self, job: &Job, from: u32) -> Option<Vec<Row>> {
        let Some(first) = job.first_logged_row(from) else {
            return Some(Vec::new());
        };
        let page = job.split_of(first);
        let pages = &self.files.get(&job.id)?.pages;
        if !pages.has(job, &page) {
            return None;
        }
        Some(logged_rows(job, pages, first..page.end, RESULT_BYTES_MAX))
    }
}

fn logged_rows(job: &Job, pages: &Pages, inputs: Range<u32>, bytes_max: usize) -> Vec<Row> {
    let rows = job.rows.range(inputs);
    take_bytes(
        rows.map(|(input, outcome)| pages.input(job, *input).head.complete(outcome.clone())),
        bytes_max,
    )
}

/// Collects rows until they have reached `bytes_max`.
fn take_bytes(rows: impl Iterator<Item = Row>, bytes_max: usize) -> Vec<Row> {
    let mut bytes = 0;
    let mut taken = Vec::new();
    for row in rows {
        // The row that crosses the limit is included, so that even a huge row gets through.
        if bytes >= bytes_max {
            break;
        }
        bytes += row.bytes();
        taken.push(row);
    }
    taken
}

/// Returns a result file with the rows that the Raft log holds for one page of the dataset's
/// listing. Chooses the first loaded page whose inputs will get no further rows.
fn logged_part(job: &Job, pages: &Pages) -> Option<JobFileContent> {
    let is_complete = |page: &Range<u32>| job.next_without_row(page.start) >= page.end;
    // A cancelled job keeps the rows that it has, although their pages will never be complete.
    let page = pages_with_logged_rows(job)
        .find(|page| (job.cancelled || is_complete(page)) && pages.has(job, page))?;
    let rows = logged_rows(job, pages, page, PART_BYTES as usize);
    Some(file_of_rows(job, rows))
}

/// Returns a file with the rows that the leader has made itself, such as error rows for unreadable
/// inputs, or `None` if no such row must be stored now.
fn settled_part(
    now: Time,
    job: &Job,
    active: &mut ActiveJob,
    timer: &mut Timer,
) -> Option<JobFileContent> {
    let due = active.due_settled_rows(now, job, timer);
    if due.is_empty() {
        return None;
    }
    let rows = due.into_iter().take(PART_ROWS as usize).cloned();
    Some(file_of_rows(job, take_bytes(rows, PART_BYTES as usize)))
}

/// Wraps `rows` as a file. With an output table they are deferred: the node that manages the table
/// first compares them with the results of earlier runs.
fn file_of_rows(job: &Job, rows: Vec<Row>) -> JobFileContent {
    if job.writing.is_some() { JobFileContent::Deferred(rows) } else { JobFileContent::Part(rows) }
}

fn summary(job: &Job, losses: &Losses) -> Option<JobFileContent> {
    // Once the job has ended, nothing would compute the rows of a lost part again. A cancelled
    // job computes nothing anyway.
    if !job.may_end() || (losses.has_lost_part(job) && !job.cancelled) {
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
