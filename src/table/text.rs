//! Encodes rows as CSV and as JSON.
//!
//! CSV flattens a ranking into numbered columns from the second rank on, because the best class is
//! already in the columns `label` and `confidence`.

use std::borrow::Cow;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_protocol::source::kept::{KeptType, TimeUnit};
use serde::ser::Error as _;
use serde::{Serialize, Serializer};

use crate::cells::{Cell, Cells};
use crate::kept_json::to_json;
use crate::record::Value;
use crate::schema::{ColumnType, Schema};

pub(crate) fn append_csv_row(buffer: &mut Vec<u8>, schema: &Schema, cells: &Cells) {
    let mut fields: Vec<Cow<[u8]>> = Vec::new();
    for field in schema.fields() {
        match cells.get(field) {
            Cell::Null => fields.push(Cow::default()),
            Cell::Text(text) => fields.push(text.as_bytes().into()),
            Cell::Value(column, Value::Float(number)) if column.is_exact => {
                fields.push(format!("{number:?}").into_bytes().into())
            }
            Cell::Value(_, value) => fields.push(csv_field(Some(value))),
            Cell::Kept(kind, value) => fields.push(kept_csv_field(kind, value)),
            Cell::Ranking(column, ranks) => {
                fields.extend(column.lower_ranks().map(|(rank, index, _)| match ranks.get(rank) {
                    Some(Value::Struct(values)) => csv_field(values.get(index)),
                    _ => Cow::default(),
                }))
            }
        }
    }
    append_csv_record(buffer, fields);
}

fn csv_field(value: Option<&Value>) -> Cow<'_, [u8]> {
    match value {
        Some(Value::Text(text)) if is_formula(text) => format!("'{text}").into_bytes().into(),
        Some(Value::Text(text)) => text.as_bytes().into(),
        Some(Value::Boolean(value)) => value.to_string().into_bytes().into(),
        Some(Value::Integer(number)) => number.to_string().into_bytes().into(),
        Some(Value::Float(number)) => format!("{number:.6}").into_bytes().into(),
        Some(Value::Double(number)) => number.to_string().into_bytes().into(),
        _ => Cow::default(),
    }
}

/// Formats a kept value as a CSV field. Lists, structs and maps are JSON. Text that looks like a
/// spreadsheet formula is not escaped, because joins with the dataset need the exact value.
fn kept_csv_field<'a>(kind: &KeptType, value: &'a Value) -> Cow<'a, [u8]> {
    if matches!(value, Value::Null | Value::Double(_)) {
        return csv_field(Some(value));
    }
    match to_json(kind, value) {
        Some(serde_json::Value::String(text)) => text.into_bytes().into(),
        json => json.map_or(Cow::default(), |json| json.to_string().into_bytes().into()),
    }
}

/// Detects CSV injection: an untrusted model may have labels that a spreadsheet would evaluate.
fn is_formula(text: &str) -> bool {
    let text = text.trim_start();
    text.starts_with('=') || text.starts_with(['+', '-', '@']) && text.contains(['(', '|'])
}

/// Removes the quote that [`csv_field`] puts before a formula.
pub(crate) fn unescape_formula(field: &str) -> &str {
    field.strip_prefix('\'').filter(|text| is_formula(text)).unwrap_or(field)
}

pub(crate) fn append_csv_record(buffer: &mut Vec<u8>, fields: Vec<impl AsRef<[u8]>>) {
    // The default capacity is much larger than a row.
    let mut writer = csv::WriterBuilder::new().buffer_capacity(256).from_writer(buffer);
    writer.write_record(fields).expect("writing to a Vec cannot fail");
    writer.flush().expect("writing to a Vec cannot fail");
}

/// A row that serializes as a JSON object with the columns in their order.
pub(crate) struct JsonRow<'a>(pub(crate) &'a Schema, pub(crate) &'a Cells<'a>);

impl Serialize for JsonRow<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let JsonRow(schema, cells) = self;
        serializer.collect_map(schema.fields().map(|field| (field.name(), cells.get(field))))
    }
}

impl Serialize for Cell<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self {
            Cell::Null => serializer.serialize_none(),
            Cell::Text(text) => serializer.serialize_str(text),
            Cell::Kept(kind, value) => match to_json(kind, value) {
                Some(json) => json.serialize(serializer),
                None => Err(S::Error::custom(format!("a value is not a {kind}"))),
            },
            Cell::Value(column, value) => JsonValue(&column.kind, value).serialize(serializer),
            Cell::Ranking(column, ranks) => {
                JsonValue(&column.kind, &Value::List(ranks.into())).serialize(serializer)
            }
        }
    }
}

/// A value with its type, which has the names of its fields.
struct JsonValue<'a>(&'a ColumnType, &'a Value);

impl Serialize for JsonValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self {
            JsonValue(ColumnType::Optional(_), Value::Null) => serializer.serialize_none(),
            JsonValue(ColumnType::Optional(kind), value) => {
                JsonValue(kind, value).serialize(serializer)
            }
            JsonValue(ColumnType::Text, Value::Text(text)) => serializer.serialize_str(text),
            JsonValue(ColumnType::Boolean, Value::Boolean(value)) => value.serialize(serializer),
            JsonValue(ColumnType::Integer, Value::Integer(number)) => number.serialize(serializer),
            JsonValue(ColumnType::Float, Value::Float(number)) => {
                serializer.serialize_f64((*number).into())
            }
            JsonValue(ColumnType::Double, Value::Double(number)) => number.serialize(serializer),
            JsonValue(ColumnType::Timestamp, time) => {
                let kind = KeptType::Timestamp(TimeUnit::Microsecond, None);
                Cell::Kept(&kind, time).serialize(serializer)
            }
            JsonValue(ColumnType::List(_) | ColumnType::Vector(_), Value::Floats(vector)) => {
                serializer.collect_seq(vector.values())
            }
            JsonValue(ColumnType::List(element), Value::List(values)) => {
                serializer.collect_seq(values.iter().map(|value| JsonValue(element, value)))
            }
            JsonValue(ColumnType::Struct(fields), Value::Struct(values)) => {
                let pairs = fields.iter().zip(values);
                let entries = pairs.map(|((name, kind), value)| (name, JsonValue(kind, value)));
                serializer.collect_map(entries)
            }
            JsonValue(ColumnType::Png, Value::Bytes(bytes)) => {
                let encoded = BASE64_STANDARD.encode(bytes);
                serializer.collect_map([("bytes", Some(encoded)), ("path", None)])
            }
            JsonValue(kind, _) => Err(S::Error::custom(format!("a value is not a {kind:?}"))),
        }
    }
}
