//! The columns of a Parquet file, with the types that pyarrow gives them.
//!
//! A column's *stored* type comes from the Parquet schema, and its *declared* type from the Arrow
//! schema in the file's metadata.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow_schema::{DataType, Field, FieldRef, Schema, TimeUnit};
use base64::Engine as _;
use dlc_types::source::kept::{KeptType, Representation};
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions};
use parquet::arrow::{ARROW_SCHEMA_META_KEY, parquet_to_arrow_schema};
use parquet::basic::{ConvertedType, LogicalType, Type as PhysicalType};
use parquet::errors::ParquetError;
use parquet::file::metadata::ParquetMetaData;
use parquet::schema::types::ColumnDescPtr;

use super::fields::kept_unit;

pub(crate) const UUID_EXTENSION: &str = "arrow.uuid";
const JSON_EXTENSION: &str = "arrow.json";
/// An extension type that is dropped. Its parameters are a pickle, which must not reach the readers
/// of our tables.
const PICKLED_EXTENSION: &str = "arrow.py_extension_type";
/// The maximum width in bytes of a fixed-size binary column. A wider column becomes variable-size
/// binary, because in a fixed-size array even a null takes the full width.
const FIXED_BYTES_MAX: i32 = 4096;

/// The column types of a Parquet file, and the metadata with which to read it.
pub struct FileSchema {
    /// The metadata to pass to the Parquet reader. Columns are then read with the types of the
    /// Parquet schema, and text and bytes as `Utf8View` and `BinaryView`, which avoids copies.
    pub reading: ArrowReaderMetadata,
    /// The type of each column, or `None` if the type cannot be kept.
    pub types: Vec<Option<KeptType>>,
}

impl FileSchema {
    /// Interprets the footer of a file.
    ///
    /// # Errors
    /// The file's schema is invalid.
    pub fn new(footer: ParquetMetaData) -> Result<FileSchema, ParquetError> {
        let file = footer.file_metadata();
        let mut entries = file.key_value_metadata().into_iter().flatten();
        let is_of_spark = entries.clone().any(|entry| entry.key.starts_with("org.apache.spark"));
        let declared = entries.find(|entry| entry.key == ARROW_SCHEMA_META_KEY).and_then(|entry| {
            let bytes = base64::engine::general_purpose::STANDARD.decode(entry.value.as_ref()?);
            arrow_ipc::convert::try_schema_from_ipc_buffer(&bytes.ok()?).ok()
        });
        let declared = declared.as_ref().map_or(&[][..], |schema| schema.fields());
        let stored = parquet_to_arrow_schema(file.schema_descr(), None)?;
        let mut walk = Walk { leaves: file.schema_descr().columns().iter(), is_of_spark };
        let (fields, types) = walk.visit_all(stored.fields(), declared);
        let options = ArrowReaderOptions::new().with_schema(Schema::new(fields).into());
        Ok(FileSchema { reading: ArrowReaderMetadata::try_new(Arc::new(footer), options)?, types })
    }
}

/// Traverses a file's stored fields together with the fields of its declared Arrow schema. Each
/// visit returns the Arrow field to read, and its [`KeptType`].
struct Walk<'a> {
    leaves: std::slice::Iter<'a, ColumnDescPtr>,
    is_of_spark: bool,
}

impl Walk<'_> {
    fn visit_all(
        &mut self,
        stored: &[FieldRef],
        declared: &[FieldRef],
    ) -> (Vec<FieldRef>, Vec<Option<KeptType>>) {
        let declared = if declared.len() == stored.len() { declared } else { &[] };
        let fields = stored.iter().enumerate();
        fields.map(|(index, field)| self.visit(field, declared.get(index))).unzip()
    }

    fn visit(
        &mut self,
        stored: &Field,
        declared: Option<&FieldRef>,
    ) -> (FieldRef, Option<KeptType>) {
        let hint = declared.map_or(&DataType::Null, |field| field.data_type());
        let (mut fields, mut types) = self.visit_all(children(stored.data_type()), children(hint));
        let (data_type, kind) = match stored.data_type() {
            DataType::List(_) => {
                let kind = types.remove(0).map(|element| KeptType::List(element.into()));
                (DataType::List(fields.remove(0)), kind)
            }
            DataType::Map(_, is_sorted) => {
                (DataType::Map(fields.remove(0), *is_sorted), types.remove(0).and_then(map_type))
            }
            DataType::Struct(_) => {
                let kind = struct_type(&fields, types);
                (DataType::Struct(fields.into()), kind)
            }
            scalar => self.visit_leaf(scalar, hint),
        };
        let kind = kind.map(|kind| match declared {
            Some(declared) => declared_type(kind.plain().clone(), declared),
            None => kind,
        });
        (stored.clone().with_data_type(data_type).into(), kind)
    }

    fn visit_leaf(&mut self, stored: &DataType, hint: &DataType) -> (DataType, Option<KeptType>) {
        let Some(leaf) = self.leaves.next() else { return (stored.clone(), None) };
        let data_type = match (stored, hint) {
            // Spark has only microseconds, and its dates such as 9999-12-31 overflow nanoseconds.
            _ if self.is_of_spark && leaf.physical_type() == PhysicalType::INT96 => {
                DataType::Timestamp(TimeUnit::Microsecond, None)
            }
            (DataType::Utf8, _) => DataType::Utf8View,
            _ if leaf.converted_type() == ConvertedType::ENUM => DataType::Utf8View,
            (DataType::Binary, _) => DataType::BinaryView,
            (DataType::Int64, DataType::Duration(_)) => hint.clone(),
            (DataType::Timestamp(unit, Some(_)), DataType::Timestamp(_, Some(zone))) => {
                DataType::Timestamp(*unit, Some(zone.clone()))
            }
            _ => stored.clone(),
        };
        let kind = scalar_type(&data_type).map(|kind| match leaf.logical_type_ref() {
            Some(LogicalType::Uuid) => extension(UUID_EXTENSION, "", kind),
            Some(LogicalType::Json) => extension(JSON_EXTENSION, "", kind),
            _ => kind,
        });
        (data_type, kind)
    }
}

fn children(data_type: &DataType) -> &[FieldRef] {
    match data_type {
        DataType::List(child)
        | DataType::LargeList(child)
        | DataType::ListView(child)
        | DataType::LargeListView(child)
        | DataType::FixedSizeList(child, _)
        | DataType::Map(child, _) => std::slice::from_ref(child),
        DataType::Struct(fields) => fields,
        _ => &[],
    }
}

fn struct_type(fields: &[FieldRef], types: Vec<Option<KeptType>>) -> Option<KeptType> {
    let mut names = BTreeSet::new();
    let mut members = Vec::new();
    for (field, kind) in fields.iter().zip(types) {
        let is_unique = names.insert(field.name());
        if !is_unique {
            return None;
        }
        members.push((field.name().clone(), kind?));
    }
    Some(KeptType::Struct(members))
}

fn map_type(entry: KeptType) -> Option<KeptType> {
    let KeptType::Struct(fields) = entry else { return None };
    let [(_, key), (_, value)] = fields.try_into().ok()?;
    Some(KeptType::Map([key, value].into()))
}

fn scalar_type(data_type: &DataType) -> Option<KeptType> {
    let bits = 8 * data_type.primitive_width().unwrap_or(0);
    Some(match data_type {
        DataType::Null => KeptType::Null,
        DataType::Boolean => KeptType::Boolean,
        DataType::Int64 => KeptType::Integer,
        DataType::Float64 => KeptType::Double,
        _ if data_type.is_signed_integer() => KeptType::ShortInteger(bits as u8),
        _ if data_type.is_unsigned_integer() => KeptType::Unsigned(bits as u8),
        _ if data_type.is_floating() => KeptType::ShortFloat(bits as u8),
        DataType::Decimal128(precision, scale) | DataType::Decimal256(precision, scale) => {
            KeptType::Decimal { bits: bits as u16, precision: *precision, scale: *scale as u8 }
        }
        DataType::Date32 => KeptType::Date,
        DataType::Time32(unit) | DataType::Time64(unit) => KeptType::Time(kept_unit(unit)),
        DataType::Timestamp(unit, zone) => {
            KeptType::Timestamp(kept_unit(unit), zone.as_deref().map(Into::into))
        }
        DataType::Duration(unit) => KeptType::Duration(kept_unit(unit)),
        DataType::Utf8View => KeptType::Text,
        DataType::FixedSizeBinary(bytes @ 1..=FIXED_BYTES_MAX) => {
            KeptType::FixedBinary(*bytes as u16)
        }
        DataType::BinaryView | DataType::FixedSizeBinary(_) => KeptType::Binary,
        // This includes intervals, whose months the `parquet` crate would drop.
        _ => return None,
    })
}

/// Adds to `plain`, a type from the Parquet schema, the details that only the Arrow field
/// `declared` has, such as large offsets, dictionary encoding or an extension type.
fn declared_type(plain: KeptType, declared: &Field) -> KeptType {
    use KeptType::{Binary, Decimal, List, Represented, Text};
    use Representation::{Dictionary, FixedLength, Large, View};
    let kind = match (&plain, declared.data_type()) {
        (Text, DataType::LargeUtf8)
        | (Binary, DataType::LargeBinary)
        | (List(_), DataType::LargeList(_)) => Represented(Large, plain.into()),
        (Text, DataType::Utf8View)
        | (Binary, DataType::BinaryView)
        | (List(_), DataType::ListView(_)) => Represented(View, plain.into()),
        (List(_), DataType::LargeListView(_)) => {
            Represented(Large, Represented(View, plain.into()).into())
        }
        (Text | Binary, DataType::Dictionary(..)) => Represented(Dictionary, plain.into()),
        (List(_), DataType::FixedSizeList(_, length @ 0..)) => {
            Represented(FixedLength(*length as u32), plain.into())
        }
        (&Decimal { precision, scale, .. }, hint) => match (hint, precision) {
            (DataType::Decimal32(..), ..=9) => Decimal { bits: 32, precision, scale },
            (DataType::Decimal64(..), ..=18) => Decimal { bits: 64, precision, scale },
            (DataType::Decimal256(..), _) => Decimal { bits: 256, precision, scale },
            _ => plain,
        },
        _ => plain,
    };
    match declared.extension_type_name() {
        None | Some(PICKLED_EXTENSION) => kind,
        Some(name) => extension(name, declared.extension_type_metadata().unwrap_or(""), kind),
    }
}

fn extension(name: &str, metadata: &str, storage: KeptType) -> KeptType {
    let extension = Representation::Extension { name: name.into(), metadata: metadata.into() };
    KeptType::Represented(extension, storage.into())
}
