//! Inspects and rewrites ONNX files without loading them into ONNX Runtime.
//!
//! An ONNX file can reference external data files for its weights. The client inlines them before
//! publishing a model. Nodes reject such references, because a malicious model could use them to
//! read local files.
//!
//! Field numbers and data types follow `onnx.proto`.

mod adapt;
mod describe;
mod protobuf;

use std::borrow::Cow;

pub use self::adapt::{Wishes, adapt};
pub use self::describe::{Description, Scaling, describe};
use self::protobuf::{MALFORMED, Value, fields, header, last};

/// Maximum size of an ONNX file in bytes, which is the limit for a protobuf message.
pub const FILE_BYTES_MAX: u64 = i32::MAX as u64;
/// Maximum nesting depth of messages, to prevent a stack overflow.
const DEPTH_MAX: usize = 100;

/// The protobuf messages that can contain tensors.
#[derive(Clone, Copy)]
enum Kind {
    Model,
    Training,
    Function,
    Graph,
    Node,
    Attribute,
    SparseTensor,
    Tensor,
}

impl Kind {
    /// Returns the message type of the field with this number, if it can contain tensors.
    fn field(self, number: u64) -> Option<Kind> {
        Some(match (self, number) {
            (Kind::Model, 7) | (Kind::Training, 1 | 2) | (Kind::Attribute, 6 | 11) => Kind::Graph,
            (Kind::Model, 20) => Kind::Training,
            (Kind::Model, 25) => Kind::Function,
            (Kind::Graph, 1) | (Kind::Function, 7) => Kind::Node,
            (Kind::Node, 5) | (Kind::Function, 11) => Kind::Attribute,
            (Kind::Graph, 15) | (Kind::Attribute, 22 | 23) => Kind::SparseTensor,
            (Kind::Graph, 5) | (Kind::Attribute, 5 | 10) | (Kind::SparseTensor, 1 | 2) => {
                Kind::Tensor
            }
            _ => return None,
        })
    }
}

/// A reference to tensor data in another file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct External {
    /// Path relative to the directory of the ONNX file. It is untrusted and has not been validated.
    pub file: String,
    /// Start of the data in the file, in bytes.
    pub offset: u64,
    /// Length in bytes. `None` means up to the end of the file.
    pub length: Option<u64>,
}

/// A rewritten file as a sequence of chunks, most of which borrow from the original.
pub type Parts<'a> = Vec<Cow<'a, [u8]>>;
type Read<'r> = &'r mut dyn FnMut(External) -> Result<Vec<u8>, String>;

/// Replaces each external data reference with the bytes that `read` returns for it. Returns `None`
/// if the file has no such references.
///
/// # Errors
///
/// Fails if the file is malformed or nested too deeply, or if `read` fails.
pub fn pack<'a>(file: &'a [u8], read: Read) -> Result<Option<Parts<'a>>, String> {
    pack_message(file, Kind::Model, DEPTH_MAX, read)
}

fn pack_message<'a>(
    message: &'a [u8],
    kind: Kind,
    depth: usize,
    read: Read,
) -> Result<Option<Parts<'a>>, String> {
    if let Kind::Tensor = kind {
        return pack_tensor(message, read);
    }
    let (mut parts, mut copied) = (Parts::new(), 0);
    for field in fields(message) {
        let field = field?;
        let (Some(inner), Value::Bytes(bytes)) = (kind.field(field.number), field.value) else {
            continue;
        };
        let depth = depth.checked_sub(1).ok_or(MALFORMED)?;
        if let Some(packed) = pack_message(bytes, inner, depth, read)? {
            let length = packed.iter().map(|part| part.len()).sum();
            parts.push(message[copied..field.begin].into());
            parts.push(header(field.number, length).into());
            parts.extend(packed);
            copied = field.end;
        }
    }
    if parts.is_empty() {
        return Ok(None);
    }
    parts.push(message[copied..].into());
    Ok(Some(parts))
}

fn pack_tensor<'a>(tensor: &'a [u8], read: Read) -> Result<Option<Parts<'a>>, String> {
    const RAW_DATA: u64 = 9;
    let (mut parts, mut external, mut is_external) = (Parts::new(), External::default(), false);
    for field in fields(tensor) {
        let field = field?;
        match (field.number, field.value) {
            (13, Value::Bytes(entry)) => {
                let [key, value] = [last(entry, 1)?, last(entry, 2)?].map(String::from_utf8_lossy);
                let number = || value.parse().map_err(|_| String::from(MALFORMED));
                match &key[..] {
                    "location" => external.file = value.into(),
                    "offset" => external.offset = number()?,
                    "length" => external.length = Some(number()?),
                    _ => {}
                }
            }
            (14, Value::Number(place)) => is_external = place == 1,
            _ => parts.push(tensor[field.begin..field.end].into()),
        }
    }
    if !is_external {
        return Ok(None);
    }
    let content = read(external)?;
    parts.push(header(RAW_DATA, content.len()).into());
    parts.push(content.into());
    Ok(Some(parts))
}

#[cfg(test)]
mod tests {
    use test_support::onnx::{columns, external, file, graph, node, subgraph, value, weights};

    use super::*;

    fn refuse(external: External) -> Result<Vec<u8>, String> {
        Err(external.file)
    }

    #[test]
    fn a_description_has_the_sides_the_labels_and_the_kind_of_the_answers() {
        let network = |last: &str| {
            let nodes = [
                node("Conv", &["x", "w"], &["y"], &[]),
                node(last, &["y"], &["z"], &[]),
                node("Flatten", &["z"], &["out"], &[]),
            ];
            // Older exporters also list the weights as inputs.
            let inputs = [value("w", 1, &[7]), value("x", 1, &[-1, 3, 96, 128])];
            let outputs = [value("out", 1, &[-1, 37]), value("more", 1, &[5])];
            file(graph(&nodes, &[weights("w", 1, &[7], vec![0; 28])], &inputs, &outputs))
        };
        let file = network("Relu");
        let found = describe(&file).expect("valid");
        assert_eq!(found.input, [None, Some(3), Some(96), Some(128)]);
        assert_eq!((found.outputs, found.gives_probabilities), (Some(37), false));
        for last in ["Softmax", "Sigmoid"] {
            assert!(describe(&network(last)).expect("valid").gives_probabilities);
        }
    }

    #[test]
    fn smaller_numbers_hide_neither_the_scaling_nor_the_sigmoid() {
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
        let found = describe(&file).expect("valid");
        assert_eq!((found.scaling, found.gives_probabilities), (Some(Scaling::Bytes), true));
    }

    #[test]
    fn weights_in_other_files_are_packed_wherever_they_are() {
        let inner = |tensor: Vec<u8>| {
            let body = graph(&[], &[tensor], &[], &[]);
            let branch = node("If", &["c"], &["y"], &[subgraph("then_branch", body)]);
            file(graph(&[branch], &[weights("a", 1, &[1], vec![1; 4])], &[], &[]))
        };
        let separate = inner(external("w", &[2], "data.bin", 8));
        let mut asked = Vec::new();
        let packed = pack(&separate, &mut |external| {
            asked.push(external);
            Ok(vec![7; 8])
        });
        let packed = packed.expect("valid").expect("changed").concat();
        let (file, offset, length) = ("data.bin".into(), 8, None);
        let wanted = External { file, offset, length };
        assert_eq!(asked, [wanted]);
        // Identical except for the order of the fields.
        assert_eq!(packed.len(), inner(weights("w", 1, &[2], vec![7; 8])).len());
        assert_eq!(pack(&packed, &mut refuse), Ok(None));
        assert_eq!(pack(&separate, &mut refuse), Err("data.bin".into()));
    }

    #[test]
    fn no_bytes_make_it_panic_or_take_long() {
        let whole = columns(3, 4);
        assert_eq!(pack(&whole, &mut refuse), Ok(None));
        for length in 0..whole.len() {
            let _ = (pack(&whole[..length], &mut refuse), describe(&whole[..length]));
        }
        for place in 0..whole.len() {
            for flip in [1, 0x80, 0xff] {
                let mut bytes = whole.clone();
                bytes[place] ^= flip;
                let _ = (pack(&bytes, &mut refuse), describe(&bytes));
            }
        }
        let mut deep = graph(&[], &[], &[], &[]);
        for _ in 0..1_000 {
            deep = graph(&[node("If", &[], &[], &[subgraph("b", deep)])], &[], &[], &[]);
        }
        assert_eq!(pack(&file(deep), &mut refuse), Err(MALFORMED.into()));
        assert!(describe(b"a text").is_err() && describe(b"").is_err());
    }
}
