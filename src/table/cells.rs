//! What a table shows in each column of one row, whatever its format.

use dlc_protocol::outcome::{Outcome, RowBytes};

use crate::record::{Record, Value};
use crate::schema::{Column, Field, Provenance};

/// The content of one column in one row.
#[derive(Clone, Copy)]
pub(crate) enum Cell<'a> {
    Null,
    /// The name of the input, which need not be UTF-8.
    Name(&'a [u8]),
    /// Text that this program has written.
    Text(&'a str),
    /// A value of this column, but not a null.
    Value(&'a Column, &'a Value),
    /// The ranks that this column shows.
    Ranking(&'a Column, &'a [Value]),
}

/// One decoded row.
pub(crate) struct Cells<'a> {
    file: Option<&'a [u8]>,
    record: Record,
    kept: Record,
    error: Option<&'a str>,
    provenance: &'a Provenance,
}

impl<'a> Cells<'a> {
    pub(crate) fn new(
        file: Option<&'a [u8]>,
        outcome: &'a Outcome,
        kept: Option<&RowBytes>,
        provenance: &'a Provenance,
    ) -> Cells<'a> {
        let record = Record::decode(outcome);
        let error = record.as_ref().err().copied();
        let kept = kept.and_then(Record::decode_values).unwrap_or_default();
        Cells { file, record: record.unwrap_or_default(), kept, error, provenance }
    }

    pub(crate) fn get<'b>(&'b self, field: Field<'b>) -> Cell<'b> {
        match field {
            Field::File => self.file.map_or(Cell::Null, Cell::Name),
            Field::Error => self.error.map_or(Cell::Null, Cell::Text),
            Field::Model => Cell::Text(&self.provenance.model),
            Field::Digest => Cell::Text(&self.provenance.digest),
            Field::Kept(column) => match self.kept.get(column.position) {
                Value::Null => Cell::Null,
                value => Cell::Value(column, value),
            },
            Field::Column(column) => match (self.record.get(column.position), column.ranks) {
                (Value::List(all), Some(ranks)) => {
                    Cell::Ranking(column, &all[..all.len().min(ranks)])
                }
                (Value::Null, Some(_)) => Cell::Ranking(column, &[]),
                (Value::Null, None) => Cell::Null,
                (value, _) => Cell::Value(column, value),
            },
        }
    }
}

/// Escapes invalid UTF-8 as in `\xe9`, for the formats that hold only text.
pub(crate) fn escape_name(name: &[u8]) -> String {
    dlc_protocol::listing::RelativePath(name.into()).to_string()
}
