//! The rows of a job that calls an endpoint: the fields of the answer, its tokens, and the
//! size of the image that the server has seen.
//!
//! No tensors are involved, so there is no [`Postprocessor`](super::Postprocessor).

use dlc_rows::{Column, ColumnType, Record, Schema, Value};
use dlc_types::job::OutputSpec;
use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::source::kept::KeptType;

use super::extras::FIRST_POSITION_MIN;

/// The columns with the tokens of a call, as its server has counted them.
pub const TOKEN_COLUMNS: [&str; 2] = ["input_tokens", "output_tokens"];
/// The columns with the size of the image in a call.
const SIZE_COLUMNS: [&str; 2] = ["sent_width", "sent_height"];
/// The names that no field of an answer may have.
pub const RESERVED_COLUMNS: [&str; 6] =
    ["file", "error", TOKEN_COLUMNS[0], TOKEN_COLUMNS[1], SIZE_COLUMNS[0], SIZE_COLUMNS[1]];
/// The position of the answer's first field in a row. The value of `--metadata` comes just before.
const FIRST_POSITION: usize = FIRST_POSITION_MIN + 1;

pub(super) fn schema(spec: &OutputSpec) -> Schema {
    let fields = spec.answer.iter().map(|(name, kind)| (name.as_str(), column_type(kind)));
    let sizes = if spec.has_sent_size { &SIZE_COLUMNS[..] } else { &[] };
    let counts = TOKEN_COLUMNS.iter().chain(sizes).map(|name| (*name, ColumnType::Integer));
    let mut columns = Vec::new();
    for (name, kind) in fields.chain(counts) {
        columns.push(Column::new(name, FIRST_POSITION + columns.len(), kind));
    }
    Schema::new(columns)
}

fn column_type(kind: &KeptType) -> ColumnType {
    let nullable = |kind| ColumnType::Optional(column_type(kind).into());
    match kind {
        KeptType::Boolean => ColumnType::Boolean,
        KeptType::Integer => ColumnType::Integer,
        KeptType::Double => ColumnType::Double,
        KeptType::List(element) => ColumnType::list(nullable(element)),
        KeptType::Struct(fields) => ColumnType::Struct(
            fields.iter().map(|(name, kind)| (name.clone(), nullable(kind))).collect(),
        ),
        // The only other type in a JSON Schema is null, which any column can hold.
        _ => ColumnType::Text,
    }
}

/// The values of [`TOKEN_COLUMNS`], if the server has reported them, and of [`SIZE_COLUMNS`].
pub type Counts = [Option<u64>; 4];

/// Returns the row of an answer with these `fields`.
pub fn row(fields: Vec<Value>, counts: Counts, metadata: Option<Value>) -> Outcome {
    Outcome::Row(encode(fields, counts, metadata))
}

/// Returns the error row of an answer that should have had this many `fields`.
pub fn error_row(reason: String, fields: usize, counts: Counts) -> Outcome {
    Outcome::BadAnswer { reason, values: encode(vec![Value::Null; fields], counts, None) }
}

fn encode(fields: Vec<Value>, counts: Counts, metadata: Option<Value>) -> RowBytes {
    let mut values = vec![Value::Null; FIRST_POSITION_MIN];
    values.push(metadata.unwrap_or(Value::Null));
    values.extend(fields);
    for count in counts {
        values.push(
            count.and_then(|count| count.try_into().ok()).map_or(Value::Null, Value::Integer),
        );
    }
    Record::encode_values(&values)
}
