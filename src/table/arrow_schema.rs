//! The Arrow schema in the metadata of a Parquet file. Parquet itself has no lists of a fixed size.
//!
//! The value of the key `ARROW:schema` is an encapsulated IPC message, in base64.

use base64::Engine as _;
use polars_arrow_format::ipc;

use crate::schema::{ColumnType, Schema};

pub(crate) const KEY: &str = "ARROW:schema";
/// Precedes the length of a message.
const CONTINUATION: [u8; 4] = [0xff; 4];
/// The name of a list's elements, as in Parquet.
const ELEMENT: &str = "element";

pub(crate) fn encode(schema: &Schema) -> String {
    let fields =
        schema.fields().map(|column| field(column.name(), column.kind(), column.is_nullable()));
    let schema = ipc::Schema { fields: Some(fields.collect()), ..ipc::Schema::default() };
    let message = ipc::Message {
        version: ipc::MetadataVersion::V5,
        header: Some(ipc::MessageHeader::Schema(schema.into())),
        ..ipc::Message::default()
    };
    let mut body = ipc::planus::Builder::new().finish(&message, None).to_vec();
    body.resize(body.len().next_multiple_of(8), 0);
    let bytes = [&CONTINUATION[..], &(body.len() as u32).to_le_bytes(), &body].concat();
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

fn field(name: &str, kind: &ColumnType, nullable: bool) -> ipc::Field {
    let float = |precision| ipc::Type::FloatingPoint(ipc::FloatingPoint { precision }.into());
    let (arrow_type, children) = match kind {
        ColumnType::Text => (ipc::Type::Utf8(Box::default()), Vec::new()),
        ColumnType::Integer => {
            (ipc::Type::Int(ipc::Int { bit_width: 64, is_signed: true }.into()), Vec::new())
        }
        ColumnType::Float => (float(ipc::Precision::Single), Vec::new()),
        ColumnType::Double => (float(ipc::Precision::Double), Vec::new()),
        ColumnType::Boolean => (ipc::Type::Bool(Box::default()), Vec::new()),
        ColumnType::List(element) => {
            (ipc::Type::List(Box::default()), vec![field(ELEMENT, element, false)])
        }
        ColumnType::Vector(length) => {
            let list = ipc::FixedSizeList { list_size: *length as i32 };
            (ipc::Type::FixedSizeList(list.into()), vec![field(ELEMENT, &ColumnType::Float, true)])
        }
        ColumnType::Struct(fields) => {
            let fields = fields.iter().map(|(name, kind)| field(name, kind, false));
            (ipc::Type::Struct(Box::default()), fields.collect())
        }
    };
    ipc::Field {
        name: Some(name.into()),
        nullable,
        type_: Some(arrow_type),
        children: Some(children),
        ..ipc::Field::default()
    }
}
