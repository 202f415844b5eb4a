//! Decodes the rows of a Parquet file that the node asks for. This code runs in a sandbox, and a
//! `Query` is one request of the node.
//!
//! A [section](crate::shards::section) is some whole row groups, which are fetched as one range.
//! Only a row group that is too large for one section is split, and then read data page by data
//! page.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use dlc_types::source::listing::{ByteRange, PAGE_INPUTS_MAX, scale};
use dlc_types::source::selection::Selection;
use parquet::file::reader::Length as _;

use super::file::{Group, ParquetFile, Scan};
use super::layout::Layout;
use super::remote_file::RemoteFile;
use super::{Answer, Query, Task};
use crate::content::ContentError;
use crate::shards::columns;
use crate::shards::section::{
    Content, HELD_BYTES_MAX, Position, SAMPLE_INPUTS_MAX, SECTION_BYTES, SECTION_INPUTS, Sample,
    Section,
};

/// Fetching this many unused bytes costs less than a request for each row group.
const GAP_BYTES_MAX: u64 = 64 << 10;
/// At most this many rows are listed at once, even if they hold only empty lists of images.
const SECTION_ROWS_MAX: u64 = 1 << 20;

/// Answers the node's requests about one Parquet file.
pub(super) struct Decoder {
    file: ParquetFile,
    layout: Layout,
    selection: Selection,
    /// The length of the file's path, which counts toward the size of each listed input.
    path_bytes: usize,
    /// The reader of a partly read row group, which the node's next request can resume.
    scan: Option<Scan>,
}

impl Decoder {
    /// Opens the file whose ranges `fetch` returns.
    pub(super) fn open(
        query: &Query,
        fetch: impl FnMut(ByteRange) -> Vec<u8> + Send + 'static,
    ) -> Result<Decoder, ContentError> {
        without_panic(|| {
            let selection = query.selection.clone();
            let mut file = ParquetFile::open(RemoteFile::new(query.file_bytes, fetch))?;
            let layout = Layout::new(&mut file, &selection)?;
            Ok(Decoder { file, layout, selection, path_bytes: query.path_bytes, scan: None })
        })
    }

    pub(super) fn answer(&mut self, task: &Task) -> Answer {
        let mut section = without_panic(|| match task {
            Task::Resolve => self.check_kept().map(|()| Section::default()),
            Task::Section(start) => Ok(self.read_section(start)),
            Task::Rows(rows) => self.read_rows(*rows.start()..rows.end().saturating_add(1)),
        })?;
        let kept = self.layout.kept.iter();
        section.kept_types = kept.map(|column| Some(column.as_ref()?.kind.clone())).collect();
        Ok((self.layout.input.name(), section))
    }

    /// Fails if the file lacks a column that `--keep` names.
    fn check_kept(&self) -> Result<(), ContentError> {
        match self.selection.kept.iter().zip(&self.layout.kept).find(|(_, found)| found.is_none()) {
            Some((kept, _)) => columns::find(&self.file.column_names(), &kept.name).map(drop),
            None => Ok(()),
        }
    }

    fn read_section(&mut self, start: &Position) -> Section {
        let planned = self.plan(start);
        self.prefetch(&planned, start.offset);
        let mut section = Section::default();
        let mut rows = start.offset..start.offset + SECTION_ROWS_MAX;
        // The number of rows that are skipped because their row group is damaged.
        let mut lost = 0;
        for group in &planned {
            if let Err(error) = without_panic(|| self.read(group, &mut rows, &mut section)) {
                section.damage =
                    Some(format!("rows {} to {}: {error}", rows.start, group.rows.end - 1));
                lost = group.rows.end - rows.start;
            }
            if rows.start < group.rows.end {
                break;
            }
        }
        if self.scan.is_none() {
            self.file.remote.release();
        }
        let offset = rows.start + lost;
        let file_rows = self.file.groups.last().map_or(0, |last| last.rows.end);
        if offset < file_rows {
            // All rows count alike, which makes the estimate of a single file's inputs exact.
            section.read_bytes = scale(self.file.remote.len(), offset, file_rows).unwrap_or(0);
            let records = start.records + section.samples.len() as u64 + lost;
            section.next = Some(Position { offset, budget: SECTION_BYTES, records, ..*start });
        }
        section
    }

    fn read_rows(&mut self, mut rows: Range<u64>) -> Result<Section, ContentError> {
        let mut section = Section::default();
        let groups = self.groups_from(rows.start).iter();
        for group in Vec::from_iter(groups.take_while(|group| group.rows.start < rows.end).cloned())
        {
            self.read(&group, &mut rows, &mut section)?;
            if rows.start < group.rows.end {
                break;
            }
        }
        Ok(section)
    }

    /// Returns the row groups that have rows from `first` on.
    fn groups_from(&self, first: u64) -> &[Group] {
        &self.file.groups[self.file.groups.partition_point(|group| group.rows.end <= first)..]
    }

    /// Returns the compressed size of the selected columns in `group`.
    fn stored_bytes(&self, group: &Group) -> u64 {
        self.file.chunks(group, &self.layout.leaves).map(|chunk| chunk.end - chunk.start).sum()
    }

    /// Returns the row groups to read next: the group at `start`, and further groups as long as the
    /// total stays within `start.budget` bytes and `SECTION_INPUTS` rows.
    fn plan(&self, start: &Position) -> Vec<Group> {
        let groups = self.groups_from(start.offset);
        let mut bytes = 0;
        let mut planned = Vec::new();
        for group in groups {
            bytes += self.stored_bytes(group);
            if bytes > start.budget || group.rows.end - start.offset > SECTION_INPUTS as u64 {
                // The first group is read even if it does not fit.
                if planned.is_empty() {
                    planned.push(group.clone());
                }
                break;
            }
            planned.push(group.clone());
        }
        planned
    }

    /// Fetches the row groups `groups` as one byte range, if all their rows will be read, and the
    /// range has few bytes of unneeded columns.
    fn prefetch(&self, groups: &[Group], first_row: u64) {
        let (Some(first), Some(last)) = (groups.first(), groups.last()) else { return };
        let chunks =
            || groups.iter().flat_map(|group| self.file.chunks(group, &self.layout.leaves));
        let start = chunks().map(|chunk| chunk.start).min().unwrap_or(0);
        let end = chunks().map(|chunk| chunk.end).max().unwrap_or(0);
        let used: u64 = groups.iter().map(|group| self.stored_bytes(group) + GAP_BYTES_MAX).sum();
        let is_whole = first_row <= first.rows.start
            && last.rows.end - first.rows.start < PAGE_INPUTS_MAX as u64;
        // At least four fifths of the fetched bytes must be needed columns or tolerated gaps.
        if is_whole && end - start <= HELD_BYTES_MAX && (end - start) / 5 * 4 <= used {
            self.file.remote.prefetch(start..end);
        }
    }

    /// Appends the `rows` that are in `group` to `section` until it is full, and advances
    /// `rows.start`.
    fn read(
        &mut self,
        group: &Group,
        rows: &mut Range<u64>,
        section: &mut Section,
    ) -> Result<(), ContentError> {
        let mut scan = match self.scan.take().filter(|scan| scan.is_near(&self.file, rows.start)) {
            Some(scan) => scan,
            None => self.file.scan(group, &self.layout.leaves, rows.start)?,
        };
        let bytes_max = match self.stored_bytes(group) {
            // The group is split anyway. Larger sections would push each other out of the node's
            // memory.
            HELD_BYTES_MAX.. => 2 * SECTION_BYTES,
            // A small file must not make the node hold much, however well it is compressed.
            stored => (SECTION_BYTES + 2 * stored).min(HELD_BYTES_MAX),
        };
        while rows.start < rows.end.min(group.rows.end) && !section.is_full() {
            let (batch, index) = scan.advance_to(rows.start)?;
            let contents = self.layout.contents(batch, index, rows.start, bytes_max);
            let bytes: u64 = contents.iter().map(Content::image_bytes).sum();
            // The section must fit into one page, with a safety margin.
            let count = section.samples.len() + contents.len() + SAMPLE_INPUTS_MAX;
            if section.image_bytes + bytes > bytes_max || count >= PAGE_INPUTS_MAX {
                break;
            }
            if contents.is_empty() {
                section
                    .skipped
                    .others
                    .add("a row with an empty list", &format!("row {}", rows.start));
            }
            for content in contents {
                let truth = self.layout.truth(batch, index);
                let kept = self.layout.kept(batch, index);
                section.push(Sample { content, truth, kept }, self.path_bytes);
            }
            rows.start += 1;
        }
        self.scan = (rows.start < group.rows.end).then_some(scan);
        Ok(())
    }
}

/// Runs `work`, and reports a panic as a damaged file. The decoder asserts some properties of its
/// input, and the sizes in a footer may overflow.
fn without_panic<T>(work: impl FnOnce() -> Result<T, ContentError>) -> Result<T, ContentError> {
    let panicked = |_| Err(ContentError::DamagedParquet("its structure is inconsistent".into()));
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked)
}
