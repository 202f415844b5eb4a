//! Splits text into lines, or into the records and fields of CSV.
//!
//! The dialect is that of Python's `csv` with `strict=True`, but spaces may surround quotes. The
//! crate `csv` joins records without an error if a quote is misplaced, and does not limit their
//! size.

use crate::content::{ContentError, LineError};
use crate::shards::error::ShardError;
use crate::shards::reader::SectionReader;

/// The maximum size of a record. A larger record gets an error row.
pub(super) const RECORD_BYTES_MAX: usize = 8 << 20;
pub(super) const FIELDS_MAX: usize = 1 << 16;
/// The file is given up if no record ends within this many bytes.
const SEARCH_BYTES_MAX: u64 = 64 << 20;
/// This many consecutive NUL bytes count as a disk sector that was never written. Shorter runs may
/// be part of a valid field.
const SECTOR_BYTES: usize = 512;
/// The NUL bytes that show that the end of a file was never written.
const UNWRITTEN_END: [u8; 8] = [0; 8];
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The fields of one record, without their quotes.
#[derive(Clone, Default)]
pub(super) struct Record {
    /// The number of its first line, from 1.
    pub(super) line: u64,
    bytes: Vec<u8>,
    /// The offset in `bytes` at which each field ends.
    ends: Vec<usize>,
    /// Whether the record has exceeded a limit, so that its fields are incomplete.
    is_too_large: bool,
    has_quotes: bool,
}

impl Record {
    pub(super) fn field_count(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn field(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.bytes[start..self.ends[index]]
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.field_count()).map(|index| self.field(index))
    }

    /// Checks that the record is within the limits, and has the `expected` number of fields.
    pub(super) fn check(&self, expected: usize) -> Result<(), LineError> {
        match self.field_count() {
            _ if self.is_too_large => Err(too_large()),
            found if found != expected => Err(LineError::Ragged { found, expected }),
            _ => Ok(()),
        }
    }

    pub(super) fn error(&self, cause: LineError) -> ContentError {
        ContentError::Line(self.line, cause)
    }

    fn is_blank(&self) -> bool {
        // pandas writes a missing value as `""` if it is the only one in its row.
        let is_missing_value = self.has_quotes && self.field_count() == 1;
        !is_missing_value && !self.is_too_large && self.bytes.trim_ascii().is_empty()
    }

    /// Returns whether the record has a run of NUL bytes that suggests an incompletely written
    /// file. `state` is the parser's last state, where `Unquoted` means that the file ends in this
    /// record.
    fn has_unwritten_bytes(&self, state: State) -> bool {
        let mut runs = self.bytes.split(|byte| *byte != 0);
        state == State::Unquoted && self.bytes.ends_with(&UNWRITTEN_END)
            || self.bytes.contains(&0) && runs.any(|run| run.len() >= SECTOR_BYTES)
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        self.is_too_large = false;
        self.has_quotes = false;
    }

    fn end_field(&mut self) {
        if self.ends.len() < FIELDS_MAX {
            self.ends.push(self.bytes.len());
        } else {
            self.is_too_large = true;
        }
    }

    /// Takes one byte, and returns the next state.
    fn advance(&mut self, state: State, byte: u8, delimiter: Option<u8>) -> State {
        let next = match (state, byte) {
            (State::Quoted, b'"') => return State::AfterQuote,
            (State::Quoted, _) | (State::AfterQuote, b'"') => State::Quoted,
            (_, b'\r' | b'\n') => return State::Ended,
            _ if Some(byte) == delimiter => {
                self.end_field();
                return State::FieldStart;
            }
            (State::AfterQuote | State::Closed, b' ') => return State::Closed,
            (State::AfterQuote | State::Closed, _) => return State::Invalid,
            (State::FieldStart, b'"') if delimiter.is_some() => {
                self.bytes.truncate(self.ends.last().copied().unwrap_or(0));
                self.has_quotes = true;
                return State::Quoted;
            }
            (State::FieldStart, b' ') => State::FieldStart,
            _ => State::Unquoted,
        };
        if self.bytes.len() < RECORD_BYTES_MAX {
            self.bytes.push(byte);
        } else {
            self.is_too_large = true;
        }
        next
    }
}

pub(super) fn too_large() -> LineError {
    LineError::TooLarge { bytes: RECORD_BYTES_MAX, fields: FIELDS_MAX }
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    /// Before the first byte of a field that is no space.
    FieldStart,
    Unquoted,
    Quoted,
    /// After a quote in a quoted field. The quote ends the field, or is the first of an escaped
    /// pair.
    AfterQuote,
    /// In the spaces after a quoted field.
    Closed,
    Ended,
    Invalid,
}

/// The records of a file from some offset on.
pub(super) struct Records<'a> {
    pub(super) reader: SectionReader<'a>,
    /// The field delimiter. With `None`, each line is one field, and quotes mean nothing.
    pub(super) delimiter: Option<u8>,
    /// The number of line breaks before the offset.
    pub(super) lines: u64,
}

impl Records<'_> {
    /// Reads the next record that is not blank. Returns whether there is one. After an error,
    /// nobody can tell where the next record begins.
    pub(super) fn read(&mut self, record: &mut Record) -> Result<bool, ShardError> {
        if self.reader.offset == 0 {
            self.check_encoding()?;
        }
        let limit = self.reader.offset + SEARCH_BYTES_MAX;
        while !self.reader.peek()?.is_empty() {
            record.clear();
            record.line = self.lines + 1;
            let cause = match self.read_fields(record, limit)? {
                State::Invalid => LineError::MisplacedQuote,
                State::Quoted => LineError::UnclosedQuote,
                _ if self.reader.offset >= limit => LineError::Endless(SEARCH_BYTES_MAX),
                // Only CSV and TSV need this check. In JSON Lines and in plain lists of addresses,
                // any NUL byte makes its line malformed.
                state if self.delimiter.is_some() && record.has_unwritten_bytes(state) => {
                    LineError::Zeros
                }
                _ if record.is_blank() => continue,
                _ => return Ok(true),
            };
            return Err(record.error(cause).into());
        }
        Ok(false)
    }

    pub(super) fn rewind(&mut self) {
        self.reader.offset = 0;
        self.lines = 0;
    }

    /// Skips the records up to the one that begins on `line`, and that one too.
    pub(super) fn skip_through(&mut self, line: u64) -> Result<(), ShardError> {
        let mut record = Record::default();
        while record.line < line && self.read(&mut record)? {}
        Ok(())
    }

    /// Reads up to the end of the record or the file, or to the offset `limit`.
    fn read_fields(&mut self, record: &mut Record, limit: u64) -> Result<State, ShardError> {
        let is_final = |state| matches!(state, State::Ended | State::Invalid);
        let mut state = State::FieldStart;
        let mut previous = 0;
        while !is_final(state) {
            let room = limit.saturating_sub(self.reader.offset) as usize;
            let mut count = 0;
            for &byte in self.reader.peek()?.iter().take(room) {
                state = record.advance(state, byte, self.delimiter);
                self.lines += u64::from(byte == b'\r' || byte == b'\n' && previous != b'\r');
                previous = byte;
                count += 1;
                if is_final(state) {
                    break;
                }
            }
            if count == 0 {
                break;
            }
            self.reader.offset += count;
        }
        if previous == b'\r' && self.reader.peek()?.starts_with(b"\n") {
            self.reader.offset += 1;
        }
        record.end_field();
        Ok(state)
    }

    fn check_encoding(&mut self) -> Result<(), ShardError> {
        match self.reader.peek()? {
            // The byte order marks of UTF-16, or the zeros of ASCII in UTF-16 or UTF-32.
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, 0, ..] | [_, 0, _, 0, ..] => {
                return Err(ContentError::NotUtf8.into());
            }
            // The signatures of gzip, zstd and ZIP.
            [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] | [b'P', b'K', 3, 4, ..] => {
                return Err(ContentError::NotText.into());
            }
            start if start.starts_with(BYTE_ORDER_MARK) => {
                self.reader.offset += BYTE_ORDER_MARK.len() as u64;
            }
            _ => {}
        }
        Ok(())
    }
}
