//! Infers a model's input layout, pixel range and output semantics from its ONNX graph.

use std::collections::{BTreeMap, HashMap};

use super::protobuf::{MALFORMED, all, last, number, text};

// Values of `TensorProto.DataType`.
pub(super) const FLOAT: u64 = 1;
const HALF: u64 = 10;
const BYTE: u64 = 2;
const FLOATS: [u64; 3] = [FLOAT, HALF, 11];
/// Operators that preserve values, apart from rounding.
const PLAIN: [&str; 10] = [
    "Identity",
    "Reshape",
    "Flatten",
    "Squeeze",
    "Unsqueeze",
    "Cast",
    "Transpose",
    "Slice",
    "QuantizeLinear",
    "DequantizeLinear",
];
/// Number of leading operators that are searched for built-in normalization.
const SCALING_STEPS: usize = 8;

/// What an ONNX file reveals about a model's input and output.
#[derive(Debug, Default)]
pub struct Description<'a> {
    /// The input shape, reordered to NCHW. Dynamic dimensions are `None`.
    pub input: Vec<Option<u64>>,
    /// Whether the graph takes its input as NHWC.
    pub is_channels_last: bool,
    /// The expected range of pixel values, if the input type or built-in normalization implies one.
    pub scaling: Option<Scaling>,
    /// Number of outputs per image, if the graph declares it.
    pub outputs: Option<u64>,
    /// Whether the outputs are probabilities rather than logits.
    pub gives_probabilities: bool,
    /// The class names, if the output is a map (`ZipMap`).
    pub keys: Vec<String>,
    /// The `producer_name`: the tool that exported the file.
    pub producer: String,
    /// The `metadata_props`.
    pub metadata: BTreeMap<String, String>,
    /// The node name of the first convolution.
    pub first_layer: String,
    pub(super) images: Outlet<'a>,
    pub(super) scores: Outlet<'a>,
}

/// The range of pixel values that a model expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scaling {
    /// 0 to 255.
    Bytes,
    /// 0 to 1.
    Unit,
}

/// A graph input or output (`ValueInfoProto`).
#[derive(Clone, Debug, Default)]
pub(super) struct Outlet<'a> {
    pub name: &'a [u8],
    /// The element type, or 0 if the value is not a tensor.
    pub kind: u64,
    pub sides: Vec<Option<u64>>,
}

impl<'a> Outlet<'a> {
    fn read(value: &'a [u8]) -> Result<Outlet<'a>, String> {
        let tensor = last(last(value, 2)?, 1)?;
        let length = |side| number(side, 1).filter(|it| (1..1 << 31).contains(it));
        let sides = all(last(tensor, 2)?, 1)?.into_iter().map(length).collect();
        Ok(Outlet { name: last(value, 1)?, kind: number(tensor, 1).unwrap_or(0), sides })
    }
}

struct Node<'a> {
    message: &'a [u8],
    operator: &'a str,
    inputs: Vec<&'a [u8]>,
    output: &'a [u8],
}

impl<'a> Node<'a> {
    fn read(message: &'a [u8]) -> Result<Node<'a>, String> {
        let operator = str::from_utf8(last(message, 4)?).unwrap_or_default();
        Ok(Node { message, operator, inputs: all(message, 1)?, output: last(message, 2)? })
    }
}

/// Analyzes the graph of an ONNX file.
///
/// # Errors
///
/// Fails if the file is malformed, or if the graph has no input or no output.
pub fn describe(file: &[u8]) -> Result<Description<'_>, String> {
    let graph = last(file, 7)?;
    let nodes: Vec<Node> = all(graph, 1)?.into_iter().map(Node::read).collect::<Result<_, _>>()?;
    let mut weights = HashMap::new();
    for tensor in all(graph, 5)? {
        weights.insert(last(tensor, 8)?, tensor);
    }
    for node in nodes.iter().filter(|it| it.operator == "Constant") {
        weights.insert(node.output, last(last(node.message, 5)?, 5)?);
    }
    let outlets =
        |field| all(graph, field)?.into_iter().map(Outlet::read).collect::<Result<Vec<_>, _>>();
    // Older exporters also list the weights as inputs.
    let images = outlets(11)?.into_iter().find(|it| !weights.contains_key(it.name));
    let images = images.ok_or(MALFORMED)?;
    let (scores, keys) = find_scores(outlets(12)?, &nodes)?;
    let (mut input, is_colours) = (images.sides.clone(), |side| matches!(side, Some(1 | 3)));
    let is_channels_last =
        matches!(input[..], [_, second, _, last] if !is_colours(second) && is_colours(last));
    if is_channels_last {
        input[1..].rotate_right(1);
    }
    let entry = |entry| Ok((text(entry, 1)?, text(entry, 2)?));
    let first_layer = nodes.iter().find(|it| it.operator == "Conv");
    Ok(Description {
        input,
        is_channels_last,
        scaling: if images.kind == BYTE {
            Some(Scaling::Bytes)
        } else {
            scaling(&nodes, &weights, images.name)
        },
        outputs: match scores.sides[..] {
            // The only dimension is either the batch size or the number of classes.
            [side] => side.or(Some(1)),
            _ => scores.sides.get(1).copied().flatten(),
        },
        gives_probabilities: gives_probabilities(&nodes, scores.name),
        keys,
        producer: text(file, 2)?,
        metadata: all(file, 14)?.into_iter().map(entry).collect::<Result<_, String>>()?,
        first_layer: text(first_layer.map_or(&[], |it| it.message), 3)?,
        images,
        scores,
    })
}

/// Finds the output with the class scores: the first floating-point one. If the graph has a
/// `ZipMap`, returns that node's input and the class names instead.
fn find_scores<'a>(
    outputs: Vec<Outlet<'a>>,
    nodes: &[Node<'a>],
) -> Result<(Outlet<'a>, Vec<String>), String> {
    if let Some(map) = nodes.iter().find(|it| it.operator == "ZipMap") {
        let keys = all(last(map.message, 5)?, 9)?.into_iter();
        let keys: Vec<String> = keys.map(|key| String::from_utf8_lossy(key).into()).collect();
        let sides = vec![None, Some(keys.len() as u64).filter(|count| *count > 0)];
        return Ok((Outlet { name: map.inputs.first().ok_or(MALFORMED)?, kind: 0, sides }, keys));
    }
    let scores = outputs.iter().find(|it| FLOATS.contains(&it.kind)).or(outputs.first());
    Ok((scores.ok_or(MALFORMED)?.clone(), Vec::new()))
}

/// Infers the pixel range by following the input through the first operators, until one of them
/// rescales it or subtracts a mean.
fn scaling<'a>(
    nodes: &[Node<'a>],
    weights: &HashMap<&[u8], &[u8]>,
    mut name: &'a [u8],
) -> Option<Scaling> {
    for _ in 0..SCALING_STEPS {
        let node = nodes.iter().find(|it| it.operator != "Shape" && it.inputs.contains(&name))?;
        name = node.output;
        if PLAIN.contains(&node.operator) || node.operator == "Resize" {
            continue;
        }
        let constant = node.inputs.iter().find_map(|input| weights.get(input))?;
        match (node.operator, largest(constant)?) {
            ("Mul", ..0.05) | ("Div" | "Sub" | "Add", 20.0..) => return Some(Scaling::Bytes),
            ("Sub" | "Add", 0.1..=1.0) => return Some(Scaling::Unit),
            ("Mul" | "Div" | "Sub" | "Add", _) => {}
            _ => return None,
        }
    }
    None
}

/// Returns the largest absolute value in a float tensor that is a scalar or has one element per
/// channel.
fn largest(tensor: &[u8]) -> Option<f32> {
    let parts = [all(tensor, 4).ok()?, all(tensor, 9).ok()?].concat();
    let bytes: Vec<u8> = parts.into_iter().flatten().copied().take(16).collect();
    // Widen f16 to f32: shift the bits into place, then correct the exponent bias (127 - 15 = 112).
    let half = |it: &[u8; 2]| {
        f32::from_bits(u32::from(u16::from_le_bytes(*it) & 0x7fff) << 13) * 2f32.powi(112)
    };
    let numbers: Vec<f32> = match number(tensor, 2)? {
        FLOAT => bytes.as_chunks().0.iter().map(|it| f32::from_le_bytes(*it).abs()).collect(),
        HALF => bytes.as_chunks().0.iter().map(half).collect(),
        _ => return None,
    };
    numbers.iter().copied().reduce(f32::max).filter(|_| numbers.len() <= 3)
}

/// Returns whether the named output is produced by a softmax or a sigmoid.
fn gives_probabilities<'a>(nodes: &[Node<'a>], mut name: &'a [u8]) -> bool {
    let mut nodes: HashMap<&[u8], &Node> = nodes.iter().map(|node| (node.output, node)).collect();
    while let Some(node) = nodes.remove(name) {
        if !PLAIN.contains(&node.operator) {
            return matches!(node.operator.trim_start_matches("QLinear"), "Softmax" | "Sigmoid");
        }
        name = node.inputs.first().copied().unwrap_or_default();
    }
    false
}
