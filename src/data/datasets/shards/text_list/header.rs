//! The header of a CSV or TSV file: finds the delimiter, skips a title, and looks up columns.
//!
//! A record is *regular* if it has as many fields as the header.

use dlc_rows::FormulaEscape;

use super::head::Head;
use super::records::{Record, Records};
use crate::content::{ContentError, LineError};
use crate::shards::columns::{self, LABEL_COLUMN, Likeness};
use crate::shards::error::ShardError;

/// The delimiters to try. Excel writes semicolons where the comma is the decimal mark, and Spark
/// names every file `.csv`.
const DELIMITERS: [u8; 4] = *b",;\t|";
/// The maximum number of records above the header.
const TITLE_RECORDS_MAX: usize = 10;

/// The first record of a delimited file, below any title. It may also be an entry.
pub(super) struct Header {
    pub(super) delimiter: u8,
    pub(super) names: Vec<String>,
    head: Head,
}

impl Header {
    /// Reads from the start of the file. The `usual` delimiter is tried first.
    pub(super) fn read(records: &mut Records, usual: u8) -> Result<Header, ShardError> {
        let (delimiter, head) = find_delimiter(records, usual)?;
        let first = &head.first;
        first.check(first.field_count()).map_err(|cause| first.error(cause))?;
        let names = first.fields().map(unescape).collect();
        Ok(Header { delimiter, names, head })
    }

    /// Returns the number of the header's line.
    pub(super) fn line(&self) -> u64 {
        self.head.first.line
    }

    /// Returns whether the file was typed with spaces around its delimiters.
    pub(super) fn has_padding(&self) -> bool {
        self.names.iter().any(|name| name.trim() != name)
    }

    /// Returns whether the record is data rather than a header: one of its fields looks like an
    /// address, or begins with the same directory as that field of the second record.
    pub(super) fn is_entry(&self) -> bool {
        let second = self.head.regular_rows().next();
        self.head.first.fields().enumerate().any(|(index, field)| {
            let slash = field.iter().position(|byte| *byte == b'/');
            let directory = slash.map(|slash| &field[..=slash]);
            is_address(field)
                || second.zip(directory).is_some_and(|(row, it)| row.field(index).starts_with(it))
        })
    }

    /// Returns the index of the column with the images' paths or URLs, judging by the names and by
    /// the first records.
    pub(super) fn choose_addresses(&self) -> Result<usize, ContentError> {
        let Header { names, head, .. } = self;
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

    /// Returns the index of the column `name`, if it exists. Without an exact match, case and
    /// surrounding spaces are ignored. Fails if several columns match.
    pub(super) fn position(&self, name: &str) -> Result<Option<usize>, ContentError> {
        let is_exact = self.names.iter().any(|candidate| candidate == name);
        let mut found = (0..self.names.len()).filter(|index| {
            if is_exact { self.names[*index] == name } else { is_alike(&self.names[*index], name) }
        });
        match (found.next(), found.next()) {
            (index, None) => Ok(index),
            _ => Err(ContentError::RepeatedColumn(name.chars().take(64).collect())),
        }
    }

    /// Like [`Header::position`], but fails if there is no such column.
    pub(super) fn require(&self, name: &str) -> Result<usize, ContentError> {
        self.position(name)?.map_or_else(|| columns::find(&self.names, name), Ok)
    }
}

fn unescape(cell: &[u8]) -> String {
    FormulaEscape::Text.undo(&String::from_utf8_lossy(cell)).into()
}

fn is_alike(left: &str, right: &str) -> bool {
    left.trim().to_lowercase() == right.trim().to_lowercase()
}

fn is_address(field: &[u8]) -> bool {
    Likeness::of_value(field) == Likeness::Addresses
}

/// Detects the delimiter, and returns it with the file's first records. It should split the header
/// into several fields, and at least half of the next records into equally many. `usual` is tried
/// first, and is also the fallback.
fn find_delimiter(records: &mut Records, usual: u8) -> Result<(u8, Head), ShardError> {
    let is_table = |head: &Head| {
        head.first.field_count() > 1 && 2 * head.regular_rows().count() >= head.others.len()
    };
    let usual_head = read_below_title(records, usual);
    let candidates = match &usual_head {
        Ok(head) if is_table(head) && has_addresses(head) => Vec::new(),
        Ok(head) => {
            let fields = || leading_records(head).flat_map(Record::fields);
            let occurs = |other: &u8| fields().any(|field| field.contains(other));
            let is_cut_short = head.damage.is_some();
            DELIMITERS.into_iter().filter(|other| is_cut_short || occurs(other)).collect()
        }
        Err(ShardError::Content(ContentError::Line(_, LineError::MisplacedQuote))) => {
            DELIMITERS.into()
        }
        Err(_) => Vec::new(),
    };
    // Even a few regular records are a better explanation than a single column named `id;path`.
    let usual_splits_header = usual_head.as_ref().is_ok_and(|head| head.first.field_count() > 1);
    // Decimal commas can split a file with semicolons evenly, but then no field is an address.
    let is_usual_table = usual_head.as_ref().is_ok_and(is_table);
    let is_likely = |head: &Head| {
        is_table(head) && (!is_usual_table || has_addresses(head))
            || !usual_splits_header && head.regular_rows().any(|row| row.field_count() > 1)
    };
    for delimiter in candidates {
        match read_below_title(records, delimiter) {
            Ok(head) if is_likely(&head) => return Ok((delimiter, head)),
            Ok(_) | Err(ShardError::Content(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok((usual, usual_head?))
}

fn has_addresses(head: &Head) -> bool {
    leading_records(head).flat_map(Record::fields).any(is_address)
}

/// Iterates over the records among which a title, the header and the first entry may be.
fn leading_records(head: &Head) -> impl Iterator<Item = &Record> {
    [&head.first].into_iter().chain(&head.others).take(TITLE_RECORDS_MAX + 2)
}

fn read_below_title(records: &mut Records, delimiter: u8) -> Result<Head, ShardError> {
    records.delimiter = Some(delimiter);
    let mut head = Head::read(records)?;
    let title_records = count_title_records(&head).unwrap_or(0);
    if let Some(header) = head.others.drain(..title_records).next_back() {
        head.first = header;
    }
    Ok(head)
}

/// Returns the position of the header among the records above the first address. It names that
/// column or the labels, and has more of a header than the file's first record.
fn count_title_records(head: &Head) -> Option<usize> {
    let records = Vec::from_iter(leading_records(head));
    let find_address = |(position, record): (usize, &&Record)| {
        Some((position, record.fields().position(is_address)?))
    };
    let (entry, column) = records.iter().enumerate().find_map(find_address)?;
    let has_labels =
        |record: &Record| record.fields().any(|field| is_alike(&unescape(field), LABEL_COLUMN));
    let may_be_header = |record: &Record| {
        record.check(records[entry].field_count()).is_ok()
            && (columns::is_name_of_addresses(&unescape(record.field(column)))
                || has_labels(record))
    };
    let last_filled = |record: &Record| {
        (0..record.field_count()).rfind(|index| !record.field(*index).trim_ascii().is_empty())
    };
    let rank = |position: &usize| {
        let record = records[*position];
        (
            record.field_count() == records[entry].field_count(),
            has_labels(record),
            last_filled(record),
        )
    };
    let candidates =
        (0..entry).filter(|position| *position == 0 || may_be_header(records[*position]));
    candidates.rev().max_by_key(rank)
}
