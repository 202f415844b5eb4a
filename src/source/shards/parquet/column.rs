//! Reads a Parquet column that has one value per row.

use bytes::Bytes;
use dlc_protocol::selection::KeptType;
use dlc_table::Value;
use parquet::basic::{ConvertedType, LogicalType, Type as PhysicalType};
use parquet::column::reader::{ColumnReader, ColumnReaderImpl};
use parquet::data_type::{ByteArray, DataType};
use parquet::errors::ParquetError;
use parquet::file::reader::RowGroupReader;
use parquet::schema::types::ColumnDescriptor;

/// One value.
#[derive(Clone, Debug)]
pub(super) enum Cell {
    Null,
    Bytes(Bytes),
    Integer(i64),
    Double(f64),
    Boolean(bool),
}

impl Cell {
    pub(super) fn bytes(&self) -> Option<&[u8]> {
        if let Cell::Bytes(bytes) = self { Some(bytes) } else { None }
    }

    pub(super) fn to_text(&self) -> Option<String> {
        Some(match self {
            Cell::Null => return None,
            Cell::Bytes(bytes) => String::from_utf8_lossy(bytes).into(),
            Cell::Integer(number) => number.to_string(),
            Cell::Double(number) => number.to_string(),
            Cell::Boolean(value) => value.to_string(),
        })
    }

    /// Converts it to `kind`, which is its own type or text.
    pub(super) fn to_value(&self, kind: KeptType) -> Value {
        match (self, kind) {
            (Cell::Integer(number), KeptType::Integer) => Value::Integer(*number),
            (Cell::Double(number), KeptType::Double) => Value::Double(*number),
            (Cell::Boolean(value), KeptType::Boolean) => Value::Boolean(*value),
            (_, KeptType::Text) => self.to_text().map_or(Value::Null, Value::Text),
            _ => Value::Null,
        }
    }
}

/// Returns the type with which a column can be kept, if any.
pub(super) fn kept_type(column: &ColumnDescriptor) -> Option<KeptType> {
    use ConvertedType::{ENUM, INT_8, INT_16, INT_32, INT_64, JSON, NONE, UINT_8, UINT_16, UTF8};
    let is_plain = matches!(column.logical_type_ref(), None | Some(LogicalType::Unknown));
    Some(match (column.physical_type(), column.converted_type()) {
        (PhysicalType::BYTE_ARRAY, UTF8 | JSON | ENUM) => KeptType::Text,
        (_, INT_8 | INT_16 | INT_32 | INT_64 | UINT_8 | UINT_16) => KeptType::Integer,
        (PhysicalType::INT32 | PhysicalType::INT64, NONE) if is_plain => KeptType::Integer,
        (PhysicalType::FLOAT | PhysicalType::DOUBLE, _) => KeptType::Double,
        (PhysicalType::BOOLEAN, _) => KeptType::Boolean,
        _ => return None,
    })
}

/// The values of one column in one row group.
pub(super) struct Cells(ColumnReader);

impl Cells {
    /// Opens the leaf column `index`, after its first `skipped` rows.
    pub(super) fn open(
        group: &dyn RowGroupReader,
        index: usize,
        skipped: usize,
    ) -> Result<Cells, ParquetError> {
        let mut reader = group.get_column_reader(index)?;
        match &mut reader {
            _ if skipped == 0 => 0,
            ColumnReader::ByteArrayColumnReader(reader) => reader.skip_records(skipped)?,
            ColumnReader::Int32ColumnReader(reader) => reader.skip_records(skipped)?,
            ColumnReader::Int64ColumnReader(reader) => reader.skip_records(skipped)?,
            ColumnReader::FloatColumnReader(reader) => reader.skip_records(skipped)?,
            ColumnReader::DoubleColumnReader(reader) => reader.skip_records(skipped)?,
            ColumnReader::BoolColumnReader(reader) => reader.skip_records(skipped)?,
            _ => return Err(unsupported()),
        };
        Ok(Cells(reader))
    }

    pub(super) fn next(&mut self) -> Result<Cell, ParquetError> {
        let bytes = |value: ByteArray| Cell::Bytes(Bytes::copy_from_slice(value.data()));
        match &mut self.0 {
            ColumnReader::ByteArrayColumnReader(reader) => next(reader, bytes),
            ColumnReader::Int32ColumnReader(reader) => {
                next(reader, |value| Cell::Integer(value.into()))
            }
            ColumnReader::Int64ColumnReader(reader) => next(reader, Cell::Integer),
            ColumnReader::FloatColumnReader(reader) => {
                next(reader, |value| Cell::Double(value.into()))
            }
            ColumnReader::DoubleColumnReader(reader) => next(reader, Cell::Double),
            ColumnReader::BoolColumnReader(reader) => next(reader, Cell::Boolean),
            _ => Err(unsupported()),
        }
    }
}

fn next<T: DataType>(
    reader: &mut ColumnReaderImpl<T>,
    convert: impl FnOnce(T::T) -> Cell,
) -> Result<Cell, ParquetError> {
    let mut values = Vec::with_capacity(1);
    match reader.read_records(1, Some(&mut Vec::new()), None, &mut values)? {
        (1, ..) => Ok(values.pop().map_or(Cell::Null, convert)),
        _ => Err(ParquetError::EOF("a column has fewer values than its row group".into())),
    }
}

fn unsupported() -> ParquetError {
    ParquetError::General("a column has an unexpected type".into())
}
