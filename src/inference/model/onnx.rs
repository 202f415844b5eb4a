//! Inspects and rewrites ONNX files without loading them into ONNX Runtime.
//!
//! An ONNX file can reference external data files for its weights. The client inlines them before
//! uploading a model to the cluster. Nodes reject such references, because a malicious model could
//! use them to read local files.
//!
//! A file with inlined weights can exceed protobuf's limit of 2 GB. Only this crate's parser reads
//! such a file: ONNX Runtime gets its graph [without the weights](detach_weights).

mod adapt;
mod bind;
mod complexity;
mod describe;
mod detach;
mod error;
mod fingerprint;
mod node;
mod numbers;
mod prologue;
pub mod protobuf;
mod rewrite;
mod schema;

use std::borrow::Cow;

pub use self::adapt::{InputForm, LEVELS_PREFIX, MASK_NAME, adapt, take_levels};
pub use self::bind::{FloatTensor, bind_inputs};
pub use self::describe::{Ending, GraphInfo, GraphOutput, describe};
pub use self::detach::{DETACHED_FILE, detach_weights};
pub use self::error::OnnxError;
pub use self::fingerprint::{Fingerprint, fingerprint};
pub use self::prologue::{OwnNormalization, OwnResize, PixelRange, Prologue};
use self::protobuf::{Value, encode_header, fields, get_string};
pub use self::rewrite::{FloatType, RewrittenGraph, rewrite};
use self::schema::{
    attribute_proto, data_location, entry_proto, function_proto, graph_proto, model_proto,
    node_proto, sparse_tensor_proto, tensor_proto, training_proto,
};

/// Maximum size of an ONNX file with its weights, in bytes.
pub const FILE_BYTES_MAX: u64 = 16_000_000_000;
/// Maximum nesting depth of protobuf messages, to prevent a stack overflow.
const DEPTH_MAX: usize = 100;

/// The protobuf messages that can contain tensors.
#[derive(Clone, Copy)]
enum MessageType {
    Model,
    Training,
    Function,
    Graph,
    Node,
    Attribute,
    SparseTensor,
    Tensor,
}

impl MessageType {
    /// Returns the message type of the field with this number, if it can contain tensors.
    fn field_type(self, number: u64) -> Option<MessageType> {
        Some(match (self, number) {
            (Self::Model, model_proto::GRAPH)
            | (Self::Training, training_proto::INITIALIZATION | training_proto::ALGORITHM)
            | (Self::Attribute, attribute_proto::G | attribute_proto::GRAPHS) => Self::Graph,
            (Self::Model, model_proto::TRAINING_INFO) => Self::Training,
            (Self::Model, model_proto::FUNCTIONS) => Self::Function,
            (Self::Graph, graph_proto::NODE) | (Self::Function, function_proto::NODE) => Self::Node,
            (Self::Node, node_proto::ATTRIBUTE)
            | (Self::Function, function_proto::ATTRIBUTE_PROTO) => Self::Attribute,
            (Self::Graph, graph_proto::SPARSE_INITIALIZER)
            | (Self::Attribute, attribute_proto::SPARSE_TENSOR)
            | (Self::Attribute, attribute_proto::SPARSE_TENSORS) => Self::SparseTensor,
            (Self::Graph, graph_proto::INITIALIZER)
            | (Self::Attribute, attribute_proto::T | attribute_proto::TENSORS)
            | (Self::SparseTensor, sparse_tensor_proto::VALUES | sparse_tensor_proto::INDICES) => {
                Self::Tensor
            }
            _ => return None,
        })
    }
}

/// A reference to tensor data in another file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExternalData {
    /// Path relative to the directory of the ONNX file. It is untrusted and has not been
    /// validated.
    pub file: String,
    /// Start of the data in the file, in bytes.
    pub offset: u64,
    /// Length in bytes. `None` means up to the end of the file.
    pub length: Option<u64>,
}

/// A part of a rewritten file. The caller writes the parts one after the other, so the weights need
/// not be in memory.
pub enum Chunk<'a> {
    /// Bytes of the original file, or a few new bytes.
    Bytes(Cow<'a, [u8]>),
    /// The data of a tensor in another file, and its length in bytes.
    External(ExternalData, u64),
}

impl Chunk<'_> {
    /// Returns the size of the chunk.
    pub fn bytes(&self) -> u64 {
        match self {
            Chunk::Bytes(bytes) => bytes.len() as u64,
            Chunk::External(_, length) => *length,
        }
    }
}

/// Returns the length of a tensor's data in another file.
type MeasureExternal<'r, E> = &'r mut dyn FnMut(&ExternalData) -> Result<u64, E>;

/// Checks that a file has no external data references.
///
/// # Errors
///
/// [`OnnxError::ExternalData`] if a tensor refers to another file. Also fails if the file is
/// malformed or nested too deeply.
pub fn check_self_contained(file: &[u8]) -> Result<(), OnnxError> {
    inline_external_data(file, &mut |external| Err(OnnxError::ExternalData(external.file.clone())))
        .map(drop)
}

/// Returns the chunks of a copy of `file` that has its external data inside. `measure` returns the
/// length of each tensor's data. Returns `None` if the file has no external data.
///
/// # Errors
///
/// Fails if the file is malformed or too complex, or if `measure` fails.
pub fn inline_external_data<'a, E: From<OnnxError>>(
    file: &'a [u8],
    measure: MeasureExternal<E>,
) -> Result<Option<Vec<Chunk<'a>>>, E> {
    complexity::check(file)?;
    inline_in_message(file, MessageType::Model, measure)
}

fn inline_in_message<'a, E: From<OnnxError>>(
    message: &'a [u8],
    message_type: MessageType,
    measure: MeasureExternal<E>,
) -> Result<Option<Vec<Chunk<'a>>>, E> {
    if let MessageType::Tensor = message_type {
        return inline_in_tensor(message, measure);
    }
    let mut chunks = Vec::new();
    let mut copied = 0;
    for field in fields(message) {
        let field = field?;
        let (Some(inner), Value::Bytes(bytes)) =
            (message_type.field_type(field.number), field.value)
        else {
            continue;
        };
        if let Some(inlined) = inline_in_message(bytes, inner, measure)? {
            let length = inlined.iter().map(Chunk::bytes).fold(0, u64::saturating_add);
            chunks.push(Chunk::Bytes(message[copied..field.start].into()));
            chunks.push(Chunk::Bytes(encode_header(field.number, length as usize).into()));
            chunks.extend(inlined);
            copied = field.end;
        }
    }
    if chunks.is_empty() {
        return Ok(None);
    }
    chunks.push(Chunk::Bytes(message[copied..].into()));
    Ok(Some(chunks))
}

fn inline_in_tensor<'a, E: From<OnnxError>>(
    tensor: &'a [u8],
    measure: MeasureExternal<E>,
) -> Result<Option<Vec<Chunk<'a>>>, E> {
    let mut chunks = Vec::new();
    let mut external = ExternalData::default();
    let mut is_external = false;
    for field in fields(tensor) {
        let field = field?;
        match (field.number, field.value) {
            (tensor_proto::EXTERNAL_DATA, Value::Bytes(entry)) => {
                let key = get_string(entry, entry_proto::KEY)?;
                let value = get_string(entry, entry_proto::VALUE)?;
                let parse_integer = || value.parse().map_err(|_| OnnxError::Malformed);
                match &key[..] {
                    "location" => external.file = value,
                    "offset" => external.offset = parse_integer()?,
                    "length" => external.length = Some(parse_integer()?),
                    _ => {}
                }
            }
            (tensor_proto::DATA_LOCATION, Value::Varint(location)) => {
                // Treat every value but the default as `EXTERNAL`. ONNX Runtime's parser truncates
                // an enum to 32 bits, so a large value can become `EXTERNAL`. It also skips unknown
                // values, which leaves an earlier `EXTERNAL` in effect.
                is_external |= location != data_location::DEFAULT;
            }
            _ => chunks.push(Chunk::Bytes(tensor[field.start..field.end].into())),
        }
    }
    if !is_external {
        return Ok(None);
    }
    let length = measure(&external)?;
    chunks.push(Chunk::Bytes(encode_header(tensor_proto::RAW_DATA, length as usize).into()));
    chunks.push(Chunk::External(external, length));
    Ok(Some(chunks))
}

/// Joins `chunks` in memory, with what `read` returns for each external tensor.
#[cfg(test)]
fn join(chunks: Vec<Chunk>, mut read: impl FnMut(ExternalData) -> Vec<u8>) -> Vec<u8> {
    let mut file = Vec::new();
    for chunk in chunks {
        match chunk {
            Chunk::Bytes(bytes) => file.extend(&*bytes),
            Chunk::External(external, _) => file.extend(read(external)),
        }
    }
    file
}

#[cfg(test)]
mod tests {
    use test_support::onnx::{columns, external, file, graph, node, subgraph, value, weights};

    use super::*;

    #[test]
    fn describe_reports_shapes_and_output_activation() {
        let model = |last: &str| {
            let nodes = [
                node("Conv", &["x", "w"], &["y"], &[]),
                node(last, &["y"], &["z", "indices"], &[]),
                node("Flatten", &["z"], &["out"], &[]),
            ];
            // Older exporters also list the weights as inputs.
            let inputs = [value("w", 1, &[7]), value("x", 1, &[-1, 3, 96, 128])];
            let outputs = [value("out", 1, &[-1, 37]), value("more", 1, &[5])];
            file(graph(&nodes, &[weights("w", 1, &[7], vec![0; 28])], &inputs, &outputs))
        };
        let file = model("Relu");
        let description = describe(&file).expect("valid");
        assert_eq!(description.input_shape, [None, Some(3), Some(96), Some(128)]);
        let shapes = Vec::from_iter(description.outputs.iter().map(|output| output.shape.clone()));
        assert_eq!(shapes, [Some(vec![37]), Some(vec![5])]);
        for (last, ending) in [
            ("Relu", Ending::Other),
            ("Softmax", Ending::Probabilities),
            ("Sigmoid", Ending::Probabilities),
            ("TopK", Ending::Sorted),
        ] {
            assert_eq!(describe(&model(last)).expect("valid").outputs[0].ending, ending);
        }
    }

    #[test]
    fn describe_handles_half_precision_and_quantized_operators() {
        let nodes = [
            node("Mul", &["x", "c"], &["a"], &[]),
            node("QLinearSigmoid", &["a"], &["b"], &[]),
            node("DequantizeLinear", &["b"], &["y"], &[]),
        ];
        // 1 / 255 as a half-precision float.
        let factor = weights("c", 10, &[], vec![0x04, 0x1c]);
        let file = file(graph(
            &nodes,
            &[factor],
            &[value("x", 10, &[1, 3, 9, 9])],
            &[value("y", 1, &[1, 1])],
        ));
        let description = describe(&file).expect("valid");
        assert_eq!(
            (description.prologue.normalization, description.outputs[0].ending),
            (Some(OwnNormalization::Scales(PixelRange::Bytes)), Ending::Probabilities)
        );
    }

    #[test]
    fn dynamic_quantization_is_found_in_subgraphs() {
        let depends_on_batch = |operator| {
            let body = graph(&[node(operator, &["x"], &["y"], &[])], &[], &[], &[]);
            let branch = node("If", &["c"], &["y"], &[subgraph("then_branch", body)]);
            let input = value("x", 1, &[-1, 3, 9, 9]);
            let file = file(graph(&[branch], &[], &[input], &[value("y", 1, &[-1, 2])]));
            describe(&file).expect("valid").depends_on_batch
        };
        assert!(depends_on_batch("DynamicQuantizeLinear"));
        assert!(!depends_on_batch("QuantizeLinear"));
    }

    #[test]
    fn external_data_is_inlined_in_subgraphs() {
        let inner = |tensor: Vec<u8>| {
            let body = graph(&[], &[tensor], &[], &[]);
            let branch = node("If", &["c"], &["y"], &[subgraph("then_branch", body)]);
            file(graph(&[branch], &[weights("a", 1, &[1], vec![1; 4])], &[], &[]))
        };
        let with_external_data = inner(external("w", &[2], "data.bin", 8));
        let mut requested = Vec::new();
        let chunks = inline_external_data::<OnnxError>(&with_external_data, &mut |_| Ok(8));
        let inlined = join(chunks.expect("valid").expect("changed"), |external| {
            requested.push(external);
            vec![7; 8]
        });
        let file = "data.bin".into();
        let offset = 8;
        let length = None;
        let expected = ExternalData { file, offset, length };
        assert_eq!(requested, [expected]);
        // Identical except for the order of the fields.
        assert_eq!(inlined.len(), inner(weights("w", 1, &[2], vec![7; 8])).len());
        assert_eq!(check_self_contained(&inlined), Ok(()));
        assert_eq!(
            check_self_contained(&with_external_data),
            Err(OnnxError::ExternalData("data.bin".into()))
        );
    }

    #[test]
    fn disguised_external_data_is_detected() {
        for location in [7, (1 << 32) + 1] {
            let mut tensor = external("w", &[2], "secret", 0);
            tensor.extend(protobuf::encode_integer(tensor_proto::DATA_LOCATION, location));
            let model = file(graph(&[], &[tensor], &[], &[]));
            assert_eq!(check_self_contained(&model), Err(OnnxError::ExternalData("secret".into())));
        }
    }

    #[test]
    fn malformed_input_neither_panics_nor_hangs() {
        let valid = columns(3, 4);
        assert_eq!(check_self_contained(&valid), Ok(()));
        for length in 0..valid.len() {
            let _ = (check_self_contained(&valid[..length]), describe(&valid[..length]));
        }
        for index in 0..valid.len() {
            for flip in [1, 0x80, 0xff] {
                let mut bytes = valid.clone();
                bytes[index] ^= flip;
                let _ = (check_self_contained(&bytes), describe(&bytes));
            }
        }
        let mut deep = graph(&[], &[], &[], &[]);
        for _ in 0..1_000 {
            deep = graph(&[node("If", &[], &[], &[subgraph("b", deep)])], &[], &[], &[]);
        }
        assert_eq!(check_self_contained(&file(deep)), Err(OnnxError::TooDeep(DEPTH_MAX)));
        assert!(describe(b"a text").is_err() && describe(b"").is_err());
    }
}
