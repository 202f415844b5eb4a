//! Converts a value as a file has it to the value of a column of results.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value as Json;

use crate::record::{Floats, Value};
use crate::schema::{Column, ColumnType};

/// Converts the `value` that a file has in `column`. Returns `None` if that is impossible.
pub(super) fn convert_cell(column: &Column, value: &Value) -> Option<Value> {
    match (&column.kind, value) {
        (ColumnType::Struct(_), Value::Null) => Some(Value::Null),
        (_, Value::Text(_)) if column.is_untyped => Some(value.clone()),
        _ if column.is_untyped => Some(Value::Text(to_json(value).to_string())),
        (kind, _) => convert(kind, value),
    }
}

/// Converts what JSON can hold. Bytes and times become null.
fn to_json(value: &Value) -> Json {
    match value {
        Value::List(values) => values.iter().map(to_json).collect(),
        Value::Fields(fields) => {
            fields.iter().map(|(name, field)| (name, to_json(field))).collect()
        }
        Value::Text(text) => text.as_str().into(),
        Value::Boolean(flag) => (*flag).into(),
        _ => match value.to_integer().and_then(serde_json::Number::from_i128) {
            Some(integer) => integer.into(),
            None => value.to_float().into(),
        },
    }
}

/// Converts `value`, which has the form of a kept value, to the type `kind`. Returns `None` if that
/// is impossible.
fn convert(kind: &ColumnType, value: &Value) -> Option<Value> {
    Some(match (kind, value) {
        (ColumnType::Optional(_), Value::Null) => Value::Null,
        (ColumnType::Optional(kind), _) => convert(kind, value)?,
        (ColumnType::Text, _) => Value::Text(value.to_text()?),
        // pandas turns a column of integers into floats if it has a null, and writes them to CSV as
        // in `640.0`.
        (ColumnType::Integer, _) => {
            let text = value.to_text()?;
            Value::Integer(text.strip_suffix(".0").unwrap_or(&text).parse().ok()?)
        }
        (ColumnType::Float, _) => Value::Float(to_float(value)?),
        (ColumnType::List(element), Value::List(values)) if **element == ColumnType::Float => {
            let floats: Option<Vec<f32>> = values.iter().map(to_float).collect();
            Value::Floats(Floats::new(&floats?))
        }
        (ColumnType::List(element), Value::List(values)) => {
            Value::List(values.iter().map(|value| convert(element, value)).collect::<Option<_>>()?)
        }
        (ColumnType::Struct(fields), Value::Fields(_)) => {
            let mut values = Vec::new();
            for (index, (name, kind)) in fields.iter().enumerate() {
                values.push(convert(kind, value.field(index, name)?)?);
            }
            Value::Struct(values)
        }
        (ColumnType::Png, Value::Fields(_)) => match value.field(0, "bytes")? {
            Value::Text(encoded) => Value::Bytes(BASE64_STANDARD.decode(encoded).ok()?),
            bytes => Value::Bytes(bytes.bytes()?.into()),
        },
        _ => return None,
    })
}

/// Returns a finite number, which CSV has as text.
fn to_float(value: &Value) -> Option<f32> {
    let number = match value {
        Value::Text(text) => text.parse().ok()?,
        _ => value.to_float()? as f32,
    };
    number.is_finite().then_some(number)
}
