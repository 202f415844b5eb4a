//! The files that the leader stores in SDFS for a job, and the log entries that commit them.

use std::ops::Range;

use dlc_messages::results::{LoggedPart, ResultSummary, RowSpan, page_name};
use dlc_messages::scheduler::JobCommand;
use dlc_messages::scheduler::splits::{LoggedSplit, SplitContent};
use dlc_types::failpoints::Failpoint;
use dlc_types::metrics::accuracy::Accuracy;
use dlc_types::part_format::PartKind;
use dlc_types::row::{Row, count_errors};
use dlc_types::source::listing::ListedFile;
use dlc_types::{FileName, JobId, UploadedFile, WallTime, failpoints};
use rangemap::RangeSet;

/// A file that belongs to a job.
#[derive(Clone, Debug, PartialEq)]
pub struct JobFile {
    /// The job that the file belongs to.
    pub job: JobId,
    /// What the file holds.
    pub content: JobFileContent,
}

/// What a [`JobFile`] holds.
#[derive(Clone, Debug, PartialEq)]
pub enum JobFileContent {
    /// A page of the listing.
    Page {
        /// The inputs of the page. Never empty.
        files: Vec<ListedFile>,
        /// The number of the job's earlier pages.
        number: u64,
        /// The page's record for the log. Its `content` is set once the page is stored.
        entry: Box<LoggedSplit>,
    },
    /// A part with logged or settled rows. There is at least one row, and they are in input order.
    Part(Vec<Row>),
    /// Settled rows that the writer of a table encodes as a part
    /// ([`PartKind::Settled`]). There is at least one row, and they are in input order.
    Settled(Vec<Row>),
    /// The job's summary, which is stored under the name `JOB.csv`. The thread that uploads it adds
    /// the model's class names.
    Summary(Box<ResultSummary>),
}

impl JobFile {
    /// Returns the file's name in SDFS.
    pub fn name(&self) -> FileName {
        match &self.content {
            JobFileContent::Page { number, .. } => page_name(self.job, *number),
            JobFileContent::Part(rows) => RowSpan::of(&input_ranges(rows)).part_name(self.job),
            JobFileContent::Settled(rows) => {
                RowSpan::of(&input_ranges(rows)).pending_name(self.job)
            }
            JobFileContent::Summary(_) => FileName::for_job_results(self.job),
        }
    }

    /// Returns the log command that commits this file, once it is replicated as `file`. For a file
    /// of rows, `accuracy` is how its rows compare with the true labels.
    pub fn command(&self, file: UploadedFile, accuracy: Accuracy, at: WallTime) -> JobCommand {
        let job = self.job;
        let (rows, kind) = match &self.content {
            JobFileContent::Page { number, entry, .. } => {
                let content = SplitContent::Page { number: *number, file: Some(file) };
                return JobCommand::AddSplits(vec![LoggedSplit { content, ..*entry.clone() }]);
            }
            JobFileContent::Summary(_) => {
                return JobCommand::Completed { job, at, summary: Some(file) };
            }
            JobFileContent::Part(rows) => (rows, PartKind::Stored),
            JobFileContent::Settled(rows) => (rows, PartKind::Settled),
        };
        let inputs = input_ranges(rows);
        let errors = count_errors(rows);
        JobCommand::CommitPart(LoggedPart { job, file, inputs, errors, accuracy, kind })
    }
}

fn input_ranges(rows: &[Row]) -> Vec<Range<u32>> {
    // The simulator's deliberate bug leaves out the last row, so that it is stored twice.
    let omitted = usize::from(failpoints::is_active(Failpoint::OverlappingParts));
    let rows = rows.iter().take((rows.len() - omitted).max(1));
    RangeSet::from_iter(rows.map(|row| row.index..row.index + 1)).into_iter().collect()
}
