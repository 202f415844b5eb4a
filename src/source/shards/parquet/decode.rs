//! Decodes the rows of a Parquet file that a query asks for.
//!
//! A piece is some whole row groups, which are fetched as one range. Only a row group that is too
//! large for one page is split, and then read data page by data page.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use dlc_protocol::listing::{ByteRange, PAGE_INPUTS_MAX};
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, SerializedFileReader};

use super::column::{Cell, Cells};
use super::layout::Layout;
use super::remote_file::RemoteFile;
use super::{Answer, Query, Task};
use crate::content::ContentError;
use crate::shards::columns::decode_image;
use crate::shards::piece::{
    Content, HELD_BYTES_MAX, Name, PIECE_BYTES, PIECE_INPUTS, Piece, Position, Sample,
};

/// The end of a file is fetched first, and usually covers its footer.
const TAIL_BYTES: u64 = 16 << 10;

/// Answers `query` about the file whose ranges `fetch` returns.
pub(in crate::shards) fn answer(
    query: &Query,
    fetch: impl FnMut(ByteRange) -> Vec<u8> + Send + 'static,
) -> Answer {
    let remote = RemoteFile::new(query.file_bytes, fetch);
    remote.prefetch(query.file_bytes.saturating_sub(TAIL_BYTES)..query.file_bytes);
    without_panic(|| {
        let file = SerializedFileReader::new(remote.clone())?;
        let layout = Layout::new(&file, &query.selection)?;
        let selection = layout.resolve(&file, &query.selection);
        let decoder =
            Decoder { remote: &remote, file: &file, layout, path_bytes: query.path_bytes };
        let piece = match &query.task {
            Task::Resolve => Piece::default(),
            Task::Piece(start) => decoder.read_piece(*start)?,
            Task::Rows(rows) => decoder.read_rows(*rows.start()..rows.end().saturating_add(1))?,
        };
        Ok((selection, piece))
    })
}

/// The decoder asserts some properties of its input.
fn without_panic<T>(work: impl FnOnce() -> Result<T, ContentError>) -> Result<T, ContentError> {
    let panicked = |_| Err(ContentError::DamagedParquet("its structure is inconsistent".into()));
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked)
}

struct Decoder<'a> {
    remote: &'a RemoteFile,
    file: &'a dyn FileReader,
    layout: Layout,
    path_bytes: usize,
}

/// A row group that is not empty.
struct Group {
    index: usize,
    rows: Range<u64>,
    /// From the first to the last byte of the columns to read.
    span: Range<u64>,
    /// The size of these columns.
    bytes: u64,
}

impl Decoder<'_> {
    /// Returns the row groups that have rows from `first` on.
    fn groups_from(&self, first: u64) -> Result<Vec<Group>, ContentError> {
        let invalid = || ContentError::DamagedParquet("a row group has an invalid size".into());
        let mut groups = Vec::new();
        let mut start: u64 = 0;
        for (index, group) in self.file.metadata().row_groups().iter().enumerate() {
            let count = u32::try_from(group.num_rows()).map_err(|_| invalid())?;
            let rows = start..start + u64::from(count);
            start = rows.end;
            let chunks = || self.layout.leaves().map(|leaf| group.column(leaf).byte_range());
            let begin = chunks().map(|(offset, _)| offset).min().unwrap_or(0);
            let end = chunks().map(|(offset, length)| offset + length).max().unwrap_or(0);
            let bytes = chunks().fold(0, |sum: u64, (_, length)| sum.saturating_add(length));
            if !rows.is_empty() && first < rows.end {
                groups.push(Group { index, rows, span: begin..end, bytes });
            }
        }
        Ok(groups)
    }

    fn read_piece(&self, start: Position) -> Result<Piece, ContentError> {
        let groups = self.groups_from(start.offset)?;
        let planned = plan(&groups, start);
        self.prefetch(planned, start.offset);
        let mut piece = Piece::default();
        let mut end = start.offset;
        for group in planned {
            let read = without_panic(|| Ok(self.read(group, end..group.rows.end, &mut piece)?));
            if let Err(error) = read {
                let lost = start.offset + piece.samples.len() as u64;
                piece.damage = Some(format!("rows {lost} to {}: {error}", group.rows.end - 1));
                end = group.rows.end;
                break;
            }
            end = start.offset + piece.samples.len() as u64;
            if piece.is_full() {
                break;
            }
        }
        if groups.last().is_some_and(|last| end < last.rows.end) {
            piece.next = Some(Position { offset: end, budget: PIECE_BYTES, records: end });
        }
        Ok(piece)
    }

    /// Fetches `groups` at once, if all of them will be used, and little else lies between.
    fn prefetch(&self, groups: &[Group], first_row: u64) {
        let (Some(first), Some(last)) = (groups.first(), groups.last()) else { return };
        let span = first.span.start..last.span.end;
        let span_bytes = span.end.saturating_sub(span.start);
        let used_bytes = groups.iter().fold(0, |sum: u64, group| sum.saturating_add(group.bytes));
        let is_whole = first_row <= first.rows.start
            && last.rows.end - first.rows.start < PAGE_INPUTS_MAX as u64;
        if is_whole && span_bytes <= HELD_BYTES_MAX && span_bytes / 5 * 4 <= used_bytes {
            self.remote.prefetch(span);
        }
    }

    fn read_rows(&self, rows: Range<u64>) -> Result<Piece, ContentError> {
        let mut piece = Piece::default();
        for group in
            self.groups_from(rows.start)?.iter().filter(|group| group.rows.start < rows.end)
        {
            let within = rows.start.max(group.rows.start)..rows.end.min(group.rows.end);
            self.read(group, within, &mut piece)?;
        }
        Ok(piece)
    }

    /// Adds `rows` of `group` to `piece`, until that is full.
    fn read(&self, group: &Group, rows: Range<u64>, piece: &mut Piece) -> Result<(), ParquetError> {
        let reader = self.file.get_row_group(group.index)?;
        let skipped = (rows.start - group.rows.start) as usize;
        let columns = self.layout.leaves().map(|leaf| Cells::open(&*reader, leaf, skipped));
        let mut columns: Vec<Cells> = columns.collect::<Result<_, _>>()?;
        for row in rows {
            if piece.is_full() {
                break;
            }
            let cells: Vec<Cell> = columns.iter_mut().map(Cells::next).collect::<Result<_, _>>()?;
            piece.push(self.sample(row, cells), self.path_bytes);
        }
        Ok(())
    }

    /// `cells` are in the order of [`Layout::leaves`].
    fn sample(&self, row: u64, cells: Vec<Cell>) -> Sample {
        let Layout { input, label, kept, .. } = &self.layout;
        let mut cells = cells.into_iter();
        let value = cells.next();
        let path = input.path.and_then(|_| cells.next());
        let content = match (value, path) {
            (Some(Cell::Bytes(text)), _) if input.is_text => match decode_image(&text) {
                Some(image) => Content::Row { row, image },
                None => Content::of_entry(&text, row),
            },
            (Some(Cell::Bytes(bytes)), _) => {
                Content::Row { row, image: decode_image(&bytes).unwrap_or_else(|| bytes.into()) }
            }
            (_, Some(Cell::Bytes(path))) => Content::of_entry(&path, row),
            _ => {
                let cause = format!("the column `{}` is null", input.name);
                Content::Invalid { name: Name::Row(row), cause }
            }
        };
        let truth = label.and_then(|_| self.layout.truth(&cells.next()?));
        let kept = cells.zip(kept).map(|(cell, (_, kind))| cell.to_value(*kind)).collect();
        Sample { content, truth, kept }
    }
}

/// Returns the first of `groups`, and those after it that fit into the piece at `start`.
fn plan(groups: &[Group], start: Position) -> &[Group] {
    let mut bytes: u64 = 0;
    let fitting = groups.iter().take_while(|group| {
        bytes = bytes.saturating_add(group.bytes);
        bytes <= start.budget && group.rows.end - start.offset <= PIECE_INPUTS as u64
    });
    &groups[..fitting.count().max(1).min(groups.len())]
}
