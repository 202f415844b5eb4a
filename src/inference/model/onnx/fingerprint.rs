//! Hashes what an ONNX file computes, and leaves out its metadata and its internal names.

use std::collections::BTreeMap;

use blake3::Hasher;
use dlc_types::Digest;

use super::protobuf::{Value, fields, get_bytes, get_repeated};
use super::schema::{
    attribute_proto, function_proto, graph_proto, model_proto, node_proto, tensor_proto,
    value_info_proto,
};
use super::{DEPTH_MAX, MessageType, OnnxError};

/// An upper bound on the field numbers of all messages in `onnx.proto`.
const FIELD_NUMBER_MAX: u64 = 32;

/// The digests of an ONNX file's graph and weights. Two files with equal fingerprints compute the
/// same outputs, when the outputs are sorted by name.
///
/// Result tables store these digests to recognize their model. If the definition changes, every
/// existing table rejects the model that wrote it.
#[derive(Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The digest of the operators, their attributes and their connections.
    pub graph: Digest,
    /// The digest of the types, shapes and values of all tensors.
    pub weights: Digest,
}

/// Computes the fingerprint of a file without external data.
///
/// # Errors
///
/// Fails if the file is malformed or nested too deeply.
pub fn fingerprint(file: &[u8]) -> Result<Fingerprint, OnnxError> {
    // Names that carry meaning get fixed indices: the empty name marks an omitted argument, and a
    // manifest selects outputs by name.
    let mut names = vec![&b""[..]];
    for output in get_repeated(get_bytes(file, model_proto::GRAPH)?, graph_proto::OUTPUT)? {
        names.push(get_bytes(output, value_info_proto::NAME)?);
    }
    names.sort_unstable();
    names.dedup();
    let mut walk = GraphWalk { indices: names.into_iter().zip(0..).collect(), tensors: Vec::new() };
    let graph = walk.hash(file, MessageType::Model, DEPTH_MAX)?;
    // A file may list its initializers in any order.
    walk.tensors.sort_by_key(|(index, _)| *index);
    let weights = Vec::from_iter(walk.tensors.iter().flat_map(|(_, digest)| digest.0));
    Ok(Fingerprint { graph, weights: Digest::of(&weights) })
}

struct GraphWalk<'a> {
    /// The index that replaces each value's name in the hash, assigned in the order of first use.
    indices: BTreeMap<&'a [u8], u64>,
    /// For each tensor, the number that `indices` gives its name, and its digest. A tensor in a
    /// node's attribute has no number.
    tensors: Vec<(Option<u64>, Digest)>,
}

impl<'a> GraphWalk<'a> {
    fn index_of(&mut self, name: &'a [u8]) -> u64 {
        let next = self.indices.len() as u64;
        *self.indices.entry(name).or_insert(next)
    }

    fn hash(
        &mut self,
        message: &'a [u8],
        message_type: MessageType,
        depth: usize,
    ) -> Result<Digest, OnnxError> {
        let depth = depth.checked_sub(1).ok_or(OnnxError::TooDeep(DEPTH_MAX))?;
        let mut hasher = Hasher::new();
        // Writers may order the fields in any way, so hash them by field number. This visits a
        // graph's nodes first.
        for number in (1..=FIELD_NUMBER_MAX).filter(|number| !is_metadata(message_type, *number)) {
            for field in fields(message) {
                let field = field?;
                if field.number != number {
                    continue;
                }
                let digest = match field.value {
                    Value::Varint(value) => Digest::of(&value.to_le_bytes()),
                    Value::Bytes(bytes) => self.hash_field(bytes, message_type, number, depth)?,
                };
                hasher.update(&number.to_le_bytes()).update(&digest.0);
            }
        }
        Ok(Digest(hasher.finalize().into()))
    }

    fn hash_field(
        &mut self,
        bytes: &'a [u8],
        parent: MessageType,
        number: u64,
        depth: usize,
    ) -> Result<Digest, OnnxError> {
        let name = match (parent, number) {
            (MessageType::Node, node_proto::INPUT | node_proto::OUTPUT)
            | (MessageType::Function, function_proto::INPUT | function_proto::OUTPUT) => {
                Some(bytes)
            }
            (MessageType::Graph, graph_proto::INPUT | graph_proto::OUTPUT) => {
                Some(get_bytes(bytes, value_info_proto::NAME)?)
            }
            _ => None,
        };
        if let Some(name) = name {
            return Ok(Digest::of(&self.index_of(name).to_le_bytes()));
        }
        match parent.field_type(number) {
            Some(MessageType::Tensor) => {
                let index = match parent {
                    MessageType::Attribute => None,
                    _ => Some(self.index_of(get_bytes(bytes, tensor_proto::NAME)?)),
                };
                let digest = self.hash(bytes, MessageType::Tensor, depth)?;
                self.tensors.push((index, digest));
                // The graph records only that there is a tensor.
                Ok(Digest::of(&[]))
            }
            Some(inner) => self.hash(bytes, inner, depth),
            None => Ok(Digest::of(bytes)),
        }
    }
}

fn is_metadata(message_type: MessageType, number: u64) -> bool {
    match message_type {
        MessageType::Model => {
            use model_proto::{FUNCTIONS, GRAPH, OPSET_IMPORT};
            !matches!(number, GRAPH | OPSET_IMPORT | FUNCTIONS)
        }
        MessageType::Function => {
            use function_proto::{DOC_STRING, METADATA_PROPS, VALUE_INFO};
            matches!(number, DOC_STRING | VALUE_INFO | METADATA_PROPS)
        }
        MessageType::Graph => {
            use graph_proto::{DOC_STRING, METADATA_PROPS, NAME, VALUE_INFO};
            matches!(number, NAME | DOC_STRING | VALUE_INFO | METADATA_PROPS)
        }
        MessageType::Node => {
            use node_proto::{DOC_STRING, METADATA_PROPS, NAME};
            matches!(number, NAME | DOC_STRING | METADATA_PROPS)
        }
        MessageType::Tensor => {
            use tensor_proto::{DATA_LOCATION, DOC_STRING, EXTERNAL_DATA, METADATA_PROPS, NAME};
            matches!(number, NAME | DOC_STRING | EXTERNAL_DATA | DATA_LOCATION | METADATA_PROPS)
        }
        MessageType::Attribute => number == attribute_proto::DOC_STRING,
        MessageType::Training | MessageType::SparseTensor => false,
    }
}

#[cfg(test)]
mod tests {
    use test_support::onnx::{file, floats, graph, message, node, value, with_metadata};

    use super::*;

    /// Computes `y = operator(x, first) * second`. The initializers are sorted by name.
    fn model(operator: &str, [first, second]: [(&str, f32); 2], comment: &str) -> Fingerprint {
        let mut nodes = [
            node(operator, &["x", first.0], &[comment], &[]),
            node("Mul", &[comment, second.0], &["y"], &[]),
        ];
        nodes[0].extend(message([(node_proto::DOC_STRING, comment.into())]));
        let mut tensors = [first, second];
        tensors.sort_by_key(|(name, _)| *name);
        let tensors = tensors.map(|(name, number)| floats(name, &[], &[number]));
        let graph = graph(&nodes, &tensors, &[value("x", 1, &[1])], &[value("y", 1, &[1])]);
        fingerprint(&with_metadata(file(graph), &[("date", comment)])).unwrap()
    }

    #[test]
    fn only_operators_and_tensors_count() {
        let original = model("Add", [("a", 1.0), ("b", 2.0)], "monday");
        assert_eq!(model("Add", [("d", 1.0), ("c", 2.0)], "friday"), original);
        let swapped = model("Add", [("b", 2.0), ("a", 1.0)], "monday");
        assert!(swapped.graph == original.graph && swapped.weights != original.weights);
        let rewired = model("Sub", [("a", 1.0), ("b", 2.0)], "monday");
        assert!(rewired.graph != original.graph && rewired.weights == original.weights);
    }
}
