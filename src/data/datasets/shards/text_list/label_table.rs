//! Reads the rows of a `labels.csv`, in any form that a list may have.

use dlc_rows::FormulaEscape;
use dlc_types::source::listing::FilePart;

use super::header::Header;
use super::records::{Record, Records};
use crate::content::{ContentError, LineError};
use crate::shards::columns::LABEL_COLUMN;
use crate::shards::error::ShardError;
use crate::shards::reader::SectionReader;
use crate::shards::section::Position;
use crate::source::Source;

/// The rows of a `labels.csv`.
pub(crate) struct LabelTable<'a> {
    records: Records<'a>,
    record: Record,
    field_count: usize,
    file: usize,
    label: usize,
}

/// One row, without the spaces around its values.
pub(crate) struct LabelRow<'a> {
    pub(crate) line: u64,
    pub(crate) file: &'a str,
    pub(crate) label: &'a str,
}

impl<'a> LabelTable<'a> {
    /// Reads the header of `file`.
    pub(crate) fn open(source: &'a Source, file: &'a FilePart) -> Result<Self, ShardError> {
        let reader = SectionReader::open(source, file, Position::START)?;
        let mut records = Records { reader, delimiter: None, lines: 0 };
        let header = Header::read(&mut records, b',')?;
        if header.is_entry() {
            return Err(ContentError::NoHeader.into());
        }
        let label = header.require(LABEL_COLUMN)?;
        let file = match (header.position("file")?, header.choose_addresses()) {
            (Some(index), _) | (None, Ok(index)) => index,
            (None, Err(_)) => header.require("file")?,
        };
        records.rewind();
        records.delimiter = Some(header.delimiter);
        records.skip_through(header.line())?;
        let field_count = header.names.len();
        Ok(LabelTable { records, record: Record::default(), field_count, file, label })
    }

    /// Returns the next row, or `None` at the end.
    pub(crate) fn next_row(&mut self) -> Result<Option<LabelRow<'_>>, ShardError> {
        if !self.records.read(&mut self.record)? {
            return Ok(None);
        }
        let record = &self.record;
        record.check(self.field_count).map_err(|cause| record.error(cause))?;
        let text = |index| {
            let text = str::from_utf8(record.field(index));
            text.map(str::trim).map_err(|_| record.error(LineError::NotUtf8))
        };
        let label = FormulaEscape::Text.undo(text(self.label)?);
        Ok(Some(LabelRow { line: record.line, file: text(self.file)?, label }))
    }
}
