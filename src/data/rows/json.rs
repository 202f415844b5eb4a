//! Encodes rows as JSON.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_types::source::kept::{KeptType, TimeUnit};
use serde::ser::Error as _;
use serde::{Serialize, Serializer};

use crate::cells::{Cell, Cells};
use crate::kept_json::to_json;
use crate::record::Value;
use crate::schema::{ColumnType, Schema};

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
pub(crate) struct JsonValue<'a>(pub(crate) &'a ColumnType, pub(crate) &'a Value);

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
