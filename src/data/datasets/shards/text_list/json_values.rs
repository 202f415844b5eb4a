//! Converts JSON to [kept values](dlc_types::source::kept), and infers their types as pyarrow
//! does, but never rounds a number.

use dlc_rows::Value;
use dlc_types::source::kept::{Extent, KeptColumn, KeptType, TypeConflict};

use super::json::{Json, JsonKind};
use crate::content::LineError;

/// The objects in one value have at most this many distinct fields together.
const FIELDS_MAX: usize = 1_000;
/// An integer that exceeds 64 bits becomes a decimal with this many digits.
const DECIMAL_DIGITS: u8 = 38;

/// Converts `json` to a value of `column`. Also returns the column with its type widened as needed
/// to hold that value.
pub(super) fn convert(json: Json, column: &KeptColumn) -> Result<(Value, KeptColumn), LineError> {
    let other_type = || LineError::OtherType(column.name.clone());
    let value = to_value(json).ok_or_else(other_type)?;
    let extent = value.extent();
    let mut found = KeptColumn { extent, ..KeptColumn::new(&column.name) };
    Inference { extent, fields: 0 }.include(&value, &mut found.kind).ok_or_else(other_type)?;
    match column.widen(&found) {
        Ok(widened) => Ok((value, widened)),
        Err(TypeConflict::Incompatible { .. }) => Err(other_type()),
        Err(conflict @ TypeConflict::TooLarge(_)) => Err(LineError::KeptColumnTooLarge(conflict)),
    }
}

/// Converts `json`. Returns `None` if it has an invalid string, an integer with too many digits, or
/// an object with too many fields. Of duplicate keys, the last one wins.
fn to_value(json: Json) -> Option<Value> {
    Some(match json.kind() {
        JsonKind::Null => Value::Null,
        JsonKind::Boolean => Value::Boolean(json.source() == "true"),
        JsonKind::Number => to_number(json.source())?,
        JsonKind::String => Value::Text(json.text().ok()?.into()),
        JsonKind::Array => Value::List(json.elements().map(to_value).collect::<Option<_>>()?),
        JsonKind::Object => {
            let mut fields: Vec<(String, Value)> = Vec::new();
            for (key, member) in json.members() {
                fields.retain(|(earlier, _)| *earlier != key);
                fields.push((key.into(), to_value(member)?));
                if fields.len() > FIELDS_MAX {
                    return None;
                }
            }
            Value::Fields(fields)
        }
    })
}

fn to_number(text: &str) -> Option<Value> {
    let digits = text.trim_start_matches('-');
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse().ok().map(Value::Double);
    }
    let decimal = || (digits.len() <= DECIMAL_DIGITS.into()).then(|| Value::Decimal(text.into()));
    text.parse().ok().map(Value::Integer).or_else(decimal)
}

/// The state of inferring the type of one JSON value.
struct Inference {
    /// How large the integers and lists in the top-level value are, which decides whether a type
    /// promotion is lossless.
    extent: Extent,
    /// The number of struct fields in the type so far, at all levels of nesting.
    fields: usize,
}

impl Inference {
    /// Widens `kind` so that it holds `value`, or returns `None` if that is impossible. Works in
    /// place, because a copy for each element of a list would take too long.
    fn include(&mut self, value: &Value, kind: &mut KeptType) -> Option<()> {
        let found = match (value, &mut *kind) {
            (Value::Null, _) => return Some(()),
            (Value::List(elements), KeptType::List(inner)) => {
                return elements.iter().try_for_each(|element| self.include(element, inner));
            }
            (Value::Fields(fields), KeptType::Struct(known)) => {
                return fields.iter().try_for_each(|(name, field)| {
                    let index = known.iter().take_while(|(other, _)| other != name).count();
                    if index == known.len() {
                        if self.fields >= FIELDS_MAX {
                            return None;
                        }
                        self.fields += 1;
                        known.push((name.clone(), KeptType::Null));
                    }
                    self.include(field, &mut known[index].1)
                });
            }
            (Value::List(_), KeptType::Null) => {
                *kind = KeptType::List(KeptType::Null.into());
                return self.include(value, kind);
            }
            (Value::Fields(_), KeptType::Null) => {
                *kind = KeptType::Struct(Vec::new());
                return self.include(value, kind);
            }
            (Value::Text(_), _) => KeptType::Text,
            (Value::Boolean(_), _) => KeptType::Boolean,
            (Value::Integer(_), _) => KeptType::Integer,
            (Value::Double(_), _) => KeptType::Double,
            (Value::Decimal(_), _) => {
                KeptType::Decimal { bits: 128, precision: DECIMAL_DIGITS, scale: 0 }
            }
            _ => return None,
        };
        *kind = kind.promote(&found, self.extent)?;
        Some(())
    }
}
