//! Lists of paths and addresses: text files with one per line, and CSV files with a header.

use std::io::Read;

use csv::ByteRecord;
use dlc_protocol::listing::FilePart;
use dlc_protocol::selection::{Format, Selection};
use dlc_table::Value;

use super::columns::{self, LABEL_COLUMN, Likeness, SURVEY_ROWS};
use super::error::ShardError;
use super::piece::{Content, Piece, Position, Sample, truth};
use super::reader::PieceReader;
use crate::content::ContentError;
use crate::store::Store;

/// Enough for a header and the rows that choose the column.
const SURVEY_BYTES: u64 = 32 << 10;
/// Appended to the file. The parser accepts a quote that is never closed, but then this line becomes
/// part of a field.
const END_MARK: &[u8] = b"\n\x04";

/// The indexes of the fields of a record.
#[derive(Default)]
struct Layout {
    /// `None` if the first record is an entry too.
    column_name: Option<String>,
    address: usize,
    label: Option<usize>,
    kept: Vec<usize>,
}

pub(super) fn resolve(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
) -> Result<Selection, ShardError> {
    Ok(Selection { column: layout(store, file, selection)?.column_name, ..selection.clone() })
}

pub(super) fn read_piece(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
    start: Position,
) -> Result<Piece, ShardError> {
    let layout = layout(store, file, selection)?;
    let mut reader = PieceReader::new(store, file, start);
    let mut records = records(selection.format(), (&mut reader).chain(END_MARK));
    let mut piece = Piece::default();
    let mut record = ByteRecord::new();
    let mut is_header = start.offset == 0 && layout.column_name.is_some();
    loop {
        match records.read_byte_record(&mut record) {
            Ok(true) if record.as_slice() == END_MARK.trim_ascii() => {}
            Ok(true) if record.as_slice().ends_with(END_MARK) => {
                let number = start.records + piece.samples.len() as u64 + 1;
                piece.damage = Some(ContentError::UnclosedQuote(number).to_string());
                break;
            }
            Ok(true) if std::mem::take(&mut is_header) || is_blank(&record) => {}
            Ok(true) => {
                let row = start.records + piece.samples.len() as u64;
                piece.push(layout.sample(&record, row), file.path.0.len());
            }
            Ok(false) => break,
            Err(error) => {
                piece.damage = Some(error.to_string());
                break;
            }
        }
        let consumed = records.position().byte();
        if piece.is_full() || consumed >= start.budget {
            piece.continue_at(start, start.offset + consumed);
            break;
        }
    }
    reader.finish()?;
    Ok(piece)
}

fn records<R: Read>(format: Format, reader: R) -> csv::Reader<R> {
    let mut builder = csv::ReaderBuilder::new();
    builder.has_headers(false).flexible(true);
    if format == Format::Lines {
        // No path contains this delimiter.
        builder.delimiter(0).quoting(false);
    }
    builder.from_reader(reader)
}

fn is_blank(record: &ByteRecord) -> bool {
    record.len() == 1 && record[0].trim_ascii().is_empty()
}

fn layout(store: &dyn Store, file: &FilePart, selection: &Selection) -> Result<Layout, ShardError> {
    let names_columns = selection.column.is_some() || !selection.kept.is_empty();
    if selection.format() == Format::Lines {
        return if names_columns {
            Err(ContentError::NoColumns.into())
        } else {
            Ok(Layout::default())
        };
    }
    let start = Position { budget: SURVEY_BYTES, ..Position::START };
    let mut reader = PieceReader::new(store, file, start);
    let first = records(Format::Csv, &mut reader).into_byte_records().map_while(Result::ok);
    let count = if selection.column.is_some() { 1 } else { 1 + SURVEY_ROWS };
    let first = Vec::from_iter(first.take(count));
    reader.finish()?;
    match &first[..] {
        [] => Ok(Layout::default()),
        [header, ..] if header.len() == 1 && is_address(&header[0]) && !names_columns => {
            Ok(Layout::default())
        }
        [header, ..] if header.iter().any(is_address) => Err(ContentError::NoHeader.into()),
        [header, rows @ ..] => Ok(Layout::new(header, rows, selection)?),
    }
}

fn is_address(field: &[u8]) -> bool {
    Likeness::of_value(field) == Likeness::Addresses
}

impl Layout {
    fn new(
        header: &ByteRecord,
        rows: &[ByteRecord],
        selection: &Selection,
    ) -> Result<Layout, ContentError> {
        let name = |field| String::from_utf8_lossy(field).trim().chars().take(256).collect();
        let names: Vec<String> = header.iter().take(1_000).map(name).collect();
        let judge = |(index, name): (usize, &String)| {
            (name.clone(), Likeness::of(rows.iter().filter_map(|row| row.get(index))))
        };
        let address = match &selection.column {
            Some(name) => columns::find(&names, name)?,
            None => columns::choose(&Vec::from_iter(names.iter().enumerate().map(judge)))?,
        };
        let kept = selection.kept.iter().map(|kept| columns::find(&names, &kept.name));
        Ok(Layout {
            column_name: Some(names[address].clone()),
            address,
            label: columns::find(&names, LABEL_COLUMN).ok(),
            kept: kept.collect::<Result<_, _>>()?,
        })
    }

    fn sample(&self, record: &ByteRecord, row: u64) -> Sample {
        let text = |index: &usize| record.get(*index).map(String::from_utf8_lossy);
        let value = |index| text(index).map_or(Value::Null, |text| Value::Text(text.into()));
        Sample {
            content: Content::of_entry(record.get(self.address).unwrap_or_default(), row),
            truth: self.label.as_ref().and_then(text).and_then(|text| truth(&text)),
            kept: self.kept.iter().map(value).collect(),
        }
    }
}
