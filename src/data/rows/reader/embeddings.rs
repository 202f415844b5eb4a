//! Reads the embeddings of a Parquet table. It copies whole vectors, which is many times faster
//! than the conversion of single values in [`TableReader::rows`](super::TableReader::rows).

use arrow_array::cast::AsArray as _;
use arrow_array::types::{Float32Type, Float64Type};
use arrow_array::{Array, RecordBatch};

use super::{ReadError, read_error, read_file};
use crate::arrow::values::kept_value;
use crate::record::Value;

/// The columns that [`to_rows`] needs.
pub(super) const COLUMNS: [&str; 3] = ["file", "error", "embedding"];

/// One row of a table of embeddings.
#[derive(Clone, Debug, PartialEq)]
pub struct EmbeddingRow {
    /// The name of the image.
    pub file: String,
    /// The image's true label. A Parquet file has none, so the caller fills this in.
    pub truth: Option<String>,
    /// The version of the image, which the caller fills in likewise.
    pub identity: Option<dlc_types::parts::Identity>,
    /// The values of the further columns that were asked for.
    pub kept: Vec<Value>,
    /// At least one value, of which all are finite. Or the message of an error row.
    pub embedding: Result<Vec<f32>, String>,
}

/// Converts a `batch` with the [`COLUMNS`] and the columns `kept`. It begins after `rows_before`
/// rows of its file.
pub(super) fn to_rows(
    batch: &RecordBatch,
    kept: &[String],
    rows_before: u64,
) -> Result<Vec<EmbeddingRow>, ReadError> {
    let [files, errors, embeddings] = COLUMNS
        .map(|name| batch.column_by_name(name).expect("the reader has selected these columns"));
    let mut rows = Vec::with_capacity(batch.num_rows());
    for index in 0..batch.num_rows() {
        let row = rows_before.saturating_add(index as u64 + 1);
        let invalid = |column: &str| ReadError::InvalidValue { row, column: column.into() };
        let file = kept_value(files, index).as_ref().and_then(read_file);
        let error = kept_value(errors, index).as_ref().and_then(read_error);
        let embedding = match error.ok_or_else(|| invalid("error"))? {
            Some(message) => Err(message),
            None => Ok(read_vector(embeddings, index).ok_or_else(|| invalid("embedding"))?),
        };
        let mut values = Vec::with_capacity(kept.len());
        for name in kept {
            let value = batch.column_by_name(name).and_then(|column| kept_value(column, index));
            values.push(value.ok_or_else(|| invalid(name))?);
        }
        rows.push(EmbeddingRow {
            kept: values,
            file: file.ok_or_else(|| invalid("file"))?,
            truth: None,
            identity: None,
            embedding,
        });
    }
    Ok(rows)
}

fn read_vector(column: &dyn Array, index: usize) -> Option<Vec<f32>> {
    let list = column.as_list_opt::<i32>().filter(|lists| lists.is_valid(index))?.value(index);
    if list.is_empty() || list.null_count() > 0 {
        return None;
    }
    let vector = match list.as_primitive_opt::<Float32Type>() {
        Some(floats) => floats.values().to_vec(),
        // Python's floats have 64 bits, so a table that a script has rewritten may have those.
        None => {
            let doubles = list.as_primitive_opt::<Float64Type>()?.values();
            doubles.iter().map(|value| *value as f32).collect()
        }
    };
    // Without an early exit, the loop is vectorized.
    let is_finite = vector.iter().fold(true, |is_finite, value| is_finite & value.is_finite());
    is_finite.then_some(vector)
}
