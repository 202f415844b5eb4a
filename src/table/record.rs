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
    /// A list of floats in half the space.
    UnitVector(UnitVector),
}

/// A vector of values from -1 to 1, as little-endian 16-bit fixed-point numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitVector(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl UnitVector {
    const SCALE: f32 = i16::MAX as f32;

    /// Rounds `values`. Those outside -1 to 1 saturate.
    pub fn quantize(values: &[f32]) -> UnitVector {
        let quantize = |value: &f32| ((value * Self::SCALE).round() as i16).to_le_bytes();
        UnitVector(values.iter().flat_map(quantize).collect())
    }

    /// Iterates over the values.
    pub fn values(&self) -> impl ExactSizeIterator<Item = f32> {
        let (values, _) = self.0.as_chunks();
        values.iter().map(|value| f32::from(i16::from_le_bytes(*value)) * Self::SCALE.recip())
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
        let length = self.0.iter().rposition(|value| *value != Value::Null).map_or(0, |at| at + 1);
        Outcome::Row(RowBytes(dlc_protocol::encode(&&self.0[..length]).into()))
    }

    /// Decodes the row of `outcome`.
    ///
    /// # Errors
    /// The message of the error row that it gets instead.
    pub fn decode(outcome: &Outcome) -> Result<Record, &str> {
        let values = dlc_protocol::decode_large(&outcome.row()?.0);
        values.map(Record).map_err(|_| "the row is corrupt: compute it again")
    }
}
