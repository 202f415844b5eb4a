//! Infers a model's input layout, pixel range and output semantics from its ONNX graph.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use super::adapt::{InputForm, MASK_NAME};
use super::error::OnnxError;
use super::node::Node;
use super::numbers::Constants;
use super::prologue::{self, OwnNormalization, PixelRange, Prologue};
use super::protobuf::{Value, fields, get_bytes, get_integer, get_repeated, get_string};
use super::schema::{
    attribute_proto, data_type, dimension_proto, entry_proto, graph_proto, model_proto, node_proto,
    shape_proto, tensor_proto, tensor_type_proto, type_proto, value_info_proto,
};
use super::{DEPTH_MAX, MessageType, complexity};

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
/// The operators of a layer with weights. Only the operators after the last such layer determine
/// what an output means.
const LAYER_OPERATORS: [&str; 3] = ["Gemm", "MatMul", "Conv"];
/// Operators that may confine values to the range from 0 to 1, either alone or as one step of a
/// hand-written softmax or sigmoid.
const SQUASHING_OPERATORS: [&str; 7] =
    ["Softmax", "Sigmoid", "HardSigmoid", "Exp", "Reciprocal", "Tanh", "Clip"];
/// The second input of a DETR-like model, which marks the pixels that are not padding.
const MASK_INPUT: &[u8] = b"pixel_mask";

/// What an ONNX file reveals about a model's input and output.
#[derive(Debug, Default)]
pub struct GraphInfo<'a> {
    /// The input shape, reordered to NCHW. Dynamic dimensions are `None`.
    pub input_shape: Vec<Option<u64>>,
    /// How the graph's own input differs from the NCHW layout.
    pub form: InputForm,
    /// The preprocessing that the graph performs itself.
    pub prologue: Prologue,
    /// The values that the input can hold, if it has an 8-bit type.
    pub integer_range: Option<RangeInclusive<i32>>,
    /// The outputs that are tensors of numbers, in the graph's order.
    pub outputs: Vec<GraphOutput>,
    /// The names of the outputs that are not numeric tensors, such as strings. No task can use
    /// them.
    pub unusable_outputs: Vec<String>,
    /// Whether the output for an image may depend on the rest of its batch, because the model
    /// quantizes dynamically, or suppresses boxes in a loop that its export has unrolled.
    pub depends_on_batch: bool,
    /// Whether the graph computes both sines and cosines, as a detector of rotated boxes does.
    pub has_trigonometry: bool,
    /// The class names, if the output is a map (`ZipMap`).
    pub class_names: Vec<String>,
    /// The `producer_name`: the tool that exported the file.
    pub producer: String,
    /// The file's `metadata_props`, by key.
    pub metadata: BTreeMap<String, String>,
    /// The node name of the first convolution, or an empty string if there is none.
    pub first_convolution: String,
    pub(super) image_input: ValueInfo<'a>,
    pub(super) mask_input: Option<ValueInfo<'a>>,
    pub(super) size_input: Option<ValueInfo<'a>>,
}

impl GraphInfo<'_> {
    /// Returns the name of a second input with two values per image. [`adapt`](super::adapt())
    /// fills that input with ones, which is right only if it is the size by which a detector
    /// multiplies its boxes.
    pub fn size_input(&self) -> Option<String> {
        Some(String::from_utf8_lossy(self.size_input.as_ref()?.name).into())
    }

    /// Returns the entry of the `metadata_props` with this key, or an empty text.
    pub fn property(&self, key: &str) -> &str {
        self.metadata.get(key).map_or("", String::as_str)
    }

    /// Returns whether Ultralytics has exported the model with `nms=True`.
    pub fn has_ultralytics_nms(&self) -> bool {
        self.property("args").contains("'nms': True")
    }
}

/// The inputs of a graph, by their meaning.
struct Inputs<'a> {
    images: ValueInfo<'a>,
    mask: Option<ValueInfo<'a>>,
    size: Option<ValueInfo<'a>>,
}

/// One output of a graph.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GraphOutput {
    /// The output's name in the graph.
    pub name: String,
    /// The output's shape without the batch dimension, if it is declared. A dynamic dimension is
    /// -1.
    pub shape: Option<Vec<i64>>,
    /// Whether the output holds integers or Booleans rather than floats.
    pub is_integer: bool,
    /// What the last operators before the output imply about its values.
    pub ending: Ending,
}

/// What the last operators before an output say about its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The values come from a softmax or a sigmoid.
    Probabilities,
    /// The values come from `TopK`, so a position is a rank and not a class.
    Sorted,
    /// An operator after the last layer may confine the values to the range from 0 to 1.
    Squashed,
    /// The operators imply nothing about the values.
    Other,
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
                .filter(|size| (1..1 << 31).contains(size))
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

    /// Returns this output's shape without the batch dimension, and with -1 for a dynamic
    /// dimension, or `None` if it declares no dimensions. `batch` is the batch size of the graph's
    /// input, or `None` if that is dynamic.
    fn shape_per_image(&self, batch: Option<u64>) -> Option<Vec<i64>> {
        let has_batch = match self.shape[..] {
            [] => return None,
            // If the input's batch size is fixed, a single dynamic axis is a variable-length list
            // and not the batch.
            [None] => batch.is_none(),
            [None | Some(1), ..] => true,
            [first, ..] => first == batch,
        };
        let sizes = self.shape[has_batch.into()..].iter();
        Some(sizes.map(|size| size.map_or(-1, |size| size as i64)).collect())
    }
}

/// Analyzes the graph of an ONNX file.
///
/// # Errors
///
/// Fails if the file is malformed, if the graph has other inputs than images, or if it has no
/// output of numbers.
pub fn describe(file: &[u8]) -> Result<GraphInfo<'_>, OnnxError> {
    complexity::check(file)?;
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
    let mut inputs = value_infos(graph_proto::INPUT)?;
    inputs.retain(|input| !constants.contains_key(input.name));
    // Ignore the padding mask that `adapt` may have added.
    inputs.retain(|input| input.name != MASK_NAME.as_bytes());
    let Inputs { images: image_input, mask: mask_input, size: size_input } = split_inputs(inputs)?;
    let mut outputs = value_infos(graph_proto::OUTPUT)?;
    let class_names = unwrap_class_map(&mut outputs, &nodes)?;
    let unusable = outputs.iter().filter(|output| !is_number(output));
    let unusable_outputs =
        unusable.map(|output| String::from_utf8_lossy(output.name).into()).collect();
    let output_names = Vec::from_iter(outputs.iter().map(|output| output.name));
    let outputs = describe_outputs(&outputs, &nodes, image_input.shape.first().copied().flatten())?;
    let mut input_shape = image_input.shape.clone();
    let is_channel_count = |dimension| matches!(dimension, Some(1 | 3));
    let is_channels_last = match input_shape[..] {
        [_, second, _, last] => !is_channel_count(second) && is_channel_count(last),
        _ => false,
    };
    if is_channels_last {
        input_shape[1..].rotate_right(1);
    }
    let input = prologue::Input {
        name: image_input.name,
        is_gray: input_shape.get(1) == Some(&Some(1)),
        is_channels_last,
    };
    let mut prologue = prologue::trace(&input, &nodes, &output_names, Constants::new(&constants));
    prologue.normalization = implied_by_type(image_input.element_type).or(prologue.normalization);
    let entry =
        |entry| Ok((get_string(entry, entry_proto::KEY)?, get_string(entry, entry_proto::VALUE)?));
    let first_convolution = nodes.iter().find(|node| node.operator == "Conv");
    let mut info = GraphInfo {
        input_shape,
        form: InputForm { is_channels_last, ..InputForm::default() },
        prologue,
        integer_range: match image_input.element_type {
            data_type::INT8 => Some(-128..=127),
            data_type::UINT8 => Some(0..=255),
            _ => None,
        },
        outputs,
        unusable_outputs,
        depends_on_batch: quantizes_dynamically(file, MessageType::Model)?,
        has_trigonometry: has_operator(&nodes, "Sin") && has_operator(&nodes, "Cos"),
        class_names,
        producer: get_string(file, model_proto::PRODUCER_NAME)?,
        metadata: get_repeated(file, model_proto::METADATA_PROPS)?
            .into_iter()
            .map(entry)
            .collect::<Result<_, OnnxError>>()?,
        first_convolution: get_string(
            first_convolution.map_or(&[], |node| node.message),
            node_proto::NAME,
        )?,
        image_input,
        mask_input,
        size_input,
    };
    info.depends_on_batch |= has_unrolled_suppression(&info, &nodes);
    Ok(info)
}

/// Returns whether a graph with a dynamic batch size has non-maximum suppression. Exporters unroll
/// its loop over the images for the batch size of their example input, so any further image of a
/// batch would silently get no boxes.
fn has_unrolled_suppression(info: &GraphInfo, nodes: &[Node]) -> bool {
    let has_dynamic_batch = info.input_shape.first() == Some(&None);
    // Ultralytics suppresses rotated boxes without the operator, so check its metadata too.
    has_dynamic_batch && (has_operator(nodes, "NonMaxSuppression") || info.has_ultralytics_nms())
}

fn has_operator(nodes: &[Node], operator: &str) -> bool {
    nodes.iter().any(|node| node.operator == operator)
}

/// Returns whether any node in `message` quantizes dynamically, including the nodes of subgraphs
/// and functions.
fn quantizes_dynamically(message: &[u8], message_type: MessageType) -> Result<bool, OnnxError> {
    match message_type {
        MessageType::Tensor => return Ok(false),
        MessageType::Node
            if DYNAMIC_QUANTIZATION_OPERATORS.contains(&Node::parse(message)?.operator) =>
        {
            return Ok(true);
        }
        _ => {}
    }
    for field in fields(message) {
        let field = field?;
        if let Some(inner) = message_type.field_type(field.number)
            && let Value::Bytes(bytes) = field.value
            && quantizes_dynamically(bytes, inner)?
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
    for node in nodes.iter().filter(|node| node.operator == "Constant") {
        let attribute = get_bytes(node.message, node_proto::ATTRIBUTE)?;
        constants.insert(node.first_output(), get_bytes(attribute, attribute_proto::T)?);
    }
    Ok(constants)
}

fn split_inputs(mut inputs: Vec<ValueInfo<'_>>) -> Result<Inputs<'_>, OnnxError> {
    let names = inputs.iter().map(|input| String::from_utf8_lossy(input.name).into()).collect();
    let mask = inputs.iter().position(|input| input.name == MASK_INPUT && input.shape.len() == 3);
    let mask = mask.map(|index| inputs.remove(index));
    let size = inputs.iter().position(|input| matches!(input.shape[..], [Some(2)] | [_, Some(2)]));
    let size = size.filter(|_| inputs.len() > 1).map(|index| inputs.remove(index));
    let images = inputs.pop().ok_or(OnnxError::Malformed)?;
    if !inputs.is_empty() {
        return Err(OnnxError::Inputs(names));
    }
    Ok(Inputs { images, mask, size })
}

/// If the graph has a `ZipMap`, makes the input of that node the only output, and returns the class
/// names.
fn unwrap_class_map<'a>(
    outputs: &mut Vec<ValueInfo<'a>>,
    nodes: &[Node<'a>],
) -> Result<Vec<String>, OnnxError> {
    let Some(map) = nodes.iter().find(|node| node.operator == "ZipMap") else {
        return Ok(Vec::new());
    };
    let attribute = get_bytes(map.message, node_proto::ATTRIBUTE)?;
    let class_names = get_repeated(attribute, attribute_proto::STRINGS)?.into_iter();
    let class_names: Vec<String> =
        class_names.map(|key| String::from_utf8_lossy(key).into()).collect();
    *outputs = vec![ValueInfo {
        name: map.inputs.first().ok_or(OnnxError::Malformed)?,
        element_type: data_type::FLOAT,
        shape: vec![None, Some(class_names.len() as u64).filter(|count| *count > 0)],
    }];
    Ok(class_names)
}

fn describe_outputs(
    outputs: &[ValueInfo],
    nodes: &[Node],
    batch: Option<u64>,
) -> Result<Vec<GraphOutput>, OnnxError> {
    let producers =
        nodes.iter().flat_map(|node| node.outputs.iter().map(move |name| (*name, node)));
    let producers: HashMap<&[u8], &Node> = producers.collect();
    let mut described = Vec::new();
    for output in outputs.iter().filter(|output| is_number(output)) {
        described.push(GraphOutput {
            name: String::from_utf8_lossy(output.name).into(),
            shape: output.shape_per_image(batch),
            is_integer: data_type::is_integer(output.element_type),
            ending: find_ending(&producers, output.name),
        });
    }
    if described.is_empty() { Err(OnnxError::NoNumericOutput) } else { Ok(described) }
}

fn is_number(output: &ValueInfo) -> bool {
    data_type::is_float(output.element_type) || data_type::is_integer(output.element_type)
}

/// Returns the normalization that an input of an integer type implies.
fn implied_by_type(element_type: u64) -> Option<OwnNormalization> {
    if element_type == data_type::INT8 {
        return Some(OwnNormalization::Centers(PixelRange::SignedBytes));
    }
    data_type::is_integer(element_type).then_some(OwnNormalization::Scales(PixelRange::Bytes))
}

/// Classifies the output `name` by its last operators, following the first input of each operator
/// back to the last layer with weights.
fn find_ending(producers: &HashMap<&[u8], &Node>, name: &[u8]) -> Ending {
    let mut operators: Vec<&str> = Vec::new();
    let mut producer = producers.get(name);
    while let Some(node) = producer
        && operators.len() < DEPTH_MAX
    {
        let operator = node.operator.trim_start_matches("QLinear");
        if LAYER_OPERATORS.contains(&operator) {
            break;
        }
        operators.push(operator);
        producer = node.inputs.first().and_then(|input| producers.get(input));
    }
    if operators.contains(&"TopK") {
        return Ending::Sorted;
    }
    let last = operators.into_iter().find(|operator| !PASS_THROUGH_OPERATORS.contains(operator));
    if matches!(last, Some("Softmax" | "Sigmoid")) {
        return Ending::Probabilities;
    }
    if is_squashed(producers, name) { Ending::Squashed } else { Ending::Other }
}

/// Returns whether a squashing operator, such as a sigmoid, lies on any path from the last layers
/// with weights to the output `name`. The search visits at most [`DEPTH_MAX`] nodes.
fn is_squashed(producers: &HashMap<&[u8], &Node>, name: &[u8]) -> bool {
    let mut nodes = Vec::from_iter(producers.get(name).copied());
    for index in 0..DEPTH_MAX {
        let Some(node) = nodes.get(index).copied() else { break };
        if SQUASHING_OPERATORS.contains(&node.operator) {
            return true;
        }
        if !LAYER_OPERATORS.contains(&node.operator) && node.operator != "Shape" {
            let inputs = node.inputs.iter().take(DEPTH_MAX);
            nodes.extend(inputs.filter_map(|input| producers.get(input).copied()));
        }
    }
    false
}
