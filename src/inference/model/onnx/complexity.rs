//! Limits the time and the memory that inspecting an ONNX file can take. Both depend on the number
//! of protobuf fields, each of which may take only two bytes in the file, and on how often a name
//! is looked up.

use super::protobuf::{Value, fields};
use super::schema::{graph_proto, node_proto};
use super::{DEPTH_MAX, MessageType, OnnxError};

/// Maximum number of protobuf fields in a file, enough for 100,000 operators. The values of a
/// tensor count as one field.
const FIELDS_MAX: usize = 1 << 21;
const OUTPUTS_MAX: usize = 1_024;
/// Maximum size of the name of a value or an operator, and of a declared input or output.
const NAME_BYTES_MAX: usize = 16 << 10;

/// Checks an ONNX file against the limits on fields, outputs, names and nesting, in constant
/// memory.
pub(super) fn check(file: &[u8]) -> Result<(), OnnxError> {
    check_message(file, MessageType::Model, DEPTH_MAX, &mut 0)
}

/// Checks a protobuf message recursively. `depth` is the number of nesting levels that are still
/// allowed, and `field_count` is the running total for the whole file.
fn check_message(
    message: &[u8],
    message_type: MessageType,
    depth: usize,
    field_count: &mut usize,
) -> Result<(), OnnxError> {
    let mut outputs = 0;
    for field in fields(message) {
        let field = field?;
        *field_count += 1;
        if *field_count > FIELDS_MAX {
            return Err(OnnxError::TooManyItems(FIELDS_MAX));
        }
        let Value::Bytes(bytes) = field.value else { continue };
        match (message_type, field.number) {
            (MessageType::Graph, graph_proto::INPUT | graph_proto::OUTPUT)
            | (MessageType::Node, node_proto::INPUT | node_proto::OUTPUT | node_proto::OP_TYPE)
                if bytes.len() > NAME_BYTES_MAX =>
            {
                return Err(OnnxError::LongName(NAME_BYTES_MAX));
            }
            (MessageType::Graph, graph_proto::OUTPUT) if outputs == OUTPUTS_MAX => {
                return Err(OnnxError::TooManyItems(OUTPUTS_MAX));
            }
            (MessageType::Graph, graph_proto::OUTPUT) => outputs += 1,
            _ => {}
        }
        if let Some(inner) = message_type.field_type(field.number) {
            let depth = depth.checked_sub(1).ok_or(OnnxError::TooDeep(DEPTH_MAX))?;
            check_message(bytes, inner, depth, field_count)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::onnx::{OnnxError, check_self_contained, describe};

    #[test]
    fn the_known_bombs_are_refused() {
        for file in test_support::bombs::models() {
            for error in [describe(&file).err(), check_self_contained(&file).err()] {
                assert!(matches!(error, Some(OnnxError::TooManyItems(_) | OnnxError::LongName(_))));
            }
        }
    }
}
