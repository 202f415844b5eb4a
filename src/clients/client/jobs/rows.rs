//! Streams the rows of a job from its [parts](dlc_types::parts), and from the workers that still
//! hold rows.
//!
//! A running job may also have logged rows. A *span* is the range of input indexes that the rows of
//! a part or of a worker cover.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use dlc_messages::client::{NodeRequest, ReadRequest, Reply};
use dlc_messages::migrations::decode_segment;
use dlc_messages::results::{FileLocation, RowSpan};
use dlc_model::postprocess;
use dlc_model::postprocess::embedding;
use dlc_rows::Schema;
use dlc_types::job::{JobSpec, OutputSpec};
use dlc_types::model::{ModelKey, ModelRecord};
use dlc_types::parts::VanishedWarning;
use dlc_types::row::Row;
use dlc_types::{FileName, JobId};

use super::error::ResultsError;
use super::last_rows::{LastRows, RowLimit};
use super::merge::Merge;
use super::parts::{PartModels, Parts, decode};
use crate::failover::Failover;
use crate::{Client, ClientError, ask, transfer};

/// Maximum number of rows that are read ahead, and kept in memory, to find the first embedding.
const PEEKED_ROWS_MAX: usize = 1_000_000;
/// How long to wait for each reply of a worker.
const WORKER_TIMEOUT: Duration = Duration::from_secs(30);

/// An iterator over the rows of a job, in input order. Each part is downloaded only when its first
/// row is needed.
///
/// For a job with `--out DIR/`, the iterator returns all rows of that table, numbered in the order
/// of the parts.
pub struct Rows<'a> {
    /// The model that computed the rows.
    pub model: ModelKey,
    /// The columns of the rows.
    pub schema: Schema,
    /// The job's task and output options.
    pub output: OutputSpec,
    /// Where the input images of the rows are, if that is known.
    pub location: Option<FileLocation>,
    /// The warning that a reader must pass on, if some rows are results of vanished inputs.
    pub vanished: Option<VanishedWarning>,
    /// The row count in the summary of an ended job, which is checked after the last row. `None`
    /// for a running job, and after that check.
    pub(super) expected: Option<u64>,
    pub(super) client: &'a mut Client,
    pub(super) failover: Failover,
    job: JobId,
    /// Rows that were read ahead. They come before all others.
    peeked: VecDeque<Row>,
    /// The unread parts of `--out DIR/`, or `None` if the job has no such table. They come before
    /// the rows of the workers.
    pub(super) table: Option<Parts>,
    /// The rows of the table's current part that were not returned yet.
    decoded: VecDeque<Row>,
    /// The workers of a running job that hold rows. They are asked before any part is read.
    holders: Vec<(SocketAddr, RowSpan)>,
    /// The job's unread parts in SDFS, ordered by the input index of their first row.
    stored: BTreeSet<(RowSpan, FileName)>,
    /// The rows from the Raft log, the workers and SDFS that were read, and not returned yet.
    merge: Merge,
    returned: u64,
}

impl<'a> Rows<'a> {
    /// Opens the rows of `job` in `table`, the parts of `--out DIR/`, or else in SDFS.
    pub(super) fn new(
        client: &'a mut Client,
        job: JobId,
        model: ModelKey,
        output: &OutputSpec,
        table: Option<Parts>,
    ) -> Result<Rows<'a>, ClientError> {
        Ok(Rows {
            model,
            schema: postprocess::schema(output),
            output: output.clone(),
            location: None,
            vanished: None,
            expected: None,
            holders: Vec::new(),
            stored: list_stored(client, job)?,
            failover: Failover::discover(client)?,
            client,
            job,
            peeked: VecDeque::new(),
            table,
            decoded: VecDeque::new(),
            merge: Merge::default(),
            returned: 0,
        })
    }

    /// Adds the unsealed rows of a running job: the `logged` rows, and the rows on the workers in
    /// `holders`, which are fetched later.
    pub(super) fn add_unsealed(
        &mut self,
        logged: Vec<Row>,
        holders: Vec<(SocketAddr, RowSpan)>,
    ) -> Result<(), ClientError> {
        self.holders = holders;
        Ok(self.merge.add(logged).map_err(ResultsError::TemporaryFile)?)
    }

    /// Returns the schema for writing these rows as a table. Reads ahead to the first embedding, if
    /// any, to learn the length of the embeddings.
    ///
    /// # Errors
    /// A part has no readable replica, or no node is reachable.
    pub fn table_schema(&mut self) -> Result<Schema, ClientError> {
        let mut schema = self.schema.clone();
        while embedding::is_included(&self.output)
            && self.peeked.len() < PEEKED_ROWS_MAX
            && let Some(row) = self.read_next()?
        {
            let length = embedding::length(&self.output, &row.outcome);
            self.peeked.push_back(row);
            if let Some(length) = length {
                embedding::fix_length(&mut schema, length);
                break;
            }
        }
        Ok(schema)
    }

    /// Returns the model that has computed all rows that were read, given the `spec` of their job.
    /// Returns `None` if that model is unknown, or if the job's table mixes models.
    pub fn model_record<'s>(&'s self, spec: &'s JobSpec) -> Option<&'s ModelRecord> {
        match self.table.as_ref().map(|table| &table.models) {
            None | Some(PartModels::Unread) => spec.model_record.as_deref(),
            Some(PartModels::One(model)) => Some(model),
            Some(PartModels::MixedOrUnknown) => None,
        }
    }

    /// Reads the last unwritten rows, as many as `limit` allows, and leaves the parts unread. If it
    /// has asked any worker, it lists the parts in SDFS again.
    pub(super) fn last_unwritten(&mut self, limit: RowLimit) -> Result<LastRows, ClientError> {
        self.read_holders(limit)?;
        let mut last = LastRows::new(limit);
        while let Some(row) = self.merge.pop().map_err(ResultsError::TemporaryFile)? {
            last.insert(row.index.into(), row);
        }
        Ok(last)
    }

    /// Removes the unread parts in SDFS, and orders them by the input index of their last row.
    pub(super) fn take_stored(&mut self) -> Vec<(RowSpan, FileName)> {
        let mut stored = Vec::from_iter(std::mem::take(&mut self.stored));
        stored.sort_by_key(|(span, _)| span.last);
        stored
    }

    /// Offers the rows of the `stored` parts to `last`. It reads only the parts for which there is
    /// room, so they must have the order of [`Rows::take_stored`].
    pub(super) fn offer_stored(
        &mut self,
        mut stored: Vec<(RowSpan, FileName)>,
        last: &mut LastRows,
    ) -> Result<(), ClientError> {
        while let Some((span, name)) = stored.pop()
            && last.has_room_at(span.last.into())
        {
            for row in read_stored(self.client, &mut self.failover, &name, &self.output)? {
                last.insert(row.index.into(), row);
            }
        }
        Ok(())
    }

    /// Returns the last rows, as many as `limit` allows. It reads only the parts that may have
    /// them.
    ///
    /// # Errors
    /// A part has no readable replica, or no node is reachable.
    pub fn last_rows(mut self, limit: RowLimit) -> Result<Vec<Row>, ClientError> {
        let mut last = self.last_unwritten(limit)?;
        let stored = self.take_stored();
        self.offer_stored(stored, &mut last)?;
        // The rows of the table come before all others, so they get negative positions.
        let mut position = -1;
        while last.has_room_at(position)
            && let Some(table) = &mut self.table
            && let Some(file) = table.files.pop_back()
        {
            for row in table.read(file, &self.output)?.into_iter().rev() {
                last.insert(position, row);
                position -= 1;
            }
        }
        Ok(last.into_rows())
    }

    /// Forgets the parts in SDFS that have no live replica, and returns how many rows they had.
    pub(super) fn drop_lost_parts(&mut self) -> Result<u64, ClientError> {
        let client = &mut *self.client;
        let lost = ask!(client.request(ReadRequest::LostParts(self.job)), Reply::StoredParts)?;
        let lost = BTreeSet::from_iter(lost);
        let dropped = self.stored.extract_if(.., |(_, name)| lost.contains(name));
        Ok(dropped.map(|(span, _)| u64::from(span.rows)).sum())
    }

    /// Fetches the last rows that workers hold, at least as many as `limit` allows. Later calls do
    /// nothing.
    fn read_holders(&mut self, limit: RowLimit) -> Result<(), ClientError> {
        if self.holders.is_empty() {
            return Ok(());
        }
        self.holders.sort_by_key(|(_, span)| span.last);
        // Rows with a lower input index than this cannot be among the last rows.
        let mut wanted_from = 0;
        while let Some((addr, span)) = self.holders.pop() {
            if span.last < wanted_from {
                continue;
            }
            let rows = self.read_held(addr, span, limit);
            if limit.is_reached_by(&rows)
                && let Some(first) = rows.first()
            {
                wanted_from = wanted_from.max(first.index);
            }
            self.merge.add(rows).map_err(ResultsError::TemporaryFile)?;
        }
        // A worker may have written a part before it was asked.
        self.stored = list_stored(self.client, self.job)?;
        Ok(())
    }

    /// Reads the last rows within `span` from a worker. A worker that does not answer has
    /// probably lost its rows, so they are left out without an error.
    fn read_held(&self, addr: SocketAddr, span: RowSpan, limit: RowLimit) -> Vec<Row> {
        let mut rows: Vec<Row> = Vec::new();
        let Some(mut worker) = self.client.of_member(addr, WORKER_TIMEOUT) else { return rows };
        while !limit.is_reached_by(&rows) {
            let before = rows.first().map_or(span.last + 1, |row| row.index);
            let count = u32::try_from(limit.count - rows.len()).unwrap_or(u32::MAX);
            match worker.request(NodeRequest::HeldRows { job: self.job, before, count }) {
                Ok(Reply::Rows(earlier)) if !earlier.is_empty() => drop(rows.splice(..0, earlier)),
                _ => break,
            }
        }
        rows
    }

    fn read_next(&mut self) -> Result<Option<Row>, ClientError> {
        self.read_holders(RowLimit::count(usize::MAX))?;
        let row = match self.next_in_table()? {
            Some(row) => Some(row),
            None => self.next_in_order()?,
        };
        if row.is_some() {
            self.returned += 1;
            return Ok(row);
        }
        match self.expected.take() {
            Some(expected) if expected != self.returned => {
                Err(ResultsError::RowsMissing { job: self.job, found: self.returned, expected }
                    .into())
            }
            _ => Ok(None),
        }
    }

    fn next_in_table(&mut self) -> Result<Option<Row>, ClientError> {
        while self.decoded.is_empty()
            && let Some(table) = &mut self.table
            && let Some(file) = table.files.pop_front()
        {
            self.decoded = table.read(file, &self.output)?.into();
        }
        Ok(self.decoded.pop_front().map(|row| Row { index: self.returned as u32, ..row }))
    }

    /// Returns the row with the lowest input index from SDFS, the workers and the Raft log. First
    /// downloads each file that could contain that row.
    fn next_in_order(&mut self) -> Result<Option<Row>, ClientError> {
        while let Some((span, _)) = self.stored.first()
            && self.merge.next_index().is_none_or(|next| span.first <= next)
        {
            let (_, name) = self.stored.pop_first().expect("there is a part");
            let rows = read_stored(self.client, &mut self.failover, &name, &self.output)?;
            self.merge.add(rows).map_err(ResultsError::TemporaryFile)?;
        }
        Ok(self.merge.pop().map_err(ResultsError::TemporaryFile)?)
    }
}

impl Iterator for Rows<'_> {
    type Item = Result<Row, ClientError>;

    fn next(&mut self) -> Option<Result<Row, ClientError>> {
        self.peeked.pop_front().map(Ok).or_else(|| self.read_next().transpose())
    }
}

/// Lists the parts of `job` in SDFS, each with the range of inputs that it covers.
fn list_stored(
    client: &mut Client,
    job: JobId,
) -> Result<BTreeSet<(RowSpan, FileName)>, ClientError> {
    let mut parts = BTreeSet::new();
    let mut after = None;
    loop {
        let names =
            ask!(client.request(ReadRequest::StoredParts { job, after }), Reply::StoredParts)?;
        if names.is_empty() {
            return Ok(parts);
        }
        after = names.last().cloned();
        for name in names {
            let span = RowSpan::parse(&name).ok_or_else(|| client.unexpected())?;
            parts.insert((span, name));
        }
    }
}

/// Downloads and decodes the part `name` in SDFS, of a job with this `output`.
pub(super) fn read_stored(
    client: &mut Client,
    failover: &mut Failover,
    name: &FileName,
    output: &OutputSpec,
) -> Result<Vec<Row>, ClientError> {
    let content = failover.run(client, |client| read_file(client, name))?;
    match decode_segment(&content) {
        Some(rows) => Ok(rows.map_err(|cause| ResultsError::InvalidFile(name.clone(), cause))?),
        None => decode(name.as_str(), content, output),
    }
}

/// Reads the newest version of a file of a job.
pub(super) fn read_file(client: &mut Client, name: &FileName) -> Result<Vec<u8>, ClientError> {
    let newest = transfer::locate(client, name, 1)?.pop();
    let file = newest.ok_or_else(|| client.unexpected())?.file;
    transfer::read(client, &file)
}
