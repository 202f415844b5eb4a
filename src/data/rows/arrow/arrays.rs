//! Builds Arrow arrays from values, which may have narrower types than their column, because the
//! shards of a dataset can differ in their types.

use arrow_buffer::{BooleanBuffer, Buffer, NullBuffer, NullBufferBuilder, OffsetBuffer, i256};
use arrow_data::ArrayData;
use arrow_schema::{ArrowError, DataType};
use half::f16;

use super::fields::kept_unit;
use crate::record::Value;

/// Builds an array of `data_type`, which must be a type that Parquet stores, or a fixed-size list.
/// Each such list must have exactly its declared length.
///
/// # Errors
/// The type does not hold one of the `values`.
pub(crate) fn build(data_type: &DataType, values: &[&Value]) -> Result<ArrayData, ArrowError> {
    let nulls = NullBuffer::from_iter(values.iter().map(|value| !matches!(value, Value::Null)));
    let array = ArrayData::builder(data_type.clone()).len(values.len()).nulls(Some(nulls));
    let array = match data_type {
        // Parquet has no struct without fields, so such a struct is stored as a null. `convert`
        // only checks that there is no other value. Arrow's null type has no validity bitmap.
        DataType::Null => {
            convert(data_type, values, |value| {
                (*value == Value::Fields(Vec::new())).then_some(())
            })?;
            array.nulls(None)
        }
        DataType::Boolean => {
            let bits = convert(data_type, values, |value| match value {
                Value::Boolean(bit) => Some(*bit),
                _ => None,
            })?;
            array.add_buffer(BooleanBuffer::from(bits).into_inner())
        }
        DataType::Utf8 | DataType::Binary => {
            let parts = convert(data_type, values, Value::bytes)?;
            let offsets = offsets(parts.iter().map(|part| part.len()).collect());
            array.add_buffer(offsets).add_buffer(parts.concat().into())
        }
        DataType::List(element) | DataType::Map(element, _) => {
            let lengths = convert(data_type, values, |value| match value {
                Value::List(elements) => Some(elements.len()),
                Value::Floats(floats) => Some(floats.values().len()),
                _ => None,
            })?;
            let elements = build_elements(element.data_type(), values)?;
            array.add_buffer(offsets(lengths)).add_child_data(elements)
        }
        DataType::FixedSizeList(element, _) => {
            array.add_child_data(build_elements(element.data_type(), values)?)
        }
        DataType::Struct(fields) => {
            let children = fields.iter().enumerate().map(|(index, field)| {
                let members = convert(data_type, values, |value| value.field(index, field.name()))?;
                build(field.data_type(), &members)
            });
            array.child_data(children.collect::<Result<_, _>>()?)
        }
        _ => {
            let mut bytes = Vec::new();
            for value in values {
                append_fixed(&mut bytes, data_type, value).ok_or_else(|| mismatch(data_type))?;
            }
            array.add_buffer(bytes.into())
        }
    };
    array.align_buffers(true).build()
}

/// Applies `extract` to each value. A null gets the default.
fn convert<'a, T: Default>(
    data_type: &DataType,
    values: &[&'a Value],
    extract: impl Fn(&'a Value) -> Option<T>,
) -> Result<Vec<T>, ArrowError> {
    let converted = values.iter().map(|value| match value {
        Value::Null => Ok(T::default()),
        _ => extract(value).ok_or_else(|| mismatch(data_type)),
    });
    converted.collect()
}

fn mismatch(data_type: &DataType) -> ArrowError {
    ArrowError::CastError(format!("a value is not a {data_type}"))
}

fn offsets(lengths: Vec<usize>) -> Buffer {
    OffsetBuffer::<i32>::from_lengths(lengths).into_inner().into_inner()
}

/// Builds one array of the elements of all `lists`.
fn build_elements(data_type: &DataType, lists: &[&Value]) -> Result<ArrayData, ArrowError> {
    if *data_type != DataType::Float32 {
        return build(data_type, &Vec::from_iter(lists.iter().flat_map(|list| list.elements())));
    }
    // Embeddings are most of a table, and already have the layout of Arrow.
    let mut bytes = Vec::new();
    let mut nulls = NullBufferBuilder::new(0);
    for list in lists {
        if let Value::Floats(floats) = list {
            bytes.extend(floats.0.as_chunks::<4>().0.as_flattened());
            nulls.append_n_non_nulls(floats.values().len());
        }
        for element in list.elements() {
            append_fixed(&mut bytes, data_type, element).ok_or_else(|| mismatch(data_type))?;
            nulls.append(!matches!(element, Value::Null));
        }
    }
    let array = ArrayData::builder(DataType::Float32).len(nulls.len()).nulls(nulls.finish());
    array.add_buffer(bytes.into()).align_buffers(true).build()
}

/// Appends `value` in the fixed-width `data_type`. Returns `None` if that type cannot hold it.
fn append_fixed(bytes: &mut Vec<u8>, data_type: &DataType, value: &Value) -> Option<()> {
    let width = match data_type {
        DataType::FixedSizeBinary(width) => *width as usize,
        _ => data_type.primitive_width()?,
    };
    match (data_type, value) {
        (_, Value::Null) => bytes.resize(bytes.len() + width, 0),
        (DataType::FixedSizeBinary(_), _) => {
            bytes.extend(value.bytes().filter(|value| value.len() == width)?)
        }
        (DataType::Float16, _) => bytes.extend(f16::from_f64(value.to_float()?).to_le_bytes()),
        (DataType::Float32, _) => bytes.extend((value.to_float()? as f32).to_le_bytes()),
        (DataType::Float64, _) => bytes.extend(value.to_float()?.to_le_bytes()),
        (DataType::Decimal128(_, scale) | DataType::Decimal256(_, scale), _) => {
            let digits = value.to_decimal(*scale as u8)?.replace('.', "");
            bytes.extend(&i256::from_string(&digits)?.to_le_bytes()[..width]);
        }
        _ => bytes.extend(&to_integer(data_type, value, 8 * width)?.to_le_bytes()[..width]),
    }
    Some(())
}

/// Returns the integer that stands for `value`, if `bits` are enough for it.
fn to_integer(data_type: &DataType, value: &Value, bits: usize) -> Option<i128> {
    use DataType::{Duration, Time32, Time64, Timestamp};
    let number = match (data_type, value) {
        (
            Time32(unit) | Time64(unit) | Timestamp(unit, _) | Duration(unit),
            Value::Nanoseconds(time),
        ) => time / kept_unit(unit).nanoseconds(),
        _ => value.to_integer()?,
    };
    let lowest = if data_type.is_unsigned_integer() { 0 } else { -1 << (bits - 1) };
    (lowest..lowest + (1 << bits)).contains(&number).then_some(number)
}
