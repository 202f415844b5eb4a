//! Makes the files that the leader stores itself: parts with logged or settled rows, and the job's
//! summary `JOB.csv`, whose commit ends the job.

use std::ops::Range;

use dlc_messages::results::ResultSummary;
use dlc_types::outcome::RESULT_BYTES_MAX;
use dlc_types::part_format::{PART_BYTES, PART_ROWS};
use dlc_types::row::Row;

use super::losses::Losses;
use crate::leader::discovery::{Pages, pages_with_logged_rows};
use crate::leader::job_file::JobFileContent;
use crate::state::Job;

/// Returns the logged rows of one page from input `first` on, as many as fit into a reply to a
/// client. Returns `None` while that page is not loaded.
pub(crate) fn rows_for_reply(job: &Job, pages: &Pages, first: u32) -> Option<Vec<Row>> {
    let page = job.split_of(first);
    pages.has(job, &page).then(|| logged_rows(job, pages, first..page.end, RESULT_BYTES_MAX))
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

/// Returns a part with the logged rows of the first loaded page that will get no further rows.
/// Logged rows are safe already, so they can wait for that.
pub(super) fn logged_part(job: &Job, pages: &Pages) -> Option<JobFileContent> {
    let is_complete = |page: &Range<u32>| job.next_without_row(page.start) >= page.end;
    // An aborted job keeps the rows that it has, although their pages will never be complete.
    let page = pages_with_logged_rows(job)
        .find(|page| (job.is_aborted() || is_complete(page)) && pages.has(job, page))?;
    let rows = logged_rows(job, pages, page, PART_BYTES as usize);
    Some(file_of_rows(job, rows))
}

/// Returns a part with the first of the settled rows that are `due`, if there are any.
pub(super) fn settled_part(job: &Job, due: Vec<&Row>) -> Option<JobFileContent> {
    if due.is_empty() {
        return None;
    }
    let rows = due.into_iter().take(PART_ROWS as usize).cloned();
    Some(file_of_rows(job, take_bytes(rows, PART_BYTES as usize)))
}

/// Wraps `rows` as a file. The writer of a table encodes them itself, because it knows the schema.
fn file_of_rows(job: &Job, rows: Vec<Row>) -> JobFileContent {
    if job.writing.is_some() { JobFileContent::Settled(rows) } else { JobFileContent::Part(rows) }
}

/// Returns the job's summary, if the job can end.
pub(super) fn summary(job: &Job, losses: &Losses) -> Option<JobFileContent> {
    // Once the job has ended, nothing would compute the rows of a lost part again. An aborted
    // job computes nothing anyway.
    if !job.may_end() || (losses.has_lost_part(job) && !job.is_aborted()) {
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
        is_complete: !job.is_aborted(),
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_row_that_crosses_the_limit_is_the_last() {
        let outcome = test_fixtures::row([0; 100]);
        let row =
            Row { index: 0, file: String::new(), truth: None, kept: None, outcome, identity: None };
        let count = |bytes_max| take_bytes(std::iter::repeat_n(row.clone(), 9), bytes_max).len();
        assert_eq!([count(1), count(200), count(201)], [1, 2, 3]);
    }
}
