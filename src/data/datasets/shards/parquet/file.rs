//! The columns, the row groups and the rows of a Parquet file.

use std::collections::BTreeSet;
use std::ops::Range;

use arrow_array::cast::AsArray as _;
use arrow_array::{Array, StructArray};
use dlc_rows::FileSchema;
use dlc_types::source::kept::KeptType;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{
    ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder, RowSelectionPolicy,
};
use parquet::basic::CompressionCodec;
use parquet::errors::ParquetError;
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaData, ParquetMetaDataReader};
use parquet::file::reader::Length as _;

use super::remote_file::RemoteFile;
use crate::content::ContentError;

/// How many bytes at the end of a file are fetched first. They usually contain its whole footer.
const TAIL_BYTES: u64 = 16 << 10;
/// About this many bytes are decoded at once, and at most this many rows.
const BATCH_BYTES: u64 = 1 << 20;
const BATCH_ROWS_MAX: u64 = 256;
/// The number of rows that a file of any size may have. Further rows are limited by
/// [`ROWS_PER_BYTE_MAX`], because a few bytes can encode billions of nulls, each an error row.
const FREE_ROWS: u64 = 10_000_000;
const ROWS_PER_BYTE_MAX: u64 = 16;

/// A set of indexes of leaf columns, the primitive columns in which Parquet stores all values,
/// including those of structs and lists.
pub(super) type Leaves = BTreeSet<usize>;

pub(super) struct ParquetFile {
    pub(super) remote: RemoteFile,
    schema: FileSchema,
    /// The row groups that are not empty.
    pub(super) groups: Vec<Group>,
    /// Whether a scan has begun inside a row group, and has thus tried to load the offset index.
    has_sought: bool,
}

#[derive(Clone)]
pub(super) struct Group {
    index: usize,
    pub(super) rows: Range<u64>,
}

/// A column, or a field of a struct.
#[derive(Clone)]
pub(super) struct Column {
    path: Vec<String>,
    pub(super) kind: KeptType,
}

impl Column {
    pub(super) fn name(&self) -> String {
        self.path.join(".")
    }

    /// Returns the column's array in `batch`, unless a struct around it is null in this `row`.
    pub(super) fn array<'a>(&self, batch: &'a StructArray, row: usize) -> Option<&'a dyn Array> {
        self.path.iter().try_fold(batch as &dyn Array, |parent, name| {
            let parent = parent.as_struct_opt().filter(|parent| parent.is_valid(row))?;
            Some(&**parent.column_by_name(name)?)
        })
    }

    fn field(mut self, name: &str) -> Option<Column> {
        let KeptType::Struct(fields) = self.kind.plain() else { return None };
        self.kind = fields.iter().find(|(field, _)| field == name)?.1.clone();
        self.path.push(name.into());
        Some(self)
    }
}

impl ParquetFile {
    pub(super) fn open(remote: RemoteFile) -> Result<ParquetFile, ContentError> {
        remote.prefetch(remote.len().saturating_sub(TAIL_BYTES)..remote.len());
        let footer = ParquetMetaDataReader::new().parse_and_finish(&remote)?;
        let invalid = || ContentError::DamagedParquet("a row group has an invalid size".into());
        let mut groups = Vec::new();
        let mut start: u64 = 0;
        for (index, group) in footer.row_groups().iter().enumerate() {
            let count = u32::try_from(group.num_rows()).map_err(|_| invalid())?;
            let rows = start..start + u64::from(count);
            start = rows.end;
            if count > 0 {
                groups.push(Group { index, rows });
            }
        }
        if start.saturating_sub(FREE_ROWS) / ROWS_PER_BYTE_MAX > remote.len() {
            return Err(ContentError::ParquetTooLarge);
        }
        Ok(ParquetFile { remote, schema: FileSchema::new(footer)?, groups, has_sought: false })
    }

    pub(super) fn footer(&self) -> &ParquetMetaData {
        self.schema.reading.metadata()
    }

    pub(super) fn column_names(&self) -> Vec<String> {
        self.schema.reading.schema().fields().iter().map(|field| field.name().clone()).collect()
    }

    /// Iterates over the columns whose types can be read.
    pub(super) fn columns(&self) -> impl Iterator<Item = Column> {
        let columns = self.column_names().into_iter().zip(&self.schema.types);
        columns.filter_map(|(name, kind)| Some(Column { path: vec![name], kind: kind.clone()? }))
    }

    /// Finds a column by its name, or a field of a struct as `COLUMN.FIELD`.
    ///
    /// # Errors
    /// Several columns have the name, or its type cannot be read.
    pub(super) fn find(&self, name: &str) -> Result<Option<Column>, ContentError> {
        match self.column_names().iter().filter(|known| *known == name).count() {
            0 => {
                let Some((outer, field)) = name.rsplit_once('.') else { return Ok(None) };
                Ok(self.find(outer)?.and_then(|outer| outer.field(field)))
            }
            1 => match self.columns().find(|column| column.path == [name]) {
                Some(column) if column.kind.is_within_limits() => Ok(Some(column)),
                _ => Err(ContentError::UnsupportedType(name.into())),
            },
            _ => Err(ContentError::RepeatedColumn(name.into())),
        }
    }

    /// Returns the leaves of `columns`.
    ///
    /// # Errors
    /// A column has a codec that this program lacks.
    pub(super) fn leaves(&self, columns: &[&Column]) -> Result<Leaves, ContentError> {
        let all = self.schema.reading.parquet_schema().columns();
        let leaves = Leaves::from_iter((0..all.len()).filter(|leaf| {
            columns.iter().any(|column| all[*leaf].path().parts().starts_with(&column.path))
        }));
        let groups = self.groups.iter().map(|group| self.footer().row_group(group.index));
        for chunk in groups.flat_map(|group| leaves.iter().map(|leaf| group.column(*leaf))) {
            match chunk.compression_codec() {
                CompressionCodec::BROTLI => {
                    return Err(ContentError::ParquetCodec("Brotli".into()));
                }
                CompressionCodec::LZO => return Err(ContentError::ParquetCodec("LZO".into())),
                _ => {}
            }
        }
        Ok(leaves)
    }

    /// Iterates over the byte ranges of the column chunks of `leaves` in `group`.
    pub(super) fn chunks(
        &self,
        group: &Group,
        leaves: &Leaves,
    ) -> impl Iterator<Item = Range<u64>> {
        let group = self.footer().row_group(group.index);
        let ranges = leaves.iter().map(|leaf| group.column(*leaf).byte_range());
        ranges.map(|(offset, length)| offset..offset + length)
    }

    /// Begins to read the leaf columns `leaves` of the row group `group`, at the row `first`,
    /// counted from the start of the file.
    pub(super) fn scan(
        &mut self,
        group: &Group,
        leaves: &Leaves,
        first: u64,
    ) -> Result<Scan, ParquetError> {
        if first > group.rows.start && !self.has_sought {
            self.has_sought = true;
            // A damaged index only makes seeking slower.
            let _ = self.load_offset_index();
        }
        self.remote.focus(self.chunks(group, leaves));
        let chunks =
            || leaves.iter().map(|leaf| self.footer().row_group(group.index).column(*leaf));
        let bytes: u64 = chunks().map(|chunk| chunk.uncompressed_size().unsigned_abs()).sum();
        let row_bytes = bytes / (group.rows.end - group.rows.start) + 1;
        // Pages of a list column can be skipped only with an offset index, because their headers do
        // not say how many rows they have.
        let can_seek = chunks().all(|chunk| {
            chunk.column_descr().max_rep_level() == 0 || chunk.offset_index_offset().is_some()
        });
        let reading = self.schema.reading.clone();
        let projection = ProjectionMask::leaves(reading.parquet_schema(), leaves.iter().copied());
        let mut builder =
            ParquetRecordBatchReaderBuilder::new_with_metadata(self.remote.clone(), reading)
                .with_row_groups(vec![group.index])
                .with_projection(projection)
                .with_row_selection_policy(RowSelectionPolicy::Selectors)
                .with_batch_size((BATCH_BYTES / row_bytes).clamp(1, BATCH_ROWS_MAX) as usize);
        if first > group.rows.start {
            builder = builder.with_offset((first - group.rows.start) as usize);
        }
        let batch = StructArray::new_empty_fields(0, None);
        Ok(Scan {
            reader: builder.build()?,
            batch,
            rows: first..group.rows.end,
            row_bytes,
            can_seek,
        })
    }

    fn load_offset_index(&mut self) -> Result<(), ParquetError> {
        let mut reader = ParquetMetaDataReader::new_with_metadata(self.footer().clone())
            .with_offset_index_policy(PageIndexPolicy::Optional);
        reader.read_page_indexes(&self.remote)?;
        self.schema = FileSchema::new(reader.finish()?)?;
        Ok(())
    }
}

/// Moves forward through the rows of one group.
pub(super) struct Scan {
    reader: ParquetRecordBatchReader,
    batch: StructArray,
    /// The row numbers from the start of `batch` to the end of the group.
    rows: Range<u64>,
    /// The average uncompressed size of a row in the scanned columns, in bytes.
    row_bytes: u64,
    /// Whether a new scan can skip pages without reading them.
    can_seek: bool,
}

impl Scan {
    /// Returns whether this scan reaches `row` of `file` sooner than a new scan would.
    pub(super) fn is_near(&self, file: &ParquetFile, row: u64) -> bool {
        let skipped = row.saturating_sub(self.rows.start + self.batch.len() as u64);
        self.rows.contains(&row)
            && (!self.can_seek || skipped * self.row_bytes <= file.remote.seek_bytes())
    }

    /// Returns the batch with this `row` of the file, and the row's index in it.
    pub(super) fn advance_to(&mut self, row: u64) -> Result<(&StructArray, usize), ParquetError> {
        let short = || ParquetError::EOF("a column has fewer values than its row group".into());
        while row >= self.rows.start + self.batch.len() as u64 {
            self.rows.start += self.batch.len() as u64;
            // Free the old batch's pages before the next pages are read.
            self.batch = StructArray::new_empty_fields(0, None);
            self.batch = self.reader.next().ok_or_else(short)??.into();
        }
        Ok((&self.batch, (row - self.rows.start) as usize))
    }
}
