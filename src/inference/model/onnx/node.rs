//! One operator of an ONNX graph (`NodeProto`).

use super::error::OnnxError;
use super::protobuf::{get_bytes, get_integer, get_repeated};
use super::schema::{attribute_proto, node_proto};

pub(super) struct Node<'a> {
    pub(super) message: &'a [u8],
    pub(super) operator: &'a str,
    pub(super) inputs: Vec<&'a [u8]>,
    pub(super) outputs: Vec<&'a [u8]>,
}

impl<'a> Node<'a> {
    pub(super) fn parse(message: &'a [u8]) -> Result<Node<'a>, OnnxError> {
        let operator = str::from_utf8(get_bytes(message, node_proto::OP_TYPE)?).unwrap_or_default();
        Ok(Node {
            message,
            operator,
            inputs: get_repeated(message, node_proto::INPUT)?,
            outputs: get_repeated(message, node_proto::OUTPUT)?,
        })
    }

    pub(super) fn first_output(&self) -> &'a [u8] {
        self.outputs.first().copied().unwrap_or_default()
    }

    /// Returns the `AttributeProto` of this name.
    pub(super) fn attribute(&self, name: &str) -> Option<&'a [u8]> {
        let mut attributes = get_repeated(self.message, node_proto::ATTRIBUTE).ok()?.into_iter();
        attributes.find(|entry| get_bytes(entry, attribute_proto::NAME) == Ok(name.as_bytes()))
    }

    /// Returns the value of an integer attribute.
    pub(super) fn integer(&self, name: &str) -> Option<i64> {
        Some(get_integer(self.attribute(name)?, attribute_proto::I).unwrap_or(0) as i64)
    }

    /// Returns the value of a string attribute, or an empty text.
    pub(super) fn text(&self, name: &str) -> &'a str {
        let bytes =
            self.attribute(name).and_then(|entry| get_bytes(entry, attribute_proto::S).ok());
        str::from_utf8(bytes.unwrap_or_default()).unwrap_or_default()
    }
}
