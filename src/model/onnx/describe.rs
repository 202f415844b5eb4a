//! Infers a model's input layout, pixel range and output semantics from its ONNX graph.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use super::error::OnnxError;
use super::protobuf::{Value, fields, get_bytes, get_integer, get_repeated, get_string};
use super::schema::{
    attribute_proto, data_type, dimension_proto, entry_proto, graph_proto, model_proto, node_proto,
    shape_proto, tensor_proto, tensor_type_proto, type_proto, value_info_proto,
};
use super::{DEPTH_MAX, MessageType};

const FLOAT_TYPES: [u64; 3] = [data_type::FLOAT, data_type::FLOAT16, data_type::DOUBLE];
/// Operators that preserve values, apart from rounding.
const PASS_THROUGH_OPERATORS: [&str; 10] = [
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
/// Operators of dynamic quantization, which computes one scale for the whole batch. The last two
/// also reveal it where the scale comes from ordinary operators, as before opset 11.
const DYNAMIC_QUANTIZATION_OPERATORS: [&str; 5] = [
    "DynamicQuantizeLinear",
    "DynamicQuantizeMatMul",
    "DynamicQuantizeLSTM",
    "ConvInteger",
    "MatMulInteger",
];
/// Parts of the names that exporters give to an embedding output, in order of preference: CLIP has
/// both `image_embeds`, which is in the space of its texts, and `pooler_output`.
const EMBEDDING_NAMES: [&str; 4] = ["features", "embed", "pooler", "pooled"];
/// Number of leading operators that are searched for built-in normalization.
const NORMALIZATION_DEPTH_MAX: usize = 8;

/// What an ONNX file reveals about a model's input and output.
#[derive(Debug, Default)]
pub struct GraphInfo<'a> {
    /// The input shape, reordered to NCHW. Dynamic dimensions are `None`.
    pub input_shape: Vec<Option<u64>>,
    /// Whether the graph takes its input as NHWC.
    pub is_channels_last: bool,
    /// The expected range of pixel values, if the input type or built-in normalization implies
    /// one.
    pub pixel_range: Option<PixelRange>,
    /// Number of outputs per image, if the graph declares it.
    pub output_count: Option<u64>,
    /// Whether the outputs are probabilities rather than logits.
    pub outputs_probabilities: bool,
    /// Whether the model quantizes dynamically, which makes the output for an image depend on the
    /// other images of its batch.
    pub depends_on_batch: bool,
    /// The class names, if the output is a map (`ZipMap`).
    pub class_names: Vec<String>,
    /// The `producer_name`: the tool that exported the file.
    pub producer: String,
    /// The `metadata_props`.
    pub metadata: BTreeMap<String, String>,
    /// The node name of the first convolution.
    pub first_convolution: String,
    pub(super) image_input: ValueInfo<'a>,
    /// The class scores, or the embedding if the model has no scores.
    pub(super) score_output: ValueInfo<'a>,
    /// The output that is named like an embedding, if any.
    pub(super) embedding_output: Option<ValueInfo<'a>>,
}

impl GraphInfo<'_> {
    /// Returns the name of the output with the class scores, or with the embedding if the model has
    /// no scores.
    pub fn output_name(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.score_output.name)
    }

    /// Returns the name of the output that is named like an embedding, or else
    /// [`GraphInfo::output_name`].
    pub fn embedding_name(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.embedding_output.as_ref().unwrap_or(&self.score_output).name)
    }

    /// Guesses whether the model has an embedding as its only result, rather than class scores.
    ///
    /// The graph cannot prove it, because a projection and a classification head are the same
    /// operator. The evidence is the output's name, or else a size that is typical of a hidden
    /// layer and rare for a set of classes.
    pub fn resembles_embedding_model(&self) -> bool {
        let has_scores = self.outputs_probabilities || self.score_output.name_contains("logit");
        let has_typical_size = self.output_count.is_some_and(|it| it >= 128 && it % 32 == 0);
        match &self.embedding_output {
            Some(embedding) => embedding.name == self.score_output.name,
            None => has_typical_size && !has_scores,
        }
    }
}

/// The range of pixel values that a model expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PixelRange {
    /// 0 to 255.
    Bytes,
    /// 0 to 1.
    Unit,
}

/// A graph input or output (`ValueInfoProto`).
#[derive(Clone, Debug, Default)]
pub(super) struct ValueInfo<'a> {
    pub(crate) name: &'a [u8],
    /// The element type, or `UNDEFINED` if the value is not a tensor.
    pub(crate) element_type: u64,
    pub(crate) shape: Vec<Option<u64>>,
}

impl<'a> ValueInfo<'a> {
    fn parse(value: &'a [u8]) -> Result<ValueInfo<'a>, OnnxError> {
        let tensor = get_bytes(get_bytes(value, value_info_proto::TYPE)?, type_proto::TENSOR_TYPE)?;
        let length = |dimension| {
            get_integer(dimension, dimension_proto::DIM_VALUE)
                .filter(|it| (1..1 << 31).contains(it))
        };
        let dimensions =
            get_repeated(get_bytes(tensor, tensor_type_proto::SHAPE)?, shape_proto::DIM)?;
        let shape = dimensions.into_iter().map(length).collect();
        Ok(ValueInfo {
            name: get_bytes(value, value_info_proto::NAME)?,
            element_type: get_integer(tensor, tensor_type_proto::ELEM_TYPE)
                .unwrap_or(data_type::UNDEFINED),
            shape,
        })
    }

    fn name_contains(&self, part: &str) -> bool {
        String::from_utf8_lossy(self.name).to_lowercase().contains(part)
    }

    /// Returns whether this can be one vector of floats per image, as opposed to a sequence of
    /// tokens or a spatial map. Hugging Face often declares no sizes for those.
    fn may_be_vector(&self) -> bool {
        FLOAT_TYPES.contains(&self.element_type)
            && self.shape.iter().skip(2).flatten().all(|size| *size == 1)
            && !self.name_contains("hidden_state")
    }
}

struct Node<'a> {
    message: &'a [u8],
    operator: &'a str,
    inputs: Vec<&'a [u8]>,
    output: &'a [u8],
}

impl<'a> Node<'a> {
    fn parse(message: &'a [u8]) -> Result<Node<'a>, OnnxError> {
        let operator = str::from_utf8(get_bytes(message, node_proto::OP_TYPE)?).unwrap_or_default();
        Ok(Node {
            message,
            operator,
            inputs: get_repeated(message, node_proto::INPUT)?,
            output: get_bytes(message, node_proto::OUTPUT)?,
        })
    }
}

/// Analyzes the graph of an ONNX file.
///
/// # Errors
///
/// Fails if the file is malformed, or if the graph has no input or no output.
pub fn describe(file: &[u8]) -> Result<GraphInfo<'_>, OnnxError> {
    let graph = get_bytes(file, model_proto::GRAPH)?;
    let nodes: Vec<Node> = get_repeated(graph, graph_proto::NODE)?
        .into_iter()
        .map(Node::parse)
        .collect::<Result<_, _>>()?;
    let constants = find_constants(graph, &nodes)?;
    let value_infos = |field| {
        get_repeated(graph, field)?.into_iter().map(ValueInfo::parse).collect::<Result<Vec<_>, _>>()
    };
    // Older exporters also list the weights as inputs.
    let image_input =
        value_infos(graph_proto::INPUT)?.into_iter().find(|it| !constants.contains_key(it.name));
    let image_input = image_input.ok_or(OnnxError::Malformed)?;
    let outputs = value_infos(graph_proto::OUTPUT)?;
    let (score_output, class_names) = find_scores(&outputs, &nodes)?;
    let mut input_shape = image_input.shape.clone();
    let is_channel_count = |dimension| matches!(dimension, Some(1 | 3));
    let is_channels_last = match input_shape[..] {
        [_, second, _, last] => !is_channel_count(second) && is_channel_count(last),
        _ => false,
    };
    if is_channels_last {
        input_shape[1..].rotate_right(1);
    }
    let entry =
        |entry| Ok((get_string(entry, entry_proto::KEY)?, get_string(entry, entry_proto::VALUE)?));
    let first_convolution = nodes.iter().find(|it| it.operator == "Conv");
    Ok(GraphInfo {
        input_shape,
        is_channels_last,
        pixel_range: if image_input.element_type == data_type::UINT8 {
            Some(PixelRange::Bytes)
        } else {
            infer_pixel_range(&nodes, &constants, image_input.name)
        },
        output_count: match score_output.shape[..] {
            // The only dimension is either the batch size or the number of classes.
            [dimension] => dimension.or(Some(1)),
            _ => score_output.shape.get(1).copied().flatten(),
        },
        outputs_probabilities: outputs_probabilities(&nodes, score_output.name),
        depends_on_batch: quantizes_dynamically(file, MessageType::Model, DEPTH_MAX)?,
        class_names,
        producer: get_string(file, model_proto::PRODUCER_NAME)?,
        metadata: get_repeated(file, model_proto::METADATA_PROPS)?
            .into_iter()
            .map(entry)
            .collect::<Result<_, OnnxError>>()?,
        first_convolution: get_string(
            first_convolution.map_or(&[], |it| it.message),
            node_proto::NAME,
        )?,
        image_input,
        score_output,
        embedding_output: find_embedding(&outputs).cloned(),
    })
}

/// Searches all nodes in `message`, including those of subgraphs and functions.
fn quantizes_dynamically(
    message: &[u8],
    message_type: MessageType,
    depth: usize,
) -> Result<bool, OnnxError> {
    match message_type {
        MessageType::Tensor => return Ok(false),
        MessageType::Node
            if DYNAMIC_QUANTIZATION_OPERATORS.contains(&Node::parse(message)?.operator) =>
        {
            return Ok(true);
        }
        _ => {}
    }
    let depth = depth.checked_sub(1).ok_or(OnnxError::TooDeep(DEPTH_MAX))?;
    for field in fields(message) {
        let field = field?;
        if let Some(inner) = message_type.field_type(field.number)
            && let Value::Bytes(bytes) = field.value
            && quantizes_dynamically(bytes, inner, depth)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the graph's initializers and the values of its `Constant` nodes, as tensors by name.
fn find_constants<'a>(
    graph: &'a [u8],
    nodes: &[Node<'a>],
) -> Result<HashMap<&'a [u8], &'a [u8]>, OnnxError> {
    let mut constants = HashMap::new();
    for tensor in get_repeated(graph, graph_proto::INITIALIZER)? {
        constants.insert(get_bytes(tensor, tensor_proto::NAME)?, tensor);
    }
    for node in nodes.iter().filter(|it| it.operator == "Constant") {
        let attribute = get_bytes(node.message, node_proto::ATTRIBUTE)?;
        constants.insert(node.output, get_bytes(attribute, attribute_proto::T)?);
    }
    Ok(constants)
}

fn find_embedding<'a, 'b>(outputs: &'b [ValueInfo<'a>]) -> Option<&'b ValueInfo<'a>> {
    let named = |part| outputs.iter().find(|it| it.may_be_vector() && it.name_contains(part));
    EMBEDDING_NAMES.into_iter().find_map(named)
}

/// Finds the output with the class scores: the first vector that is not named like an embedding, or
/// else the embedding. If the graph has a `ZipMap`, returns that node's input and the class names.
fn find_scores<'a>(
    outputs: &[ValueInfo<'a>],
    nodes: &[Node<'a>],
) -> Result<(ValueInfo<'a>, Vec<String>), OnnxError> {
    if let Some(map) = nodes.iter().find(|it| it.operator == "ZipMap") {
        let attribute = get_bytes(map.message, node_proto::ATTRIBUTE)?;
        let class_names = get_repeated(attribute, attribute_proto::STRINGS)?.into_iter();
        let class_names: Vec<String> =
            class_names.map(|key| String::from_utf8_lossy(key).into()).collect();
        let shape = vec![None, Some(class_names.len() as u64).filter(|count| *count > 0)];
        return Ok((
            ValueInfo {
                name: map.inputs.first().ok_or(OnnxError::Malformed)?,
                element_type: data_type::UNDEFINED,
                shape,
            },
            class_names,
        ));
    }
    let is_embedding = |it: &ValueInfo| EMBEDDING_NAMES.iter().any(|part| it.name_contains(part));
    let scores = outputs.iter().find(|it| it.may_be_vector() && !is_embedding(it));
    let scores = scores.or(find_embedding(outputs)).or(outputs.first());
    Ok((scores.ok_or(OnnxError::Malformed)?.clone(), Vec::new()))
}

/// Infers the pixel range by following the input through the first operators, until one of them
/// rescales it or subtracts a mean.
fn infer_pixel_range<'a>(
    nodes: &[Node<'a>],
    constants: &HashMap<&[u8], &[u8]>,
    mut name: &'a [u8],
) -> Option<PixelRange> {
    for _ in 0..NORMALIZATION_DEPTH_MAX {
        let node = nodes.iter().find(|it| it.operator != "Shape" && it.inputs.contains(&name))?;
        name = node.output;
        if PASS_THROUGH_OPERATORS.contains(&node.operator) || node.operator == "Resize" {
            continue;
        }
        let constant = node.inputs.iter().find_map(|input| constants.get(input))?;
        match (node.operator, max_abs(constant)?) {
            ("Mul", ..0.05) | ("Div" | "Sub" | "Add", 20.0..) => return Some(PixelRange::Bytes),
            ("Sub" | "Add", 0.1..=1.0) => return Some(PixelRange::Unit),
            ("Mul" | "Div" | "Sub" | "Add", _) => {}
            _ => return None,
        }
    }
    None
}

/// Returns the largest absolute value in a float tensor that is a scalar or has one element per
/// channel.
fn max_abs(tensor: &[u8]) -> Option<f32> {
    let parts = [
        get_repeated(tensor, tensor_proto::FLOAT_DATA).ok()?,
        get_repeated(tensor, tensor_proto::RAW_DATA).ok()?,
    ]
    .concat();
    let bytes: Vec<u8> = parts.into_iter().flatten().copied().take(16).collect();
    // Widen f16 to f32: shift the bits into place, then correct the exponent bias (127 - 15 = 112).
    let widen = |it: &[u8; 2]| {
        f32::from_bits(u32::from(u16::from_le_bytes(*it) & 0x7fff) << 13) * 2f32.powi(112)
    };
    let values: Vec<f32> = match get_integer(tensor, tensor_proto::DATA_TYPE)? {
        data_type::FLOAT => {
            bytes.as_chunks().0.iter().map(|it| f32::from_le_bytes(*it).abs()).collect()
        }
        data_type::FLOAT16 => bytes.as_chunks().0.iter().map(widen).collect(),
        _ => return None,
    };
    values.iter().copied().reduce(f32::max).filter(|_| values.len() <= 3)
}

/// Returns whether the named output is produced by a softmax or a sigmoid.
fn outputs_probabilities<'a>(nodes: &[Node<'a>], mut name: &'a [u8]) -> bool {
    let mut nodes: HashMap<&[u8], &Node> = nodes.iter().map(|node| (node.output, node)).collect();
    while let Some(node) = nodes.remove(name) {
        if !PASS_THROUGH_OPERATORS.contains(&node.operator) {
            return matches!(node.operator.trim_start_matches("QLinear"), "Softmax" | "Sigmoid");
        }
        name = node.inputs.first().copied().unwrap_or_default();
    }
    false
}
