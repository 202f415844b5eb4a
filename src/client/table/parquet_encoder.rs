//! Encodes rows as Parquet, one row group at a time.
//!
//! Nulls and lists are expressed by definition and repetition levels, as in Melnik et al., "Dremel:
//! Interactive Analysis of Web-Scale Datasets", 2010, section 4.1. Using the column writers
//! directly avoids a dependency on Arrow.

use std::sync::Arc;

use dlc_protocol::scheduler::ModelKey;
use parquet::basic::Compression;
use parquet::column::writer::{ColumnWriter, get_typed_column_writer_mut};
use parquet::data_type::{ByteArray, ByteArrayType};
use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::ColumnPath;

use super::{Cells, Schema, provenance};

/// How the footer names the program that wrote the file, before its version.
const CREATED_BY: &str = "dlc version";
/// A row group ends when it takes about this much memory.
const ROW_GROUP_BYTES: usize = 32 << 20;

const BASIC_FIELDS: &str = "
    required binary file (STRING);
    optional binary label (STRING);
    optional float confidence;
    optional binary error (STRING);";
const TOP_FIELD: &str = "
    required group top (LIST) {
        repeated group list {
            required group element { required binary label (STRING); required float confidence; }
        }
    }";
const EMBEDDING_FIELD: &str = "
    optional group embedding (LIST) { repeated group list { required float element; } }";

#[derive(Clone, Copy)]
enum Cell<'a> {
    Text(&'a str),
    Float(f32),
}

/// The buffered values of one leaf column. Only one of `texts` and `floats` is used.
#[derive(Default)]
struct Column {
    /// The definition level of a value that is present.
    definition_max: i16,
    is_list: bool,
    texts: Vec<ByteArray>,
    floats: Vec<f32>,
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
    text_bytes: usize,
}

impl Column {
    /// Appends the values of one row. Without any, the outermost level that can be absent is: the
    /// row has a null, or an empty list if that is required.
    fn push<'a>(&mut self, cells: impl IntoIterator<Item = Cell<'a>>) {
        let start = self.definitions.len();
        for cell in cells {
            match cell {
                Cell::Text(text) => {
                    self.text_bytes += text.len();
                    self.texts.push(text.into());
                }
                Cell::Float(number) => self.floats.push(number),
            }
            self.definitions.push(self.definition_max);
        }
        if self.definitions.len() == start {
            self.definitions.push(0);
        }
        if self.is_list {
            self.repetitions.push(0);
            self.repetitions.resize(self.definitions.len(), 1);
        }
    }

    fn bytes(&self) -> usize {
        let levels = size_of_val(&self.definitions[..]) + size_of_val(&self.repetitions[..]);
        self.text_bytes + size_of_val(&self.texts[..]) + size_of_val(&self.floats[..]) + levels
    }

    /// Moves the values into a column chunk.
    fn drain_into(&mut self, mut chunk: SerializedColumnWriter) -> Result<(), ParquetError> {
        let definitions = Some(&self.definitions[..]).filter(|_| self.definition_max > 0);
        let repetitions = Some(&self.repetitions[..]).filter(|_| self.is_list);
        match chunk.untyped() {
            ColumnWriter::FloatColumnWriter(floats) => {
                floats.write_batch(&self.floats, definitions, repetitions)?
            }
            texts => get_typed_column_writer_mut::<ByteArrayType>(texts).write_batch(
                &self.texts,
                definitions,
                repetitions,
            )?,
        };
        let Column { definition_max, is_list, .. } = *self;
        *self = Column { definition_max, is_list, ..Column::default() };
        chunk.close()
    }
}

pub(super) struct ParquetEncoder {
    /// Its output is taken after each row group.
    writer: SerializedFileWriter<Vec<u8>>,
    /// In the order of the schema's leaves.
    columns: Vec<Column>,
}

impl ParquetEncoder {
    pub(super) fn new(schema: &Schema, model: &ModelKey) -> ParquetEncoder {
        let mut fields = String::from(BASIC_FIELDS);
        fields.extend(schema.top.map(|_| TOP_FIELD));
        fields.extend(schema.has_embedding.then_some(EMBEDDING_FIELD));
        let constant = |(name, _): &(&str, String)| format!(" required binary {name} (STRING);");
        fields.extend(schema.constants.iter().map(constant));
        let root = parse_message_type(&format!("message results {{ {fields} }}"));
        let root = Arc::new(root.expect("the schema is valid"));
        let writer = SerializedFileWriter::new(Vec::new(), root, Arc::new(properties(model)));
        let writer = writer.expect("writing to a Vec cannot fail");
        let columns = writer.schema_descr().columns().iter().map(|leaf| Column {
            definition_max: leaf.max_def_level(),
            is_list: leaf.max_rep_level() > 0,
            ..Column::default()
        });
        ParquetEncoder { columns: columns.collect(), writer }
    }

    /// Adds a row to the current row group.
    pub(super) fn push(&mut self, schema: &Schema, file: &str, cells: &Cells) {
        let mut columns = self.columns.iter_mut();
        let mut next = || columns.next().expect("the encoder was made for this schema");
        let labels = cells.labels.iter().map(|(label, _)| Cell::Text(label));
        let confidences = cells.labels.iter().map(|(_, confidence)| Cell::Float(*confidence));
        next().push([Cell::Text(file)]);
        next().push(labels.clone().take(1));
        next().push(confidences.clone().take(1));
        next().push(cells.error.map(Cell::Text));
        if schema.top.is_some() {
            next().push(labels);
            next().push(confidences);
        }
        if schema.has_embedding {
            next().push(cells.embedding.iter().flatten().copied().map(Cell::Float));
        }
        for (_, value) in &schema.constants {
            next().push([Cell::Text(value)]);
        }
    }

    /// Returns whether the current row group should end.
    pub(super) fn is_full(&self) -> bool {
        self.columns.iter().map(Column::bytes).sum::<usize>() >= ROW_GROUP_BYTES
    }

    /// Ends the current row group, and returns the next bytes of the file.
    pub(super) fn end_row_group(&mut self) -> Result<Vec<u8>, ParquetError> {
        if self.columns.iter().any(|column| column.bytes() > 0) {
            let mut group = self.writer.next_row_group()?;
            for column in &mut self.columns {
                column.drain_into(group.next_column()?.expect("a chunk for each leaf"))?;
            }
            group.close()?;
        }
        self.take_output()
    }

    /// Returns the last bytes of the file.
    pub(super) fn finish(&mut self) -> Result<Vec<u8>, ParquetError> {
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

fn properties(model: &ModelKey) -> WriterProperties {
    let metadata = provenance(model).map(|(key, value)| KeyValue::new(key.into(), value));
    let embedding = ColumnPath::new(["embedding", "list", "element"].map(String::from).into());
    WriterProperties::builder()
        .set_created_by(format!("{CREATED_BY} {}", env!("CARGO_PKG_VERSION")))
        .set_key_value_metadata(Some(metadata.into()))
        .set_compression(Compression::SNAPPY)
        // Page indexes would stay in memory until the footer is written.
        .set_statistics_enabled(EnabledStatistics::Chunk)
        .set_offset_index_disabled(true)
        .set_column_dictionary_enabled("file".into(), false)
        .set_column_dictionary_enabled("confidence".into(), false)
        .set_column_statistics_enabled(embedding, EnabledStatistics::None)
        .build()
}
