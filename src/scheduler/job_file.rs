//! The files that the leader stores in SDFS for a job, and the log entries that commit them.

use std::ops::Range;

use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::listing::ListedPage;
use dlc_protocol::results::{ResultSummary, Row, page_name, segment_name};
use dlc_protocol::scheduler::{Accuracy, JobCommand, LoggedPage, LoggedSegment, Outcome};
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::types::{FileName, JobId, WallTime};
use dlc_protocol::{encode, failpoints};
use rangemap::RangeSet;

/// A file that belongs to a job.
#[derive(Clone, Debug, PartialEq)]
pub struct JobFile {
    /// The job.
    pub job: JobId,
    /// What the file holds.
    pub content: JobFileContent,
}

/// What a [`JobFile`] holds.
#[derive(Clone, Debug, PartialEq)]
pub enum JobFileContent {
    /// A page of inputs.
    Page {
        /// The index of its first input.
        first: u32,
        /// At least one file.
        page: ListedPage,
    },
    /// A segment of rows.
    Segment {
        /// The index of the first input of their page.
        page: u32,
        /// At least one row, in input order.
        rows: Vec<Row>,
    },
    /// The file `JOB.csv`. The driver fills in its labels, which are in the model's manifest.
    Summary(ResultSummary),
}

impl JobFile {
    /// Returns its name in SDFS.
    pub fn name(&self) -> FileName {
        match &self.content {
            JobFileContent::Page { first, .. } => page_name(self.job, *first),
            JobFileContent::Segment { page, rows } => segment_name(self.job, *page, rows),
            JobFileContent::Summary(_) => FileName::for_job_results(self.job),
        }
    }

    /// Returns its bytes. `labels` are those of the job's model, which only a summary needs.
    pub fn encode(&self, labels: Vec<String>) -> Vec<u8> {
        match &self.content {
            JobFileContent::Page { page, .. } => encode(&page.files),
            JobFileContent::Segment { rows, .. } => encode(rows),
            JobFileContent::Summary(summary) => {
                encode(&ResultSummary { labels, ..summary.clone() })
            }
        }
    }

    /// Returns the commands that commit it, once it is replicated as `file`.
    pub fn commands(&self, file: UploadedFile, at: WallTime) -> Vec<JobCommand> {
        let job = self.job;
        match &self.content {
            JobFileContent::Page { first, page } => {
                let end = first + page.files.len() as u32;
                let cursor = page.files.last().expect("a page is not empty").path.clone();
                let witnesses = page.witnesses.clone();
                let logged = LoggedPage { job, file, inputs: *first..end, cursor, witnesses };
                let last =
                    page.is_last.then_some(JobCommand::EndListing { job, total: end.into() });
                std::iter::once(JobCommand::AddPage(logged)).chain(last).collect()
            }
            JobFileContent::Segment { rows, .. } => {
                let errors = rows.iter().filter(|row| row.outcome.label().is_err()).count() as u64;
                let inputs = input_ranges(rows);
                let accuracy = accuracy(rows);
                vec![JobCommand::Seal(LoggedSegment { job, file, inputs, errors, accuracy })]
            }
            JobFileContent::Summary(_) => {
                vec![JobCommand::Completed { job, at, summary: Some(file) }]
            }
        }
    }
}

fn input_ranges(rows: &[Row]) -> Vec<Range<u32>> {
    let omitted = usize::from(failpoints::is_active(Failpoint::OverlappingSegments));
    let rows = rows.iter().take((rows.len() - omitted).max(1));
    RangeSet::from_iter(rows.map(|row| row.index..row.index + 1)).into_iter().collect()
}

/// Compares rows with the ground truth. An error row is wrong, and a bare embedding does not count.
fn accuracy(rows: &[Row]) -> Accuracy {
    let mut accuracy = Accuracy::default();
    for Row { truth, outcome, .. } in rows {
        if let Some(truth) = truth
            && !matches!(outcome, Outcome::Embedding(_))
        {
            accuracy.labelled += 1;
            accuracy.correct += u64::from(outcome.label().is_ok_and(|(label, _)| label == truth));
        }
    }
    accuracy
}
