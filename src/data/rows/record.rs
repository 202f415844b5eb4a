//! The values of one row, and their encoding as [`RowBytes`].

use dlc_types::outcome::{Outcome, RowBytes};
use dlc_types::source::kept::Extent;
use serde::{Deserialize, Serialize};

/// The value of one column in one row.
///
/// A kept value must stay valid if another shard widens the type of its column. So its variant does
/// not depend on the exact type: integers and dates (in days) are `Integer`, floats are `Double`,
/// structs are `Fields`, and a map is a `List` of `Struct`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Value {
    /// A null. Inside a list or a struct, it occurs only in optional fields and in kept values.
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
    /// A 64-bit float.
    Double(f64),
    /// True or false.
    Boolean(bool),
    /// An integer that is too large for [`Value::Integer`].
    Unsigned(u64),
    /// An exact number, such as `-1.50`.
    Decimal(String),
    /// A duration, or the time since midnight or since 1970.
    Nanoseconds(i128),
    /// Binary data.
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The fields of a struct by name. Omitted fields are null.
    Fields(Vec<(String, Value)>),
}

impl Default for &Value {
    fn default() -> Self {
        &Value::Null
    }
}

impl Value {
    /// Returns the magnitude of the integers and times in this value, and the length of its lists.
    pub fn extent(&self) -> Extent {
        self.scalar_extent().merge(Extent::of_elements(self.element_count()))
    }

    /// Counts the elements of all lists in this value, at any depth.
    pub(crate) fn element_count(&self) -> usize {
        match self {
            Value::List(elements) => elements.iter().map(|value| 1 + value.element_count()).sum(),
            Value::Struct(values) => values.iter().map(Value::element_count).sum(),
            Value::Fields(fields) => fields.iter().map(|(_, value)| value.element_count()).sum(),
            Value::Floats(floats) => floats.values().len(),
            _ => 0,
        }
    }

    fn scalar_extent(&self) -> Extent {
        let include = |extent: Extent, value: &Value| extent.merge(value.scalar_extent());
        match self {
            Value::Nanoseconds(time) => Extent::of_time(*time),
            Value::List(values) | Value::Struct(values) => {
                values.iter().fold(Extent::default(), include)
            }
            Value::Fields(fields) => {
                fields.iter().map(|(_, value)| value).fold(Extent::default(), include)
            }
            _ => Extent::of_integer(self.to_integer().unwrap_or(0)),
        }
    }

    /// Returns a text, number or boolean from the dataset as text, or `None` for any other value.
    pub fn to_text(&self) -> Option<String> {
        Some(match self {
            Value::Text(text) | Value::Decimal(text) => text.clone(),
            Value::Double(number) => number.to_string(),
            Value::Boolean(value) => value.to_string(),
            _ => self.to_integer()?.to_string(),
        })
    }

    pub(crate) fn to_integer(&self) -> Option<i128> {
        match *self {
            Value::Integer(number) => Some(number.into()),
            Value::Unsigned(number) => Some(number.into()),
            _ => None,
        }
    }

    pub(crate) fn to_float(&self) -> Option<f64> {
        match self {
            Value::Float(number) => Some((*number).into()),
            Value::Double(number) => Some(*number),
            Value::Decimal(digits) => digits.parse().ok(),
            _ => Some(self.to_integer()? as f64),
        }
    }

    /// Formats an integer or a decimal with exactly `scale` digits after the point. Returns `None`
    /// if that would drop digits.
    pub(crate) fn to_decimal(&self, scale: u8) -> Option<String> {
        let scale = usize::from(scale);
        let text = self.to_text()?;
        let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
        let point = if scale == 0 { "" } else { "." };
        (fraction.len() <= scale).then(|| format!("{whole}{point}{fraction:0<scale$}"))
    }

    pub(crate) fn bytes(&self) -> Option<&[u8]> {
        match self {
            Value::Text(text) => Some(text.as_bytes()),
            Value::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }

    pub(crate) fn elements(&self) -> &[Value] {
        if let Value::List(elements) = self { elements } else { &[] }
    }

    /// Returns a field of this struct value: by `index` from a `Struct`, or by `name` from
    /// `Fields`.
    pub(crate) fn field(&self, index: usize, name: &str) -> Option<&Value> {
        match self {
            Value::Struct(values) => values.get(index),
            Value::Fields(fields) => {
                let mut likeliest_first = fields.get(index).into_iter().chain(fields);
                let found = likeliest_first.find(|(known, _)| known == name);
                Some(found.map_or(&Value::Null, |(_, value)| value))
            }
            _ => None,
        }
    }
}

/// A vector of 32-bit floats, as their little-endian bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floats(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl Floats {
    /// Encodes `values` exactly.
    pub fn new(values: &[f32]) -> Floats {
        const { assert!(cfg!(target_endian = "little"), "the stored bytes are little-endian") };
        Floats(bytemuck::cast_slice(values).into())
    }

    /// Iterates over the values.
    pub fn values(&self) -> impl ExactSizeIterator<Item = f32> {
        self.0.as_chunks().0.iter().copied().map(f32::from_le_bytes)
    }
}

/// The values of one row, indexed by [`Column::position`](crate::Column::position).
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

    /// Encodes `values` without wrapping them in an [`Outcome`]. Trailing nulls take no space.
    pub fn encode_values(values: &[Value]) -> RowBytes {
        let length = values.iter().rposition(|value| *value != Value::Null).map_or(0, |at| at + 1);
        RowBytes(dlc_types::encode(&&values[..length]).into())
    }

    /// Decodes the result of [`Record::encode_values`]. Returns `None` if the bytes are corrupt.
    pub fn decode_values(values: &RowBytes) -> Option<Record> {
        dlc_types::decode_large(&values.0).ok().map(Record)
    }

    /// Decodes the row of `outcome`.
    ///
    /// # Errors
    /// The outcome is an error, or its row is corrupt. Returns the message for the error row.
    pub fn decode(outcome: &Outcome) -> Result<Record, &str> {
        Record::decode_values(outcome.row()?).ok_or("the row is corrupt: compute it again")
    }
}
