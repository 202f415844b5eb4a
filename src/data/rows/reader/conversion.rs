//! Converts a value as a file has it to the value of a column of results.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::record::{Floats, Value};
use crate::schema::ColumnType;

/// Converts `value`, which has the form of a kept value, to the type `kind`. Returns `None` if that
/// is impossible.
pub(super) fn convert(kind: &ColumnType, value: &Value) -> Option<Value> {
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
