//! What a column of images or addresses has in one row: a value, or a list of values.

use arrow_array::cast::AsArray as _;
use arrow_array::{Array, StructArray};
use dlc_image::FILE_BYTES_MAX;
use dlc_types::source::kept::KeptType;

use super::file::Column;
use crate::shards::columns::decode_image;
use crate::shards::section::{Content, Name};

/// How a column holds each input.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum InputType {
    Text,
    Binary,
    /// Hugging Face's struct. Its field `path` is used where `bytes` is null.
    Struct,
    /// The column has only nulls, so its writer could not know its type.
    Nothing,
}

impl InputType {
    /// Returns how a column of type `kind` holds inputs, or `None` if it cannot hold any.
    pub(super) fn of(kind: &KeptType) -> Option<InputType> {
        match kind.plain() {
            KeptType::Text => Some(InputType::Text),
            KeptType::Binary | KeptType::FixedBinary(_) => Some(InputType::Binary),
            KeptType::Null => Some(InputType::Nothing),
            KeptType::List(element) => InputType::of(element),
            KeptType::Struct(fields) => {
                let (_, bytes) = fields.iter().find(|(name, _)| name == "bytes")?;
                InputType::of(bytes).map(|_| InputType::Struct)
            }
            _ => None,
        }
    }
}

/// One image or address, borrowed from its Parquet data page.
#[derive(Clone, Copy)]
pub(super) enum Input<'a> {
    Null,
    Text(&'a [u8]),
    Binary(&'a [u8]),
}

impl<'a> Input<'a> {
    /// Returns the values of `column` in this `row` of `batch`. Nested lists are flattened.
    pub(super) fn all(column: &Column, batch: &'a StructArray, row: usize) -> Vec<Input<'a>> {
        column
            .array(batch, row)
            .map_or_else(|| vec![Input::Null], |array| Input::flatten(array, row))
    }

    fn flatten(array: &'a dyn Array, row: usize) -> Vec<Input<'a>> {
        match array.as_list_opt::<i32>() {
            Some(lists) if lists.is_valid(row) => {
                let indexes = lists.value_offsets()[row]..lists.value_offsets()[row + 1];
                indexes.flat_map(|index| Input::flatten(lists.values(), index as usize)).collect()
            }
            _ => vec![Input::single(array, row).unwrap_or(Input::Null)],
        }
    }

    fn single(array: &'a dyn Array, row: usize) -> Option<Input<'a>> {
        if array.is_null(row) {
            None
        } else if let Some(fields) = array.as_struct_opt() {
            let field = |name| Input::single(fields.column_by_name(name)?, row);
            field("bytes").or_else(|| Some(Input::Text(field("path")?.bytes())))
        } else if let Some(texts) = array.as_string_view_opt() {
            Some(Input::Text(texts.value(row).as_bytes()))
        } else if let Some(values) = array.as_binary_view_opt() {
            Some(Input::Binary(values.value(row)))
        } else {
            Some(Input::Binary(array.as_fixed_size_binary_opt()?.value(row)))
        }
    }

    pub(super) fn bytes(self) -> &'a [u8] {
        match self {
            Input::Null => &[],
            Input::Text(bytes) | Input::Binary(bytes) => bytes,
        }
    }

    /// Converts this value to an image, an address, or the reason why it is neither. Images in
    /// base64 are decoded. `column` and `row` locate its cell, and `element` is its index if that
    /// cell is a list.
    pub(super) fn to_content(self, column: &Column, row: u64, element: Option<u32>) -> Content {
        let invalid = |cause| Content::Invalid { name: Name::of_row(row, element), cause };
        if self.bytes().len() as u64 > FILE_BYTES_MAX {
            return invalid(format!(
                "the image is too large: the limit is {} MiB",
                FILE_BYTES_MAX >> 20
            ));
        }
        match (self, decode_image(self.bytes())) {
            (Input::Null, _) => invalid(format!("the column `{}` is null", column.name())),
            (_, Some(image)) => Content::Row { row, element, image },
            (Input::Binary(bytes), None) => Content::Row { row, element, image: bytes.into() },
            (Input::Text(text), None) => match Content::of_entry(text, row) {
                Content::Invalid { cause, .. } => invalid(cause),
                address => address,
            },
        }
    }
}
