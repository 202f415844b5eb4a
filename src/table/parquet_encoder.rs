//! Encodes rows as Parquet, one row group at a time.
//!
//! Nulls and lists are expressed by definition and repetition levels, as in Melnik et al., "Dremel:
//! Interactive Analysis of Web-Scale Datasets", 2010, section 4.1. Using the column writers
//! directly avoids a dependency on Arrow.

use std::sync::Arc;

use dlc_protocol::model::ModelKey;
use parquet::basic::{Compression, ConvertedType, LogicalType, Repetition, Type as PhysicalType};
use parquet::column::writer::{ColumnWriter, get_typed_column_writer_mut};
use parquet::data_type::{ByteArray, ByteArrayType};
use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::types::{SchemaDescriptor, Type, TypePtr};

use crate::arrow_schema;
use crate::cells::{Cell, Cells};
use crate::record::Value;
use crate::schema::{ColumnType, Field, Schema};

/// How the footer names the program that wrote the file, before its version.
const CREATED_BY: &str = "dlc version";
/// A row group ends when it takes about this much memory.
const ROW_GROUP_BYTES: usize = 32 << 20;

/// The buffered values of one leaf column. Only the vector for its type is used.
#[derive(Default)]
struct Leaf {
    texts: Vec<ByteArray>,
    text_bytes: usize,
    integers: Vec<i64>,
    floats: Vec<f32>,
    doubles: Vec<f64>,
    booleans: Vec<bool>,
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
}

/// A position in the nested value of one column.
#[derive(Clone, Copy, Default)]
struct Levels {
    /// The number of enclosing fields that could be absent, but are not.
    definition: i16,
    /// The depth of the list in which a new element begins here; 0 for a new row.
    repetition: i16,
    /// The number of enclosing lists.
    depth: i16,
}

impl Levels {
    /// Returns the position of the element `index` of the list that is here.
    fn element(self, index: usize) -> Levels {
        let depth = self.depth + 1;
        let repetition = if index == 0 { self.repetition } else { depth };
        Levels { definition: self.definition + 1, repetition, depth }
    }
}

impl Leaf {
    fn push_levels(&mut self, levels: Levels) -> &mut Leaf {
        self.definitions.push(levels.definition);
        self.repetitions.push(levels.repetition);
        self
    }

    fn push_text(&mut self, levels: Levels, text: &str) {
        self.text_bytes += text.len();
        self.push_levels(levels).texts.push(text.into());
    }

    fn bytes(&self) -> usize {
        let levels = size_of_val(&self.definitions[..]) + size_of_val(&self.repetitions[..]);
        let numbers = size_of_val(&self.integers[..])
            + size_of_val(&self.floats[..])
            + size_of_val(&self.doubles[..])
            + self.booleans.len();
        self.text_bytes + size_of_val(&self.texts[..]) + numbers + levels
    }

    /// Writes the values as a column chunk, which ignores the levels that it does not need.
    fn write(self, mut chunk: SerializedColumnWriter) -> Result<(), ParquetError> {
        let definitions = Some(&self.definitions[..]);
        let repetitions = Some(&self.repetitions[..]);
        match chunk.untyped() {
            ColumnWriter::FloatColumnWriter(floats) => {
                floats.write_batch(&self.floats, definitions, repetitions)?
            }
            ColumnWriter::DoubleColumnWriter(doubles) => {
                doubles.write_batch(&self.doubles, definitions, repetitions)?
            }
            ColumnWriter::BoolColumnWriter(booleans) => {
                booleans.write_batch(&self.booleans, definitions, repetitions)?
            }
            ColumnWriter::Int64ColumnWriter(integers) => {
                integers.write_batch(&self.integers, definitions, repetitions)?
            }
            texts => get_typed_column_writer_mut::<ByteArrayType>(texts).write_batch(
                &self.texts,
                definitions,
                repetitions,
            )?,
        };
        chunk.close()
    }
}

/// Appends `value` to `leaves`, which are those of its type.
fn shred(
    leaves: &mut [Leaf],
    kind: &ColumnType,
    value: &Value,
    levels: Levels,
) -> Result<(), ParquetError> {
    match (kind, value) {
        (ColumnType::Text, Value::Text(text)) => leaves[0].push_text(levels, text),
        (ColumnType::Integer, Value::Integer(number)) => {
            leaves[0].push_levels(levels).integers.push(*number)
        }
        (ColumnType::Float, Value::Float(number)) => {
            leaves[0].push_levels(levels).floats.push(*number)
        }
        (ColumnType::Double, Value::Double(number)) => {
            leaves[0].push_levels(levels).doubles.push(*number)
        }
        (ColumnType::Boolean, Value::Boolean(value)) => {
            leaves[0].push_levels(levels).booleans.push(*value)
        }
        (ColumnType::List(_), Value::List(values)) if values.is_empty() => {
            push_absent(leaves, levels)
        }
        (ColumnType::List(element), Value::List(values)) => {
            for (index, value) in values.iter().enumerate() {
                shred(leaves, element, value, levels.element(index))?;
            }
        }
        (ColumnType::List(_), Value::Floats(vector)) if vector.values().len() == 0 => {
            push_absent(leaves, levels)
        }
        (ColumnType::List(element), Value::Floats(vector)) if **element == ColumnType::Float => {
            for (index, number) in vector.values().enumerate() {
                leaves[0].push_levels(levels.element(index)).floats.push(number);
            }
        }
        (ColumnType::Vector(length), Value::Floats(vector))
            if vector.values().len() == *length as usize =>
        {
            for (index, number) in vector.values().enumerate() {
                let element = levels.element(index);
                let present = Levels { definition: element.definition + 1, ..element };
                leaves[0].push_levels(present).floats.push(number);
            }
        }
        (ColumnType::Struct(fields), Value::Struct(values)) if fields.len() == values.len() => {
            let mut rest = leaves;
            for ((_, kind), value) in fields.iter().zip(values) {
                shred(take_leaves(&mut rest, kind), kind, value, levels)?;
            }
        }
        _ => return Err(ParquetError::General(format!("a value is not a {kind:?}"))),
    }
    Ok(())
}

/// Records a null or an empty list.
fn push_absent(leaves: &mut [Leaf], levels: Levels) {
    for leaf in leaves {
        leaf.push_levels(levels);
    }
}

/// Splits the leaves of a value of type `kind` off the front of `rest`.
fn take_leaves<'a>(rest: &mut &'a mut [Leaf], kind: &ColumnType) -> &'a mut [Leaf] {
    rest.split_off_mut(..leaf_count(kind)).expect("the leaves were made for this schema")
}

pub(crate) fn leaf_count(kind: &ColumnType) -> usize {
    match kind {
        ColumnType::List(element) => leaf_count(element),
        ColumnType::Struct(fields) => fields.iter().map(|(_, kind)| leaf_count(kind)).sum(),
        _ => 1,
    }
}

fn parquet_type(name: &str, kind: &ColumnType, repetition: Repetition) -> TypePtr {
    let scalar =
        |physical| Type::primitive_type_builder(name, physical).with_repetition(repetition);
    let group = Type::group_type_builder(name).with_repetition(repetition);
    let required = |name: &str, kind| parquet_type(name, kind, Repetition::REQUIRED);
    let built = match kind {
        ColumnType::Text => {
            scalar(PhysicalType::BYTE_ARRAY).with_logical_type(Some(LogicalType::String)).build()
        }
        ColumnType::Integer => scalar(PhysicalType::INT64).build(),
        ColumnType::Float => scalar(PhysicalType::FLOAT).build(),
        ColumnType::Double => scalar(PhysicalType::DOUBLE).build(),
        ColumnType::Boolean => scalar(PhysicalType::BOOLEAN).build(),
        ColumnType::Struct(fields) => {
            let fields = fields.iter().map(|(name, kind)| required(name, kind));
            group.with_fields(fields.collect()).build()
        }
        ColumnType::List(element) => list_type(name, repetition, required("element", element)),
        ColumnType::Vector(_) => {
            let element = parquet_type("element", &ColumnType::Float, Repetition::OPTIONAL);
            list_type(name, repetition, element)
        }
    };
    built.expect("every column type has a Parquet type").into()
}

fn list_type(name: &str, repetition: Repetition, element: TypePtr) -> Result<Type, ParquetError> {
    let list = Type::group_type_builder("list").with_repetition(Repetition::REPEATED);
    let list = list.with_fields(vec![element]).build()?;
    let group = Type::group_type_builder(name).with_repetition(repetition);
    let group = group.with_logical_type(Some(LogicalType::List));
    group.with_converted_type(ConvertedType::LIST).with_fields(vec![list.into()]).build()
}

pub(crate) struct ParquetEncoder {
    /// Its output is taken after each row group.
    writer: SerializedFileWriter<Vec<u8>>,
    /// In the order of the schema.
    leaves: Vec<Leaf>,
}

impl ParquetEncoder {
    pub(crate) fn new(schema: &Schema, model: &ModelKey) -> ParquetEncoder {
        let fields = schema.fields().map(|field| {
            let repetition =
                if field.is_nullable() { Repetition::OPTIONAL } else { Repetition::REQUIRED };
            parquet_type(field.name(), field.kind(), repetition)
        });
        let root = Type::group_type_builder("results").with_fields(fields.collect()).build();
        let root = Arc::new(root.expect("the schema is valid"));
        let descriptor = SchemaDescriptor::new(root.clone());
        let properties = Arc::new(properties(&descriptor, model));
        let writer = SerializedFileWriter::new(Vec::new(), root, properties);
        let mut encoder = ParquetEncoder {
            writer: writer.expect("writing to a Vec cannot fail"),
            leaves: descriptor.columns().iter().map(|_| Leaf::default()).collect(),
        };
        // With an Arrow schema, pyarrow hides the other metadata in the schema of a table.
        if schema.fields().any(|field| matches!(field.kind(), ColumnType::Vector(_))) {
            encoder.annotate(arrow_schema::KEY, arrow_schema::encode(schema));
        }
        encoder
    }

    /// Adds bytes before the next row group, which readers skip.
    pub(crate) fn embed(&mut self, bytes: &[u8]) {
        self.writer.write_all(bytes).expect("writing to a Vec cannot fail");
    }

    /// Adds a row to the current row group. After an error, the table cannot be completed.
    pub(crate) fn push(&mut self, schema: &Schema, cells: &Cells) -> Result<(), ParquetError> {
        let mut rest = &mut self.leaves[..];
        for field in schema.fields() {
            let kind = field.kind();
            let leaves = take_leaves(&mut rest, kind);
            let levels = Levels { definition: field.is_nullable().into(), ..Levels::default() };
            match cells.get(field) {
                Cell::Null if let ColumnType::Vector(length) = kind => (0..*length as usize)
                    .for_each(|index| push_absent(leaves, levels.element(index))),
                Cell::Null => push_absent(leaves, Levels::default()),
                Cell::Text(text) => leaves[0].push_text(levels, text),
                Cell::Value(_, value) => shred(leaves, kind, value, levels)?,
                Cell::Ranking(_, ranks) => shred(leaves, kind, &Value::List(ranks.into()), levels)?,
            }
        }
        Ok(())
    }

    /// Returns whether the current row group should end.
    pub(crate) fn is_full(&self) -> bool {
        self.leaves.iter().map(Leaf::bytes).sum::<usize>() >= ROW_GROUP_BYTES
    }

    /// Ends the current row group, and returns the next bytes of the file.
    pub(crate) fn end_row_group(&mut self) -> Result<Vec<u8>, ParquetError> {
        if self.leaves.iter().any(|leaf| leaf.bytes() > 0) {
            let mut group = self.writer.next_row_group()?;
            for leaf in &mut self.leaves {
                std::mem::take(leaf).write(group.next_column()?.expect("a chunk for each leaf"))?;
            }
            group.close()?;
        }
        self.take_output()
    }

    /// Adds an entry to the file's metadata.
    pub(crate) fn annotate(&mut self, key: &str, value: impl ToString) {
        self.writer.append_key_value_metadata(KeyValue::new(key.into(), value.to_string()));
    }

    /// Returns the last bytes of the file.
    pub(crate) fn finish(&mut self) -> Result<Vec<u8>, ParquetError> {
        let mut bytes = self.end_row_group()?;
        self.writer.finish()?;
        bytes.extend(self.take_output()?);
        Ok(bytes)
    }

    fn take_output(&mut self) -> Result<Vec<u8>, ParquetError> {
        self.writer.flush()?;
        Ok(std::mem::take(self.writer.inner_mut()))
    }
}

fn properties(schema: &SchemaDescriptor, model: &ModelKey) -> WriterProperties {
    let metadata = [("model", model.name.to_string()), ("digest", model.digest.to_string())];
    let metadata = metadata.map(|(key, value)| KeyValue::new(key.into(), value));
    let mut builder = WriterProperties::builder()
        .set_created_by(format!("{CREATED_BY} {}", env!("CARGO_PKG_VERSION")))
        .set_key_value_metadata(Some(metadata.into()))
        .set_compression(Compression::SNAPPY)
        // Page indexes would stay in memory until the footer is written.
        .set_statistics_enabled(EnabledStatistics::Chunk)
        .set_offset_index_disabled(true)
        .set_column_dictionary_enabled(Field::File.name().into(), false);
    for leaf in schema.columns().iter().filter(|leaf| leaf.physical_type() == PhysicalType::FLOAT) {
        let path = leaf.path().clone();
        builder = match leaf.max_rep_level() {
            // Scalars rarely repeat, and nobody filters by the elements of a list.
            0 => builder.set_column_dictionary_enabled(path, false),
            _ => builder.set_column_statistics_enabled(path, EnabledStatistics::None),
        };
    }
    builder.build()
}
