//! Decodes the rows that [`parquet_encoder`](crate::parquet_encoder) has encoded.
//!
//! The decoder of Parquet trusts the sizes in a file, so a node calls this only in a sandbox.

use std::collections::VecDeque;

use dlc_protocol::outcome::Outcome;
use dlc_protocol::results::Row;
use parquet::column::reader::{ColumnReader, ColumnReaderImpl};
use parquet::data_type::DataType;
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, RowGroupReader, SerializedFileReader};

use crate::parquet_encoder::leaf_count;
use crate::record::{Floats, Record, Value};
use crate::schema::{ColumnType, Field, Schema};

/// Why a Parquet file gives no rows.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// It is no valid Parquet.
    #[error(transparent)]
    Parquet(#[from] ParquetError),
    /// Its columns or their values are not those of the schema.
    #[error("it has other columns than the job")]
    OtherColumns,
}

/// Decodes a table with this `schema`. The rows get no index, true label or identity.
///
/// # Errors
/// The file is damaged, or has another schema.
pub fn decode_parquet(schema: &Schema, file: Vec<u8>) -> Result<Vec<Row>, DecodeError> {
    let reader = SerializedFileReader::new(bytes::Bytes::from(file))?;
    let names =
        reader.metadata().file_metadata().schema().get_fields().iter().map(|field| field.name());
    if !names.eq(schema.fields().map(Field::name)) {
        return Err(DecodeError::OtherColumns);
    }
    let mut rows = Vec::new();
    for index in 0..reader.num_row_groups() {
        let group = reader.get_row_group(index)?;
        let leaves = (0..group.num_columns()).map(|leaf| Leaf::read(&*group, leaf));
        let mut leaves: Vec<Leaf> = leaves.collect::<Result<_, _>>()?;
        for _ in 0..group.metadata().num_rows() {
            rows.push(next_row(schema, &mut leaves).ok_or(DecodeError::OtherColumns)?);
        }
    }
    Ok(rows)
}

/// The unread levels and values of one leaf column. Floats are kept apart, as there are many.
#[derive(Default)]
struct Leaf {
    values: VecDeque<Value>,
    floats: VecDeque<f32>,
    definitions: VecDeque<i16>,
    repetitions: VecDeque<i16>,
    /// The definition level of a value that is present.
    defined: i16,
}

impl Leaf {
    fn read(group: &dyn RowGroupReader, index: usize) -> Result<Leaf, DecodeError> {
        let defined = group.metadata().column(index).column_descr().max_def_level();
        let mut leaf = Leaf { defined, ..Leaf::default() };
        leaf.values = match group.get_column_reader(index)? {
            ColumnReader::FloatColumnReader(reader) => {
                leaf.floats = leaf.read_chunk(reader)?.collect();
                VecDeque::new()
            }
            ColumnReader::DoubleColumnReader(values) => {
                leaf.read_chunk(values)?.map(Value::Double).collect()
            }
            ColumnReader::Int64ColumnReader(values) => {
                leaf.read_chunk(values)?.map(Value::Integer).collect()
            }
            ColumnReader::BoolColumnReader(values) => {
                leaf.read_chunk(values)?.map(Value::Boolean).collect()
            }
            ColumnReader::ByteArrayColumnReader(reader) => {
                let texts = leaf.read_chunk(reader)?;
                texts.map(|text| Value::Text(String::from_utf8_lossy(text.data()).into())).collect()
            }
            _ => return Err(DecodeError::OtherColumns),
        };
        Ok(leaf)
    }

    /// Keeps the levels of a column chunk, and returns its values.
    fn read_chunk<T: DataType>(
        &mut self,
        mut reader: ColumnReaderImpl<T>,
    ) -> Result<std::vec::IntoIter<T::T>, ParquetError> {
        let mut values = Vec::new();
        let mut definitions = Vec::new();
        let mut repetitions = Vec::new();
        reader.read_records(
            usize::MAX,
            Some(&mut definitions),
            Some(&mut repetitions),
            &mut values,
        )?;
        self.definitions = definitions.into();
        self.repetitions = repetitions.into();
        Ok(values.into_iter())
    }

    /// Returns the next definition level. A column without nulls or lists has none.
    fn definition(&self) -> i16 {
        self.definitions.front().copied().unwrap_or(0)
    }

    /// Consumes the next levels, and returns whether they have a value.
    fn advance(&mut self) -> bool {
        self.repetitions.pop_front();
        self.definitions.pop_front().unwrap_or(0) == self.defined
    }

    fn continues_list(&self, depth: i16) -> bool {
        self.repetitions.front() == Some(&depth)
    }
}

fn next_row(schema: &Schema, mut leaves: &mut [Leaf]) -> Option<Row> {
    let mut file = None;
    let mut error = None;
    let mut values = Vec::new();
    let mut kept = Vec::new();
    for field in schema.fields() {
        let own = leaves.split_off_mut(..leaf_count(field.kind()))?;
        let value = match field.is_nullable() && own.first()?.definition() == 0 {
            true => skip(own, Value::Null),
            false => assemble(own, field.kind(), field.is_nullable().into(), 0)?,
        };
        match (field, value) {
            (Field::File, Value::Text(text)) => file = Some(text),
            (Field::Error, Value::Text(text)) => error = Some(text),
            (Field::Column(column), value) => place(&mut values, column.position, value),
            (Field::Kept(column), value) => place(&mut kept, column.position, value),
            _ => {}
        }
    }
    Some(Row {
        index: 0,
        file: file?,
        truth: None,
        kept: (!kept.is_empty()).then(|| Record::encode_values(&kept)),
        outcome: error.map_or_else(|| Record(values).encode(), Outcome::Error),
        identity: None,
    })
}

fn place(values: &mut Vec<Value>, position: usize, value: Value) {
    values.resize(values.len().max(position + 1), Value::Null);
    values[position] = value;
}

/// Consumes a null or an empty list, and returns `absent`.
fn skip(leaves: &mut [Leaf], absent: Value) -> Value {
    for leaf in leaves {
        leaf.advance();
    }
    absent
}

/// Takes the next value from `leaves`, which are those of its type. It is inside `depth` lists, and
/// the fields around it have this `definition` level.
fn assemble(leaves: &mut [Leaf], kind: &ColumnType, definition: i16, depth: i16) -> Option<Value> {
    let first = leaves.first_mut()?;
    match kind {
        ColumnType::List(element) if **element == ColumnType::Float => {
            assemble_floats(first, definition, depth + 1)
        }
        ColumnType::Vector(_) => assemble_floats(first, definition, depth + 1),
        ColumnType::List(_) if first.definition() <= definition => {
            Some(skip(leaves, Value::List(Vec::new())))
        }
        ColumnType::List(element) => {
            let mut values = Vec::new();
            while values.is_empty() || leaves[0].continues_list(depth + 1) {
                values.push(assemble(leaves, element, definition + 1, depth + 1)?);
            }
            Some(Value::List(values))
        }
        ColumnType::Struct(fields) => {
            let mut rest = leaves;
            let values = fields.iter().map(|(_, kind)| {
                assemble(rest.split_off_mut(..leaf_count(kind))?, kind, definition, depth)
            });
            values.collect::<Option<_>>().map(Value::Struct)
        }
        ColumnType::Float => first.advance().then(|| first.floats.pop_front())?.map(Value::Float),
        _ => first.advance().then(|| first.values.pop_front())?,
    }
}

/// Takes a list of floats at `depth`. A list of nulls stands for a null.
fn assemble_floats(leaf: &mut Leaf, definition: i16, depth: i16) -> Option<Value> {
    let has_elements = leaf.definition() > definition;
    let mut count = usize::from(leaf.advance());
    while leaf.continues_list(depth) {
        count += usize::from(leaf.advance());
    }
    if has_elements && count == 0 {
        return Some(Value::Null);
    }
    let floats = (count <= leaf.floats.len()).then(|| leaf.floats.drain(..count))?;
    Some(Value::Floats(Floats(floats.flat_map(f32::to_le_bytes).collect())))
}
