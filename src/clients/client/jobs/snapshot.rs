//! The rows that a job has at one moment, for a reader that picks single parts.

use std::collections::BTreeSet;

use dlc_messages::results::{FileLocation, ResultSummary};
use dlc_model::postprocess::classification::parse_classes;
use dlc_types::job::OutputSpec;
use dlc_types::parts::PartFile;
use dlc_types::row::Row;
use dlc_types::{FileName, JobId};

use super::last_rows::RowLimit;
use super::parts::Parts;
use super::results::{is_stored, results, rows_so_far};
use super::rows::{Rows, read_file, read_stored};
use crate::failover::Failover;
use crate::{Client, ClientError};

/// Names a part. A name never gets other rows, so a reader may remember what it has found there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartId {
    /// A part in SDFS.
    Stored(FileName),
    /// A part of `--out DIR/`.
    Table(PartFile),
}

/// The parts of a job, and the rows that are in no part yet.
pub struct Snapshot {
    /// The job's task and output options.
    pub output: OutputSpec,
    /// Where the input images of the rows are, if that is known.
    pub location: Option<FileLocation>,
    /// The summary of the job, once it has stored all its rows.
    pub summary: Option<ResultSummary>,
    /// The last of the rows that are in none of `parts`, in input order.
    pub unwritten: Vec<Row>,
    /// The parts, newest first.
    pub parts: Vec<PartId>,
    table: Option<Parts>,
    failover: Failover,
}

impl Snapshot {
    /// Lists the parts of `job`, and reads as many unwritten rows as `limit` allows.
    ///
    /// # Errors
    /// The job is unknown, its results were deleted or freed, or a request fails.
    pub fn take(client: &mut Client, job: JobId, limit: RowLimit) -> Result<Snapshot, ClientError> {
        if !is_stored(client, job)? {
            return Snapshot::of_rows(rows_so_far(client, job)?, limit);
        }
        let ended = results(client, job)?;
        Ok(Snapshot { summary: Some(ended.summary), ..Snapshot::of_rows(ended.rows, limit)? })
    }

    fn of_rows(mut rows: Rows, limit: RowLimit) -> Result<Snapshot, ClientError> {
        let stored = rows.take_stored();
        let mut last = rows.last_unwritten(limit)?;
        // A worker may have written a part before or after it was asked for its rows. The rows of
        // such a part count as unwritten, so that each counts once.
        let known = BTreeSet::from_iter(&stored);
        let mut just_written = rows.take_stored();
        just_written.retain(|part| !known.contains(part));
        rows.offer_stored(just_written, &mut last)?;
        let mut unwritten = last.into_rows();
        unwritten.retain(|row| !row.is_note());
        let stored = stored.into_iter().map(|(_, name)| PartId::Stored(name));
        let files = rows.table.iter().flat_map(|table| &table.files);
        let parts = files.map(|file| PartId::Table(*file)).chain(stored).rev().collect();
        let Rows { output, location, table, failover, .. } = rows;
        Ok(Snapshot { output, location, summary: None, unwritten, parts, table, failover })
    }

    /// Returns the rows of one of [`Snapshot::parts`], oldest first.
    ///
    /// # Errors
    /// The part is gone or damaged, or no node is reachable.
    pub fn read(&mut self, client: &mut Client, part: &PartId) -> Result<Vec<Row>, ClientError> {
        match part {
            PartId::Stored(name) => read_stored(client, &mut self.failover, name, &self.output),
            PartId::Table(file) => self
                .table
                .as_mut()
                .expect("the table has listed the part")
                .read(*file, &self.output),
        }
    }
}

/// Reads the classes of a running job's model from its
/// [`label_file`](dlc_messages::client::JobSummary::label_file).
///
/// # Errors
/// The file is gone, or has no readable replica.
pub fn read_classes(
    client: &mut Client,
    label_file: &FileName,
    output: &OutputSpec,
) -> Result<Vec<String>, ClientError> {
    Ok(parse_classes(output, &read_file(client, label_file)?))
}
