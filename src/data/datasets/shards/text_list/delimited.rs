//! CSV and TSV files: finds the delimiter, the header and the columns of each file.
//!
//! Each record after the header is an entry. A record is *regular* if it has as many fields as the
//! first record.

use dlc_rows::{FormulaEscape, Value};
use dlc_types::source::selection::{Format, Selection};

use super::head::Head;
use super::records::{Record, Records};
use crate::content::{ContentError, LineError};
use crate::shards::columns::{self, LABEL_COLUMN, Likeness};
use crate::shards::error::ShardError;
use crate::shards::section::{Content, Name, Sample, truth};

/// The delimiters to try. Excel writes semicolons where the comma is the decimal mark, and Spark
/// names every file `.csv`.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// The layout of a delimited file: which fields hold the address, the label and the kept values.
pub(super) struct Fields {
    /// The field separator, or `None` if each whole line is one field.
    pub(super) delimiter: Option<u8>,
    /// The name of the column with the addresses. `None` if the file has no header.
    pub(super) column: Option<String>,
    names: Vec<String>,
    address: usize,
    label: Option<usize>,
    kept: Vec<usize>,
}

impl Fields {
    /// Describes a file with one column and no header.
    pub(super) fn single(delimiter: Option<u8>) -> Fields {
        let names = vec![String::new()];
        Fields { delimiter, column: None, names, address: 0, label: None, kept: Vec::new() }
    }

    pub(super) fn find(records: &mut Records, selection: &Selection) -> Result<Fields, ShardError> {
        let usual = if selection.format() == Format::Tsv { b'\t' } else { b',' };
        let (delimiter, head) = find_delimiter(records, usual)?;
        let header = &head.first;
        header.check(header.field_count()).map_err(|cause| header.error(cause))?;
        let names = Vec::from_iter(header.fields().map(unescape));
        let named = selection.column.as_deref().map(|name| position(&names, name)).transpose()?;
        let address = match (named.flatten(), &selection.column) {
            (Some(address), _) => address,
            _ if begins_with_entry(&head) && names.len() == 1 && selection.kept.is_empty() => {
                return Ok(Fields::single(Some(delimiter)));
            }
            _ if begins_with_entry(&head) => return Err(ContentError::NoHeader.into()),
            // The column of `--column` is missing, so this fails with the names that do exist.
            (None, Some(name)) => columns::find(&names, name)?,
            (None, None) => choose(&head, &names)?,
        };
        // This fails if several columns have the chosen name.
        position(&names, &names[address])?;
        let kept = selection.kept.iter().map(|kept| {
            position(&names, &kept.name)?.map_or_else(|| columns::find(&names, &kept.name), Ok)
        });
        let has_predictions = columns::has_predictions(&names);
        Ok(Fields {
            delimiter: Some(delimiter),
            column: Some(names[address].clone()),
            address,
            label: position(&names, LABEL_COLUMN)?.filter(|_| !has_predictions),
            kept: kept.collect::<Result<_, _>>()?,
            names,
        })
    }

    pub(super) fn sample(&self, record: &Record, row: u64) -> Result<Sample, LineError> {
        record.check(self.names.len())?;
        let value = |index: &usize| match str::from_utf8(record.field(*index)) {
            Ok(text) => Ok(Value::Text(FormulaEscape::Text.undo(text).into())),
            Err(_) => Err(LineError::NotUtf8),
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
        Ok(Sample {
            content,
            truth: self.label.and_then(|index| truth(&unescape(record.field(index)))),
            kept: self.kept.iter().map(value).collect::<Result<_, _>>()?,
        })
    }
}

fn unescape(cell: &[u8]) -> String {
    FormulaEscape::Text.undo(&String::from_utf8_lossy(cell)).into()
}

/// Detects the delimiter, and returns it with the file's first records. It should split the header
/// into several fields, and at least half of the next records into equally many. `usual` is tried
/// first, and is also the fallback.
fn find_delimiter(records: &mut Records, usual: u8) -> Result<(u8, Head), ShardError> {
    let is_table = |head: &Head| {
        head.first.field_count() > 1 && 2 * head.regular_rows().count() >= head.others.len()
    };
    records.delimiter = Some(usual);
    let usual_head = Head::read(records);
    let candidates = match &usual_head {
        Ok(head) if is_table(head) => Vec::new(),
        Ok(head) => {
            let occurs = |other: &u8| head.first.fields().any(|field| field.contains(other));
            DELIMITERS.into_iter().filter(occurs).collect()
        }
        Err(ShardError::Content(ContentError::Line(_, LineError::MisplacedQuote))) => {
            DELIMITERS.into()
        }
        Err(_) => Vec::new(),
    };
    // Even a few regular records are a better explanation than a single column named `id;path`.
    let usual_splits_header = usual_head.as_ref().is_ok_and(|head| head.first.field_count() > 1);
    let is_likely = |head: &Head| {
        is_table(head)
            || !usual_splits_header && head.regular_rows().any(|row| row.field_count() > 1)
    };
    for delimiter in candidates {
        records.delimiter = Some(delimiter);
        match Head::read(records) {
            Ok(head) if is_likely(&head) => return Ok((delimiter, head)),
            Ok(_) | Err(ShardError::Content(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok((usual, usual_head?))
}

/// Returns whether the first record is data rather than a header: one of its fields looks like an
/// address, or begins with the same directory as that field of the second record.
fn begins_with_entry(head: &Head) -> bool {
    let second = head.regular_rows().next();
    head.first.fields().enumerate().any(|(index, field)| {
        let directory = field.iter().position(|byte| *byte == b'/').map(|slash| &field[..=slash]);
        Likeness::of_value(field) == Likeness::Addresses
            || second.zip(directory).is_some_and(|(row, start)| row.field(index).starts_with(start))
    })
}

/// Returns the index of the column with the images' paths or URLs, judging by the columns' `names`
/// and by the file's first records (`head`).
fn choose(head: &Head, names: &[String]) -> Result<usize, ContentError> {
    let mut judged = Vec::new();
    for (index, name) in names.iter().enumerate() {
        let values = head.regular_rows().map(|row| row.field(index));
        judged.push((name.clone(), Likeness::of(values)));
    }
    if head.regular_rows().next().is_none() {
        for row in &head.others {
            row.check(names.len()).map_err(|cause| row.error(cause))?;
        }
        if let Some(damage) = &head.damage {
            return Err(damage.clone());
        }
    }
    match &judged[..] {
        [(name, Likeness::Other)] if !columns::is_name_of_addresses(name) => {
            Err(ContentError::AmbiguousHeader)
        }
        _ if head.others.is_empty() => Err(ContentError::NoRows),
        _ => columns::choose_addresses(&judged),
    }
}

/// Returns the index of the column `name`, if it exists. Without an exact match, surrounding spaces
/// are ignored. Fails if several columns match.
fn position(names: &[String], name: &str) -> Result<Option<usize>, ContentError> {
    let is_exact = names.iter().any(|candidate| candidate == name);
    let mut found = (0..names.len()).filter(|index| {
        if is_exact { names[*index] == name } else { names[*index].trim() == name.trim() }
    });
    match (found.next(), found.next()) {
        (index, None) => Ok(index),
        _ => Err(ContentError::RepeatedColumn(name.chars().take(64).collect())),
    }
}
