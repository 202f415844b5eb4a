//! Renders [kept values](dlc_types::source::kept) for CSV and JSON Lines. What JSON has no type
//! for becomes a string.

use base64::Engine as _;
use dlc_types::source::kept::{KeptType, Representation};
use jiff::SignedDuration;
use jiff::civil::DateTime;
use serde_json::Value as Json;

use crate::arrow::file_schema::UUID_EXTENSION;
use crate::record::Value;

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const DAY_NANOSECONDS: i128 = 86_400_000_000_000;

/// Converts a kept value to JSON. Returns `None` if `value` does not fit the type `kind`.
pub(crate) fn to_json(kind: &KeptType, value: &Value) -> Option<Json> {
    Some(match (kind, value) {
        (_, Value::Null) => Json::Null,
        (KeptType::Represented(Representation::Extension { name, .. }, _), Value::Bytes(bytes))
            if name == UUID_EXTENSION && bytes.len() == 16 =>
        {
            format_uuid(bytes).into()
        }
        (KeptType::Represented(_, inner), _) => to_json(inner, value)?,
        (KeptType::Text, Value::Text(text)) => text.as_str().into(),
        (KeptType::Boolean, Value::Boolean(value)) => (*value).into(),
        (KeptType::Integer | KeptType::ShortInteger(_) | KeptType::Unsigned(_), _) => {
            serde_json::Number::from_i128(value.to_integer()?)?.into()
        }
        (KeptType::Double | KeptType::ShortFloat(_), _) => value.to_float()?.into(),
        (KeptType::Decimal { scale, .. }, _) => value.to_decimal(*scale)?.into(),
        (KeptType::Binary | KeptType::FixedBinary(_), _) => {
            base64::engine::general_purpose::STANDARD.encode(value.bytes()?).into()
        }
        (KeptType::Date, _) => format_time(kind, value.to_integer()? * DAY_NANOSECONDS)?.into(),
        (_, Value::Nanoseconds(time)) => format_time(kind, *time)?.into(),
        (KeptType::List(element), Value::List(values)) => {
            values.iter().map(|value| to_json(element, value)).collect::<Option<_>>()?
        }
        // Keys need not be text, nor distinct, so each entry is a pair.
        (KeptType::Map(kinds), Value::List(entries)) => {
            let side =
                |entry: &Value, index: usize| to_json(&kinds[index], entry.field(index, "")?);
            let pairs = entries.iter().map(|entry| Some(vec![side(entry, 0)?, side(entry, 1)?]));
            pairs.collect::<Option<_>>()?
        }
        (KeptType::Struct(fields), _) => {
            let members = fields.iter().enumerate().map(|(index, (name, kind))| {
                Some((name.clone(), to_json(kind, value.field(index, name)?)?))
            });
            members.collect::<Option<_>>()?
        }
        _ => return None,
    })
}

/// Formats a time as in ISO 8601. Beyond the year 9999, it is the duration since 1970.
fn format_time(kind: &KeptType, nanoseconds: i128) -> Option<String> {
    let duration = SignedDuration::try_from_nanos_i128(nanoseconds)?;
    Some(match (kind, EPOCH.checked_add(duration)) {
        (KeptType::Date, Ok(time)) => time.date().to_string(),
        (KeptType::Time(_), Ok(time)) if time.date() == EPOCH.date() => time.time().to_string(),
        (KeptType::Timestamp(_, None), Ok(time)) => time.to_string(),
        (KeptType::Timestamp(_, Some(_)), Ok(time)) => format!("{time}Z"),
        _ => duration.to_string(),
    })
}

fn format_uuid(bytes: &[u8]) -> String {
    let digits = String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &digits[group]).join("-")
}
