//! Encodes rows as Parquet, one row group at a time.

use arrow_array::{RecordBatch, make_array};
use arrow_schema::{Schema as ArrowSchema, SchemaRef};
use dlc_types::encoding::binary::encoded_size;
use dlc_types::model::ModelKey;
use dlc_types::model::precision::Precision;
use dlc_types::source::kept::Slots;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::arrow::{
    ARROW_SCHEMA_META_KEY, ArrowSchemaConverter, ArrowWriter, encode_arrow_schema,
};
use parquet::basic::{Compression, Type as PhysicalType};
use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::schema::types::SchemaDescriptor;

use crate::arrow::arrays;
use crate::arrow::fields::Typing;
use crate::cells::Cells;
use crate::record::Value;
use crate::schema::{Field, Schema};

/// How the footer names the program that wrote the file, before its version.
pub(crate) const CREATED_BY: &str = "dlc version";
/// A row group ends when its rows have this many bytes.
const ROW_GROUP_BYTES: usize = 16 << 20;
/// Buffered rows are converted to Arrow arrays once there are this many.
const BATCH_ROWS: usize = 1024;
/// Buffered rows are converted to Arrow arrays once they have this many bytes.
const BATCH_BYTES: usize = 1 << 20;
/// Buffered rows are converted to Arrow arrays once their kept values take this many array elements
/// ([`Slots`]). `BATCH_BYTES` is not enough, because a null is tiny in a buffered row, but can take
/// many array elements.
const BATCH_SLOTS: usize = 1 << 20;

pub(crate) struct ParquetEncoder {
    /// The Parquet writer, which is created on first use. Its output is drained after each row
    /// group.
    writer: Option<ArrowWriter<Vec<u8>>>,
    /// Extra bytes to write after the file's four magic bytes. Parquet readers skip them.
    pub(crate) preamble: Vec<u8>,
    /// The schema with the types that Parquet stores, without the richer Arrow types of the
    /// metadata.
    plain: SchemaRef,
    metadata: Vec<(&'static str, String)>,
    precision: Precision,
    /// The rows that the Parquet writer does not have yet.
    batch: Vec<Vec<Value>>,
    batch_bytes: usize,
    batch_slots: usize,
    /// The number of Arrow array slots that a value of each field takes. Only the kept columns
    /// count.
    slots: Vec<Slots>,
    group_bytes: usize,
    /// Whether a vector's length has differed from its column's length. The file then declares
    /// variable-length lists.
    has_uneven_vectors: bool,
}

impl ParquetEncoder {
    pub(crate) fn new(schema: &Schema, model: &ModelKey) -> ParquetEncoder {
        let slots = schema.fields().map(|field| match field {
            Field::Kept(_, column) => column.kind.slots(),
            _ => Slots::default(),
        });
        let mut metadata =
            vec![("model", model.name.to_string()), ("digest", model.digest.to_string())];
        if model.precision == Precision::Half {
            metadata.push(("precision", "half".into()));
        }
        ParquetEncoder {
            writer: None,
            preamble: Vec::new(),
            plain: ArrowSchema::new(Typing::Plain.fields(schema)).into(),
            metadata,
            precision: model.precision,
            batch: Vec::new(),
            batch_bytes: 0,
            batch_slots: 0,
            slots: slots.collect(),
            group_bytes: 0,
            has_uneven_vectors: false,
        }
    }

    /// Adds a row to the current row group. After an error, the table cannot be completed.
    pub(crate) fn push(&mut self, schema: &Schema, cells: &Cells) -> Result<(), ParquetError> {
        self.has_uneven_vectors |= !cells.has_vector_lengths(schema);
        let row = Vec::from_iter(schema.fields().map(|field| cells.arrow_value(field)));
        let bytes = encoded_size(&row);
        for (value, slots) in row.iter().zip(&self.slots) {
            self.batch_slots += slots.with_elements(value.element_count());
        }
        self.batch.push(row);
        self.batch_bytes += bytes;
        self.group_bytes += bytes;
        if self.batch.len() >= BATCH_ROWS
            || self.batch_bytes >= BATCH_BYTES
            || self.batch_slots >= BATCH_SLOTS
        {
            self.write_batch()?;
        }
        Ok(())
    }

    /// Returns whether the current row group should end.
    pub(crate) fn is_full(&self) -> bool {
        self.group_bytes >= ROW_GROUP_BYTES
    }

    /// Ends the current row group, and returns the next bytes of the file.
    pub(crate) fn end_row_group(&mut self) -> Result<Vec<u8>, ParquetError> {
        self.write_batch()?;
        self.group_bytes = 0;
        self.writer()?.flush()?;
        self.take_output()
    }

    /// Adds an entry to the file's metadata.
    pub(crate) fn annotate(&mut self, key: &'static str, value: impl ToString) {
        self.metadata.push((key, value.to_string()));
    }

    /// Returns the last bytes of the file.
    pub(crate) fn finish(&mut self, schema: &Schema) -> Result<Vec<u8>, ParquetError> {
        self.write_batch()?;
        let mut fields = Typing::Declared.fields(schema).to_vec();
        for (index, field) in schema.fields().enumerate() {
            if self.has_uneven_vectors && matches!(field, Field::Column(_)) {
                fields[index] = self.plain.fields[index].clone();
            }
        }
        let mut declared = ArrowSchema::new(fields);
        if declared != *self.plain || !schema.kept.is_empty() {
            // If a file has an Arrow schema, pyarrow shows only the metadata inside that.
            for (key, value) in &self.metadata {
                declared.metadata.insert(*key, value);
            }
            self.annotate(ARROW_SCHEMA_META_KEY, encode_arrow_schema(&declared));
        }
        for (key, value) in std::mem::take(&mut self.metadata) {
            self.writer()?.append_key_value_metadata(KeyValue::new(key.into(), value));
        }
        self.writer()?.finish()?;
        self.take_output()
    }

    fn write_batch(&mut self) -> Result<(), ParquetError> {
        let rows = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        self.batch_slots = 0;
        let columns = self.plain.fields().iter().enumerate().map(|(index, field)| {
            let values = Vec::from_iter(rows.iter().map(|row| &row[index]));
            arrays::build(field.data_type(), &values).map(make_array)
        });
        let batch = RecordBatch::try_new(self.plain.clone(), columns.collect::<Result<_, _>>()?)?;
        self.writer()?.write(&batch)
    }

    fn writer(&mut self) -> Result<&mut ArrowWriter<Vec<u8>>, ParquetError> {
        if let Some(writer) = self.writer.take() {
            return Ok(self.writer.insert(writer));
        }
        let stored = ArrowSchemaConverter::new().schema_root("results").convert(&self.plain)?;
        let options = ArrowWriterOptions::new()
            .with_properties(properties(&stored, self.precision))
            .with_parquet_schema(stored)
            .with_skip_arrow_metadata(true);
        let mut writer =
            ArrowWriter::try_new_with_options(Vec::new(), self.plain.clone(), options)?;
        writer.write_all(&std::mem::take(&mut self.preamble))?;
        Ok(self.writer.insert(writer))
    }

    fn take_output(&mut self) -> Result<Vec<u8>, ParquetError> {
        let writer = self.writer()?;
        writer.sync()?;
        Ok(std::mem::take(writer.inner_mut()))
    }
}

fn properties(schema: &SchemaDescriptor, precision: Precision) -> WriterProperties {
    let mut builder = WriterProperties::builder()
        .set_created_by(format!("{CREATED_BY} {}", env!("CARGO_PKG_VERSION")))
        .set_compression(Compression::SNAPPY)
        // Page indexes would stay in memory until the footer is written.
        .set_statistics_enabled(EnabledStatistics::Chunk)
        .set_offset_index_disabled(true)
        .set_column_dictionary_enabled(Field::File.name().into(), false);
    for leaf in schema.columns().iter().filter(|leaf| leaf.physical_type() == PhysicalType::FLOAT) {
        let path = leaf.path().clone();
        let is_in_list = leaf.max_rep_level() > 0;
        // Floats rarely repeat, unless they have only 16 bits. A dictionary then halves the size of
        // embeddings.
        let repeats = is_in_list && precision == Precision::Half;
        builder = builder.set_column_dictionary_enabled(path.clone(), repeats);
        // Nobody filters by the floats in a list.
        if is_in_list {
            builder = builder.set_column_statistics_enabled(path, EnabledStatistics::None);
        }
    }
    builder.build()
}
