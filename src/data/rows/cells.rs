//! What a table shows in each column of one row, whatever its format.

use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::source::kept::KeptType;

use crate::record::{Record, Value};
use crate::schema::{Column, ColumnType, Field, Schema};

/// The content of one column in one row.
#[derive(Clone, Copy)]
pub(crate) enum Cell<'a> {
    Null,
    /// The name of the input, or its error.
    Text(&'a str),
    /// A non-null value of a column of model results.
    Value(&'a Column, &'a Value),
    /// The top-k entries that this column shows, best first.
    Ranking(&'a Column, &'a [Value]),
    /// A kept value, with the type of its column.
    Kept(&'a KeptType, &'a Value),
}

/// One decoded row: the input's name, the model's results (`record`) or the error, and the `kept`
/// values.
pub(crate) struct Cells<'a> {
    file: &'a str,
    record: Record,
    kept: Record,
    error: Option<&'a str>,
}

impl<'a> Cells<'a> {
    pub(crate) fn new(file: &'a str, outcome: &'a Outcome, kept: Option<&RowBytes>) -> Cells<'a> {
        let record = Record::decode(outcome);
        let error = record.as_ref().err().copied();
        let kept = kept.and_then(Record::decode_values).unwrap_or_default();
        let record = match outcome {
            Outcome::BadAnswer { values, .. } => Record::decode_values(values),
            _ => record.ok(),
        };
        Cells { file, record: record.unwrap_or_default(), kept, error }
    }

    pub(crate) fn get<'b>(&'b self, field: Field<'b>) -> Cell<'b> {
        match field {
            Field::File => Cell::Text(self.file),
            Field::Error => self.error.map_or(Cell::Null, Cell::Text),
            Field::Kept(position, column) => Cell::Kept(&column.kind, self.kept.get(position)),
            Field::Column(column) => match (self.record.get(column.position), column.ranks) {
                (Value::List(all), Some(ranks)) => {
                    Cell::Ranking(column, &all[..all.len().min(ranks)])
                }
                (Value::Null, Some(_)) => Cell::Ranking(column, &[]),
                (Value::Null, None) => Cell::Null,
                (value, _) => Cell::Value(column, value),
            },
        }
    }

    /// Returns what the Arrow array of a column holds for this row.
    pub(crate) fn arrow_value(&self, field: Field) -> Value {
        match (self.get(field), field) {
            // pyarrow cannot read a null list of a fixed size, so its elements are null instead.
            (Cell::Null, Field::Column(Column { kind: ColumnType::Vector(length), .. })) => {
                Value::List(vec![Value::Null; *length as usize])
            }
            (Cell::Null, _) => Value::Null,
            (Cell::Text(text), _) => Value::Text(text.into()),
            (Cell::Value(column, value), _) => with_image_structs(&column.kind, value),
            (Cell::Kept(_, value), _) => value.clone(),
            (Cell::Ranking(_, ranks), _) => Value::List(ranks.into()),
        }
    }

    /// Returns whether each vector has the length that `schema` declares.
    pub(crate) fn has_vector_lengths(&self, schema: &Schema) -> bool {
        schema.columns.iter().all(|column| match (&column.kind, self.record.get(column.position)) {
            (ColumnType::Vector(length), Value::Floats(floats)) => {
                floats.values().len() == *length as usize
            }
            _ => true,
        })
    }
}

/// Copies `value`, and turns each [`ColumnType::Png`] in it into a struct of `bytes` and `path`.
fn with_image_structs(kind: &ColumnType, value: &Value) -> Value {
    match (kind, value) {
        (_, Value::Null) => Value::Null,
        (ColumnType::Png, _) => Value::Struct(vec![value.clone(), Value::Null]),
        (ColumnType::Optional(kind), _) => with_image_structs(kind, value),
        (ColumnType::Struct(fields), Value::Struct(values)) => {
            let pairs = fields.iter().zip(values);
            Value::Struct(pairs.map(|((_, kind), value)| with_image_structs(kind, value)).collect())
        }
        _ => value.clone(),
    }
}
