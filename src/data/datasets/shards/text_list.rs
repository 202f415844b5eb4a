//! Lists of paths and addresses: text files with one per line, CSV and TSV files, and JSON Lines.
//!
//! Each section reads the [`head`] of its file again, so the files of a dataset may differ in their
//! delimiters and in the order of their columns.

mod delimited;
mod head;
mod header;
mod json;
mod json_field;
mod json_lines;
mod json_values;
mod label_table;
mod labelled_lines;
mod records;

use dlc_types::source::kept::KeptType;
use dlc_types::source::listing::FilePart;
use dlc_types::source::selection::{Format, Selection};

use self::delimited::Fields;
use self::head::HEAD_BYTES;
pub(super) use self::json_field::JsonField;
use self::json_lines::JsonColumns;
pub(crate) use self::label_table::{LabelRow, LabelTable};
use self::labelled_lines::LabelledLines;
use self::records::{Record, Records};
use super::error::ShardError;
use super::reader::SectionReader;
use super::section::{Content, Name, Position, Sample, Section};
use crate::address;
use crate::content::{ContentError, LineError};
use crate::source::Source;

/// A file is given up after this many malformed records in a row.
const MALFORMED_RECORDS_MAX: usize = 1_000;

/// How the records of a file become inputs.
enum Layout {
    /// CSV or TSV.
    Fields(Fields),
    /// JSON Lines.
    Json(JsonColumns),
    /// Plain text with one address per line, optionally followed by a class number.
    Lines(Fields, LabelledLines),
}

/// Chooses the input column, and checks that `file` has the columns that `--column` and `--keep`
/// name.
pub(super) fn resolve(source: &Source, file: &FilePart) -> Result<Selection, ShardError> {
    let selection = &*source.selection;
    let kept = selection.kept.iter().map(|kept| &*kept.name);
    let column = match Layout::find(source, file)? {
        Layout::Fields(fields) | Layout::Lines(fields, _) => fields.column,
        Layout::Json(JsonColumns { input: column, .. }) => {
            let wanted = [&*column].into_iter().chain(kept).collect();
            json_lines::check_columns(&mut open_head(source, file)?, wanted)?;
            Some(column)
        }
    };
    Ok(Selection { column: selection.column.clone().or(column), ..selection.clone() })
}

pub(super) fn read_section(
    source: &Source,
    file: &FilePart,
    start: Position,
) -> Result<Section, ShardError> {
    let layout = match Layout::find(source, file) {
        // An empty file has no inputs, which is not an error.
        Err(ShardError::Content(ContentError::NoRows)) => return Ok(Section::default()),
        layout => layout?,
    };
    let reader = SectionReader::open(source, file, start)?;
    let mut records = Records { reader, delimiter: None, lines: start.lines };
    if let Layout::Fields(fields) = &layout {
        records.delimiter = fields.delimiter;
        if start.offset == 0 {
            records.skip_through(fields.header_line)?;
        }
    }
    let list = address_of(source, file);
    let mut scan = Scan { records, layout, file, list, start, section: Section::default() };
    let end = scan.run();
    let mut section = scan.section.finish(start, end)?;
    section.is_compressed = scan.records.reader.is_compressed();
    section.read_bytes = scan.records.reader.stored_offset();
    section.next = section.next.map(|next| Position { lines: scan.records.lines, ..next });
    if let Layout::Json(columns) = scan.layout {
        let kinds = columns.kept.into_iter().map(|column| column.kind);
        section.kept_types = kinds.map(|kind| (kind != KeptType::Null).then_some(kind)).collect();
    }
    Ok(section)
}

fn address_of(source: &Source, file: &FilePart) -> String {
    source.store().path().join(file.path.to_string()).to_string_lossy().into()
}

fn open_head<'a>(source: &'a Source, file: &'a FilePart) -> Result<Records<'a>, ShardError> {
    let start = Position { budget: HEAD_BYTES, ..Position::START };
    Ok(Records { reader: SectionReader::open(source, file, start)?, delimiter: None, lines: 0 })
}

impl Layout {
    fn find(source: &Source, file: &FilePart) -> Result<Layout, ShardError> {
        let selection = &source.selection;
        let head = || open_head(source, file);
        match selection.format() {
            Format::Csv | Format::Tsv => Fields::find(&mut head()?, selection).map(Layout::Fields),
            Format::JsonLines => JsonColumns::find(&mut head()?, selection).map(Layout::Json),
            _ if selection.column.is_some() || !selection.kept.is_empty() => {
                Err(ContentError::NoColumns.into())
            }
            _ => {
                let labels = LabelledLines::new(address_of(source, file));
                Ok(Layout::Lines(Fields::single(None), labels))
            }
        }
    }
}

struct Scan<'a> {
    records: Records<'a>,
    layout: Layout,
    file: &'a FilePart,
    /// The absolute path or the address of `file`.
    list: String,
    start: Position,
    section: Section,
}

impl Scan<'_> {
    /// Scans one range of the file. Returns the offset of the next range, or `None` at the end of
    /// the file.
    fn run(&mut self) -> Result<Option<u64>, ShardError> {
        let mut record = Record::default();
        let mut malformed = 0;
        while self.records.read(&mut record)? {
            let row = self.start.records + self.section.samples.len() as u64;
            match self.add_record(&record, row) {
                Ok(()) => malformed = 0,
                Err(cause) if malformed < MALFORMED_RECORDS_MAX => {
                    malformed += 1;
                    let cause = record.error(cause).to_string();
                    self.push(Sample::bare(Content::Malformed { name: Name::Row(row), cause }));
                }
                Err(cause) => return Err(record.error(cause).into()),
            }
            let end = self.records.reader.offset;
            if self.section.is_full() || end - self.start.offset >= self.start.budget {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn add_record(&mut self, record: &Record, row: u64) -> Result<(), LineError> {
        let samples = match &mut self.layout {
            Layout::Fields(fields) => vec![fields.sample(record, row)?],
            Layout::Lines(fields, labels) => vec![labels.split(fields.sample(record, row)?)],
            Layout::Json(columns) => columns.samples(record, row)?,
        };
        if samples.is_empty() {
            self.section
                .skipped
                .others
                .add("a row with an empty list", &format!("line {}", record.line));
        }
        samples.into_iter().for_each(|sample| self.push(sample));
        Ok(())
    }

    fn push(&mut self, mut sample: Sample) {
        if let Content::Address(entry) = &mut sample.content
            && entry.trim() != entry
            && !address::names_local_file(&self.list, entry)
        {
            *entry = entry.trim().into();
        }
        self.section.push(sample, self.file.path.0.len());
    }
}
