//! Decodes the rows that [`parquet_encoder`](crate::parquet_encoder) has encoded.
//!
//! The decoder of Parquet trusts the sizes in a file, so a node calls this only in a sandbox.

use arrow_array::RecordBatch;
use dlc_types::outcome::Outcome;
use dlc_types::row::Row;
use dlc_types::source::kept::{KeptColumn, SLOTS_MAX};
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::errors::ParquetError;
use parquet::file::metadata::ParquetMetaDataReader;

use crate::arrow::file_schema::FileSchema;
use crate::arrow::values::{kept_value, result_value};
use crate::record::{Record, Value};
use crate::schema::{Field, Schema};

/// At most this many rows become arrays at once.
const BATCH_ROWS_MAX: usize = 1024;

/// Why a Parquet file cannot be decoded into result rows.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The file is not valid Parquet.
    #[error(transparent)]
    Parquet(#[from] ParquetError),
    /// The file's columns or their values do not match the schema.
    #[error("it has other columns than the job")]
    OtherColumns,
}

/// Decodes a table with this `schema`. The columns do not hold a row's `index`, `truth` and
/// `identity`, so these fields are 0 or `None`.
///
/// # Errors
/// The file is damaged, or has another schema.
pub fn decode_parquet(schema: &Schema, file: Vec<u8>) -> Result<Vec<Row>, DecodeError> {
    let file = bytes::Bytes::from(file);
    let reading = FileSchema::new(ParquetMetaDataReader::new().parse_and_finish(&file)?)?.reading;
    let names = reading.schema().fields().iter().map(|field| field.name().as_str());
    if !names.eq(schema.fields().map(Field::name)) {
        return Err(DecodeError::OtherColumns);
    }
    let mut rows = Vec::new();
    // Long lists of null structs are small in the file, and large as arrays. So the batch is
    // limited by its array elements, or slots.
    let row_slots = schema.kept.iter().map(KeptColumn::slots_max).fold(1, usize::saturating_add);
    let batch_rows = (SLOTS_MAX / row_slots).clamp(1, BATCH_ROWS_MAX);
    let reader = ParquetRecordBatchReaderBuilder::new_with_metadata(file, reading);
    for batch in reader.with_batch_size(batch_rows).build()? {
        let batch = batch.map_err(ParquetError::from)?;
        for row in 0..batch.num_rows() {
            rows.push(decode_row(schema, &batch, row).ok_or(DecodeError::OtherColumns)?);
        }
    }
    Ok(rows)
}

fn decode_row(schema: &Schema, batch: &RecordBatch, row: usize) -> Option<Row> {
    let mut file = None;
    let mut error = None;
    let mut values = Vec::new();
    let mut kept = Vec::new();
    for (field, array) in schema.fields().zip(batch.columns()) {
        match field {
            Field::File => file = kept_value(array, row)?.to_text(),
            Field::Error => error = kept_value(array, row)?.to_text(),
            Field::Column(column) => {
                values.resize(values.len().max(column.position + 1), Value::Null);
                values[column.position] = result_value(&column.kind, array, row)?;
            }
            Field::Kept(..) => kept.push(kept_value(array, row)?),
        }
    }
    let has_counts = values.iter().any(|value| matches!(value, Value::Integer(_)));
    let outcome = match error {
        None => Record(values).encode(),
        Some(reason) if has_counts => {
            Outcome::BadAnswer { reason, values: Record::encode_values(&values) }
        }
        Some(reason) => Outcome::Error(reason),
    };
    Some(Row {
        index: 0,
        file: file?,
        truth: None,
        kept: (!kept.is_empty()).then(|| Record::encode_values(&kept)),
        outcome,
        identity: None,
    })
}
