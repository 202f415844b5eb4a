//! The Arrow fields of a table's columns.

use arrow_schema::extension::{EXTENSION_TYPE_METADATA_KEY, EXTENSION_TYPE_NAME_KEY};
use arrow_schema::{DataType, Field as ArrowField, Fields, TimeUnit as ArrowUnit};
use dlc_types::source::kept::{KeptType, Representation, TimeUnit};

use crate::schema::{ColumnType, Field, Schema};

/// The name of a list's elements, as in Parquet.
const ELEMENT: &str = "element";

/// Selects between the Arrow type that Parquet stores for a column, and the richer type that the
/// file's metadata declares. See the [parent module](super).
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Typing {
    Plain,
    Declared,
}

impl Typing {
    pub(crate) fn fields(self, schema: &Schema) -> Fields {
        let convert = |field| match field {
            Field::File => ArrowField::new(field.name(), DataType::Utf8, false),
            Field::Error => ArrowField::new(field.name(), DataType::Utf8, true),
            Field::Column(column) => {
                // A top-k ranking is never null: a row without one has an empty list.
                self.result_field(&column.name, &column.kind).with_nullable(column.ranks.is_none())
            }
            Field::Kept(_, column) => self.kept_field(&column.name, &column.kind),
        };
        schema.fields().map(convert).collect()
    }

    fn result_field(self, name: &str, kind: &ColumnType) -> ArrowField {
        let float = || ArrowField::new(ELEMENT, DataType::Float32, true).into();
        let data_type = match kind {
            ColumnType::Optional(kind) => return self.result_field(name, kind).with_nullable(true),
            ColumnType::Text => DataType::Utf8,
            ColumnType::Boolean => DataType::Boolean,
            ColumnType::Integer => DataType::Int64,
            ColumnType::Float => DataType::Float32,
            ColumnType::Double => DataType::Float64,
            ColumnType::Timestamp => DataType::Timestamp(ArrowUnit::Microsecond, None),
            ColumnType::List(element) => DataType::List(self.result_field(ELEMENT, element).into()),
            ColumnType::Vector(_) if self == Typing::Plain => DataType::List(float()),
            ColumnType::Vector(length) => DataType::FixedSizeList(float(), *length as i32),
            ColumnType::Struct(fields) => DataType::Struct(
                fields.iter().map(|(name, kind)| self.result_field(name, kind)).collect(),
            ),
            ColumnType::Png => DataType::Struct(Fields::from(vec![
                ArrowField::new("bytes", DataType::Binary, true),
                ArrowField::new("path", DataType::Utf8, true),
            ])),
        };
        ArrowField::new(name, data_type, false)
    }

    fn kept_field(self, name: &str, kind: &KeptType) -> ArrowField {
        let data_type = match kind {
            KeptType::Null => DataType::Null,
            KeptType::Boolean => DataType::Boolean,
            KeptType::ShortInteger(8) => DataType::Int8,
            KeptType::ShortInteger(16) => DataType::Int16,
            KeptType::ShortInteger(_) => DataType::Int32,
            KeptType::Integer => DataType::Int64,
            KeptType::Unsigned(8) => DataType::UInt8,
            KeptType::Unsigned(16) => DataType::UInt16,
            KeptType::Unsigned(32) => DataType::UInt32,
            KeptType::Unsigned(_) => DataType::UInt64,
            KeptType::ShortFloat(16) => DataType::Float16,
            KeptType::ShortFloat(_) => DataType::Float32,
            KeptType::Double => DataType::Float64,
            KeptType::Decimal { bits, precision, scale } => match (self, bits) {
                (Typing::Declared, 32) => DataType::Decimal32(*precision, *scale as i8),
                (Typing::Declared, 64) => DataType::Decimal64(*precision, *scale as i8),
                (_, 256) => DataType::Decimal256(*precision, *scale as i8),
                _ => DataType::Decimal128(*precision, *scale as i8),
            },
            KeptType::Date => DataType::Date32,
            KeptType::Time(unit) if *unit < TimeUnit::Microsecond => {
                DataType::Time32(arrow_unit(*unit))
            }
            KeptType::Time(unit) => DataType::Time64(arrow_unit(*unit)),
            KeptType::Timestamp(unit, zone) => {
                DataType::Timestamp(arrow_unit(*unit), zone.as_deref().map(Into::into))
            }
            KeptType::Duration(unit) => DataType::Duration(arrow_unit(*unit)),
            KeptType::Text => DataType::Utf8,
            KeptType::Binary => DataType::Binary,
            KeptType::FixedBinary(bytes) => DataType::FixedSizeBinary((*bytes).into()),
            KeptType::List(element) => DataType::List(self.kept_field(ELEMENT, element).into()),
            // Parquet has no struct without fields.
            KeptType::Struct(fields) if fields.is_empty() => DataType::Null,
            KeptType::Struct(fields) => DataType::Struct(
                fields.iter().map(|(name, kind)| self.kept_field(name, kind)).collect(),
            ),
            KeptType::Map(entry) => {
                let key = self.kept_field("key", &entry[0]).with_nullable(false);
                let fields = vec![key, self.kept_field("value", &entry[1])];
                DataType::Map(ArrowField::new_struct("key_value", fields, false).into(), false)
            }
            KeptType::Represented(representation, inner) => {
                return self.represent(self.kept_field(name, inner), representation);
            }
        };
        ArrowField::new(name, data_type, true)
    }

    /// Gives `field` the Arrow type of `representation`, such as a large or dictionary type. With
    /// `Typing::Plain`, the field is unchanged.
    fn represent(self, mut field: ArrowField, representation: &Representation) -> ArrowField {
        let data_type = match (representation, field.data_type().clone()) {
            _ if self == Typing::Plain => return field,
            (Representation::Large, DataType::Utf8) => DataType::LargeUtf8,
            (Representation::Large, DataType::Binary) => DataType::LargeBinary,
            (Representation::Large, DataType::List(element)) => DataType::LargeList(element),
            (Representation::Large, DataType::ListView(element)) => {
                DataType::LargeListView(element)
            }
            (Representation::View, DataType::Utf8) => DataType::Utf8View,
            (Representation::View, DataType::Binary) => DataType::BinaryView,
            (Representation::View, DataType::List(element)) => DataType::ListView(element),
            // Use 32-bit indexes, because all shards together may have too many values for narrower
            // indexes.
            (Representation::Dictionary, values @ (DataType::Utf8 | DataType::Binary)) => {
                DataType::Dictionary(DataType::Int32.into(), values.into())
            }
            (Representation::FixedLength(length), DataType::List(element)) => {
                DataType::FixedSizeList(element, *length as i32)
            }
            (Representation::Extension { name, metadata }, storage) => {
                field.metadata_mut().insert(EXTENSION_TYPE_NAME_KEY, name);
                field.metadata_mut().insert(EXTENSION_TYPE_METADATA_KEY, metadata);
                storage
            }
            (_, plain) => plain,
        };
        field.with_data_type(data_type)
    }
}

fn arrow_unit(unit: TimeUnit) -> ArrowUnit {
    match unit {
        TimeUnit::Second => ArrowUnit::Second,
        TimeUnit::Millisecond => ArrowUnit::Millisecond,
        TimeUnit::Microsecond => ArrowUnit::Microsecond,
        TimeUnit::Nanosecond => ArrowUnit::Nanosecond,
    }
}

pub(super) fn kept_unit(unit: &ArrowUnit) -> TimeUnit {
    match unit {
        ArrowUnit::Second => TimeUnit::Second,
        ArrowUnit::Millisecond => TimeUnit::Millisecond,
        ArrowUnit::Microsecond => TimeUnit::Microsecond,
        ArrowUnit::Nanosecond => TimeUnit::Nanosecond,
    }
}
