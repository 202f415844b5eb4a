//! The values of one row, and their encoding as [`RowBytes`].

use dlc_protocol::outcome::{Outcome, RowBytes};
use serde::{Deserialize, Serialize};

/// The value of one column in one row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Value {
    /// No value. It cannot occur inside a list or a struct.
    Null,
    /// A [`ColumnType::Text`](crate::ColumnType::Text).
    Text(String),
    /// A [`ColumnType::Integer`](crate::ColumnType::Integer).
    Integer(i64),
    /// A [`ColumnType::Float`](crate::ColumnType::Float).
    Float(f32),
    /// The elements of a list.
    List(Vec<Value>),
    /// The fields of a struct, in the order of its type.
    Struct(Vec<Value>),
    /// A list of floats, in less space than a [`Value::List`].
    Floats(Floats),
    /// A [`ColumnType::Double`](crate::ColumnType::Double).
    Double(f64),
    /// A [`ColumnType::Boolean`](crate::ColumnType::Boolean).
    Boolean(bool),
}

/// A vector of 32-bit floats, as their little-endian bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floats(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl Floats {
    /// Encodes `values` exactly.
    pub fn new(values: &[f32]) -> Floats {
        Floats(values.iter().flat_map(|value| value.to_le_bytes()).collect())
    }

    /// Iterates over the values.
    pub fn values(&self) -> impl ExactSizeIterator<Item = f32> {
        self.0.as_chunks().0.iter().copied().map(f32::from_le_bytes)
    }
}

/// The values of one row. A [`Column`](crate::Column) names its position here.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Record(pub Vec<Value>);

impl Record {
    /// Returns the value at `position`, which is null beyond the end.
    pub fn get(&self, position: usize) -> &Value {
        self.0.get(position).unwrap_or(&Value::Null)
    }

    /// Encodes the row. Nulls at its end take no space.
    pub fn encode(&self) -> Outcome {
        Outcome::Row(Record::encode_values(&self.0))
    }

    /// Like [`Record::encode`], for values that are not the outcome of a task.
    pub fn encode_values(values: &[Value]) -> RowBytes {
        let length = values.iter().rposition(|value| *value != Value::Null).map_or(0, |at| at + 1);
        RowBytes(dlc_protocol::encode(&&values[..length]).into())
    }

    /// The inverse of [`Record::encode_values`].
    pub fn decode_values(values: &RowBytes) -> Option<Record> {
        dlc_protocol::decode_large(&values.0).ok().map(Record)
    }

    /// Decodes the row of `outcome`.
    ///
    /// # Errors
    /// The message of the error row that it gets instead.
    pub fn decode(outcome: &Outcome) -> Result<Record, &str> {
        Record::decode_values(outcome.row()?).ok_or("the row is corrupt: compute it again")
    }
}
