//! The files that the leader stores in SDFS for a job, and the log entries that commit them.

use std::ops::Range;

use dlc_protocol::accuracy::Accuracy;
use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::listing::ListedFile;
use dlc_protocol::omissions::Tally;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::results::{ResultSummary, Row, page_name, segment_name};
use dlc_protocol::scheduler::{JobCommand, LoggedPage, LoggedSegment};
use dlc_protocol::sdfs::UploadedFile;
use dlc_protocol::stored::Stored as _;
use dlc_protocol::types::{FileName, JobId, WallTime};
use rangemap::RangeSet;

/// A file that belongs to a job.
#[derive(Clone, Debug, PartialEq)]
pub struct JobFile {
    /// The job whose inputs, rows or summary it holds.
    pub job: JobId,
    /// What the file holds.
    pub content: JobFileContent,
}

/// What a [`JobFile`] holds.
#[derive(Clone, Debug, PartialEq)]
pub enum JobFileContent {
    /// A page of inputs.
    Page {
        /// At least one input.
        files: Vec<ListedFile>,
        /// Its log entry, apart from the file.
        entry: Box<LoggedPage>,
    },
    /// A segment of rows.
    Segment {
        /// The index of the first input of their page.
        page: u32,
        /// At least one row, in input order.
        rows: Vec<Row>,
    },
    /// The file `JOB.csv`. The driver completes it from the files of the job's model.
    Summary(Box<ResultSummary>),
}

impl JobFile {
    /// Returns its name in SDFS.
    pub fn name(&self) -> FileName {
        match &self.content {
            JobFileContent::Page { entry, .. } => page_name(self.job, entry.inputs.start),
            JobFileContent::Segment { page, rows } => segment_name(self.job, *page, rows),
            JobFileContent::Summary(_) => FileName::for_job_results(self.job),
        }
    }

    /// Returns its bytes.
    pub fn encode(&self) -> Vec<u8> {
        match &self.content {
            JobFileContent::Page { files, .. } => files.to_stored(),
            JobFileContent::Segment { rows, .. } => rows.to_stored(),
            JobFileContent::Summary(summary) => summary.to_stored(),
        }
    }

    /// Returns the command that commits it, once it is replicated as `file`. `accuracy` is what the
    /// driver has found in the rows of a segment.
    pub fn command(&self, file: UploadedFile, accuracy: Accuracy, at: WallTime) -> JobCommand {
        let job = self.job;
        match &self.content {
            JobFileContent::Page { entry, .. } => {
                JobCommand::AddPage(Box::new(LoggedPage { file: Some(file), ..*entry.clone() }))
            }
            JobFileContent::Segment { rows, .. } => {
                let errors = count_errors(rows);
                let inputs = input_ranges(rows);
                JobCommand::Seal(LoggedSegment { job, file, inputs, errors, accuracy })
            }
            JobFileContent::Summary(_) => JobCommand::Completed { job, at, summary: Some(file) },
        }
    }
}

fn count_errors(rows: &[Row]) -> Tally {
    let mut errors = Tally::default();
    // A retained row has no values yet, but is no error: the writer gives it its earlier result.
    for row in rows.iter().filter(|row| row.outcome != Outcome::Retained) {
        if let Err(cause) = row.outcome.row() {
            errors.add(cause, &row.file);
        }
    }
    errors
}

fn input_ranges(rows: &[Row]) -> Vec<Range<u32>> {
    let omitted = usize::from(failpoints::is_active(Failpoint::OverlappingSegments));
    let rows = rows.iter().take((rows.len() - omitted).max(1));
    RangeSet::from_iter(rows.map(|row| row.index..row.index + 1)).into_iter().collect()
}
