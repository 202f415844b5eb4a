//! CSV and TSV files: finds the columns of each file. Each record after the header is an entry.

use dlc_rows::{FormulaEscape, Value};
use dlc_types::source::selection::{Format, Selection};

use super::header::Header;
use super::records::{Record, Records};
use crate::content::{ContentError, LineError};
use crate::shards::columns::{self, LABEL_COLUMN};
use crate::shards::error::ShardError;
use crate::shards::section::{Content, Name, Sample, truth};

/// The layout of a delimited file: which fields hold the address, the label and the kept values.
#[derive(Default)]
pub(super) struct Fields {
    /// The field separator, or `None` if each whole line is one field.
    pub(super) delimiter: Option<u8>,
    /// The name of the column with the addresses. `None` if the file has no header.
    pub(super) column: Option<String>,
    /// The line of the header, or 0 without one.
    pub(super) header_line: u64,
    field_count: usize,
    has_padding: bool,
    address: usize,
    label: Option<usize>,
    kept: Vec<usize>,
}

impl Fields {
    /// Describes a file with one column and no header.
    pub(super) fn single(delimiter: Option<u8>) -> Fields {
        Fields { delimiter, field_count: 1, ..Fields::default() }
    }

    pub(super) fn find(records: &mut Records, selection: &Selection) -> Result<Fields, ShardError> {
        let usual = if selection.format() == Format::Tsv { b'\t' } else { b',' };
        let header = Header::read(records, usual)?;
        let Header { delimiter, names, .. } = &header;
        let named = selection.column.as_deref().map(|name| header.position(name)).transpose()?;
        let address = match (named.flatten(), &selection.column) {
            (Some(address), _) => address,
            _ if header.is_entry() && names.len() == 1 && selection.kept.is_empty() => {
                return Ok(Fields::single(Some(*delimiter)));
            }
            _ if header.is_entry() => return Err(ContentError::NoHeader.into()),
            (None, Some(name)) => header.require(name)?,
            (None, None) => header.choose_addresses()?,
        };
        // This fails if several columns have the chosen name.
        header.position(&names[address])?;
        let kept = selection.kept.iter().map(|kept| header.require(&kept.name));
        let has_predictions = columns::has_predictions(names);
        Ok(Fields {
            delimiter: Some(*delimiter),
            column: Some(names[address].clone()),
            header_line: header.line(),
            field_count: names.len(),
            has_padding: header.has_padding(),
            address,
            label: header.position(LABEL_COLUMN)?.filter(|_| !has_predictions),
            kept: kept.collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn sample(&self, record: &Record, row: u64) -> Result<Sample, LineError> {
        record.check(self.field_count)?;
        let value = |index: &usize| {
            let text = str::from_utf8(record.field(*index)).map_err(|_| LineError::NotUtf8)?;
            let text = if self.has_padding { text.trim() } else { text };
            Ok(Value::Text(FormulaEscape::Text.undo(text).into()))
        };
        let content = match Content::of_entry(record.field(self.address), row) {
            // Without delimiters, an invalid entry cannot be told from corruption that hides valid
            // entries. `Malformed` keeps the job from deleting earlier runs' rows for this list.
            Content::Invalid { cause, .. } if self.delimiter.is_none() => {
                Content::Malformed { name: Name::Row(row), cause }
            }
            Content::Address(cell) if self.column.is_some() => {
                Content::Address(FormulaEscape::Path.undo(&cell).into())
            }
            content => content,
        };
        let label = self.label.map(|index| str::from_utf8(record.field(index))).transpose();
        let label = label.map_err(|_| LineError::NotUtf8)?;
        Ok(Sample {
            content,
            truth: label.and_then(|label| truth(FormulaEscape::Text.undo(label))),
            kept: self.kept.iter().map(value).collect::<Result<_, _>>()?,
        })
    }
}
