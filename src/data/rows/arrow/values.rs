//! Takes values out of the arrays that are read with a [`FileSchema`](crate::FileSchema).

use arrow_array::Array;
use arrow_array::cast::AsArray as _;
use arrow_array::types::*;
use arrow_schema::DataType;

use super::fields::kept_unit;
use crate::record::{Floats, Value};
use crate::schema::ColumnType;

/// Returns the value in this `row` of `array`, or `None` if its type cannot be kept.
pub fn kept_value(array: &dyn Array, row: usize) -> Option<Value> {
    Some(match array.data_type() {
        DataType::Null => Value::Null,
        _ if array.is_null(row) => Value::Null,
        DataType::Boolean => Value::Boolean(array.as_boolean().value(row)),
        DataType::Int8 => Value::Integer(get::<Int8Type>(array, row).into()),
        DataType::Int16 => Value::Integer(get::<Int16Type>(array, row).into()),
        DataType::Int32 => Value::Integer(get::<Int32Type>(array, row).into()),
        DataType::Int64 => Value::Integer(get::<Int64Type>(array, row)),
        DataType::UInt8 => Value::Integer(get::<UInt8Type>(array, row).into()),
        DataType::UInt16 => Value::Integer(get::<UInt16Type>(array, row).into()),
        DataType::UInt32 => Value::Integer(get::<UInt32Type>(array, row).into()),
        DataType::UInt64 => {
            let number = get::<UInt64Type>(array, row);
            number.try_into().map_or(Value::Unsigned(number), Value::Integer)
        }
        DataType::Float16 => Value::Double(get::<Float16Type>(array, row).into()),
        DataType::Float32 => Value::Double(get::<Float32Type>(array, row).into()),
        DataType::Float64 => Value::Double(get::<Float64Type>(array, row)),
        DataType::Decimal128(..) => {
            Value::Decimal(array.as_primitive::<Decimal128Type>().value_as_string(row))
        }
        DataType::Decimal256(..) => {
            Value::Decimal(array.as_primitive::<Decimal256Type>().value_as_string(row))
        }
        DataType::Date32 => Value::Integer(get::<Date32Type>(array, row).into()),
        DataType::Time32(unit) => {
            let ticks = array.to_data().buffer::<i32>(0)[row];
            Value::Nanoseconds(i128::from(ticks) * kept_unit(unit).nanoseconds())
        }
        DataType::Time64(unit) | DataType::Timestamp(unit, _) | DataType::Duration(unit) => {
            let ticks = array.to_data().buffer::<i64>(0)[row];
            Value::Nanoseconds(i128::from(ticks) * kept_unit(unit).nanoseconds())
        }
        DataType::Utf8View => Value::Text(array.as_string_view().value(row).into()),
        DataType::BinaryView => Value::Bytes(array.as_binary_view().value(row).into()),
        DataType::FixedSizeBinary(_) => {
            Value::Bytes(array.as_fixed_size_binary().value(row).into())
        }
        _ => nested_value(array, row)?,
    })
}

fn nested_value(array: &dyn Array, row: usize) -> Option<Value> {
    if let Some(lists) = array.as_list_opt::<i32>() {
        return list(lists.value_offsets(), row, &|index| kept_value(lists.values(), index));
    }
    if let Some(maps) = array.as_map_opt() {
        return list(maps.value_offsets(), row, &|index| {
            let key = kept_value(maps.keys(), index)?;
            Some(Value::Struct(vec![key, kept_value(maps.values(), index)?]))
        });
    }
    let structs = array.as_struct_opt()?;
    let fields = structs.fields().iter().zip(structs.columns());
    let fields = fields.map(|(field, array)| Some((field.name().clone(), kept_value(array, row)?)));
    fields.collect::<Option<_>>().map(Value::Fields)
}

/// Returns the value of a column of model results, or `None` if `array` does not have the type
/// `kind`.
pub(crate) fn result_value(kind: &ColumnType, array: &dyn Array, row: usize) -> Option<Value> {
    match (kind, array.data_type()) {
        _ if array.is_null(row) => Some(Value::Null),
        (ColumnType::Optional(kind), _) => result_value(kind, array, row),
        (ColumnType::Float, DataType::Float32) => {
            Some(Value::Float(get::<Float32Type>(array, row)))
        }
        (ColumnType::List(element), DataType::List(_)) if **element != ColumnType::Float => {
            let lists = array.as_list::<i32>();
            list(lists.value_offsets(), row, &|index| result_value(element, lists.values(), index))
        }
        (ColumnType::List(_) | ColumnType::Vector(_), DataType::List(_)) => {
            let elements = array.as_list::<i32>().value(row);
            let floats = elements.as_primitive_opt::<Float32Type>()?;
            // A null vector is stored with null elements, because pyarrow cannot read a null list
            // of a fixed size.
            let is_null = floats.null_count() > 0;
            Some(if is_null { Value::Null } else { Value::Floats(Floats::new(floats.values())) })
        }
        (ColumnType::Struct(fields), DataType::Struct(found)) if fields.len() == found.len() => {
            let fields = fields.iter().zip(array.as_struct().columns());
            let values = fields.map(|((_, kind), array)| result_value(kind, array, row));
            values.collect::<Option<_>>().map(Value::Struct)
        }
        (ColumnType::Png, DataType::Struct(_)) => {
            let bytes = array.as_struct().column_by_name("bytes")?;
            kept_value(bytes, row).filter(|value| matches!(value, Value::Bytes(_)))
        }
        (ColumnType::Text, DataType::Utf8View)
        | (ColumnType::Boolean, DataType::Boolean)
        | (ColumnType::Integer, DataType::Int64)
        | (ColumnType::Double, DataType::Float64)
        | (ColumnType::Timestamp, DataType::Timestamp(..)) => kept_value(array, row),
        _ => None,
    }
}

fn get<T: ArrowPrimitiveType>(array: &dyn Array, row: usize) -> T::Native {
    array.as_primitive::<T>().value(row)
}

fn list(offsets: &[i32], row: usize, element: &dyn Fn(usize) -> Option<Value>) -> Option<Value> {
    let indexes = offsets[row] as usize..offsets[row + 1] as usize;
    indexes.map(element).collect::<Option<_>>().map(Value::List)
}
