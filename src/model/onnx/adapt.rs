//! Wraps an ONNX graph in extra operators, so that nodes need to support only one signature: the
//! input is RGB float32 in NCHW layout, and the first output is one float32 score per class, or an
//! embedding. A classifier may have its embedding as another float32 output.
//!
//! The added operators have the same semantics in every ONNX version since 1.2.

use super::describe::GraphInfo;
use super::error::OnnxError;
use super::protobuf::{
    Value, encode_header, encode_integer, field, fields, get_bytes, get_repeated,
};
use super::schema::{
    attribute_proto, attribute_type, data_type, dimension_proto, graph_proto, model_proto,
    node_proto, shape_proto, tensor_proto, tensor_type_proto, type_proto, value_info_proto,
};

/// Properties of a model that cannot be inferred from its graph.
#[derive(Clone, Copy, Debug, Default)]
pub struct AdaptOptions {
    /// Whether the model expects BGR channel order.
    pub is_bgr: bool,
    /// Whether the classes are independent, so that logits need a sigmoid instead of a softmax.
    pub is_multi_label: bool,
}

const INPUT_NAME: &[u8] = b"dlc/images";
const EMBEDDING_NAME: &[u8] = b"dlc/embedding";

/// Builds a chain of operators, each of which consumes the previous one's output.
struct ChainBuilder {
    /// The nodes so far, encoded as `GraphProto.node` fields.
    nodes: Vec<u8>,
    output: Vec<u8>,
}

impl ChainBuilder {
    /// Appends a node and returns the name of its output.
    fn add_node(&mut self, operator: &str, inputs: &[&[u8]], attribute: &[u8]) -> Vec<u8> {
        let output = format!("dlc/{}", self.nodes.len()).into_bytes();
        self.nodes.extend(node(operator, inputs, &output, attribute));
        output
    }

    fn apply(&mut self, operator: &str, attribute: &[u8]) {
        self.output = self.add_node(operator, &[&self.output.clone()], attribute);
    }

    /// Appends a one-dimensional constant and returns its name.
    fn add_constant(&mut self, element_type: u64, count: u64, bytes: &[u8]) -> Vec<u8> {
        let tensor = [
            encode_integer(tensor_proto::DIMS, count),
            encode_integer(tensor_proto::DATA_TYPE, element_type),
            field(tensor_proto::RAW_DATA, bytes),
        ]
        .concat();
        let value = attribute("value", attribute_type::TENSOR, field(attribute_proto::T, &tensor));
        self.add_node("Constant", &[], &value)
    }

    fn adapt_input(&mut self, info: &GraphInfo, options: AdaptOptions) {
        if options.is_bgr {
            let channels = [2, 1, 0].map(i64::to_le_bytes).concat();
            let order = self.add_constant(data_type::INT64, 3, &channels);
            self.output =
                self.add_node("Gather", &[INPUT_NAME, &order], &integer_attribute("axis", 1));
        }
        if info.is_channels_last {
            let order =
                [0, 2, 3, 1].map(|axis| encode_integer(attribute_proto::INTS, axis)).concat();
            self.apply("Transpose", &attribute("perm", attribute_type::INTS, order));
        }
        if info.image_input.element_type != data_type::FLOAT {
            self.apply("Cast", &integer_attribute("to", info.image_input.element_type));
        }
    }

    fn adapt_output(&mut self, info: &GraphInfo, options: AdaptOptions) {
        let is_binary = info.output_count == Some(1);
        if info.score_output.element_type != data_type::FLOAT {
            self.apply("Cast", &integer_attribute("to", data_type::FLOAT));
        }
        if info.score_output.shape.len() == 1 || is_binary {
            self.apply("Flatten", &integer_attribute("axis", is_binary.into()));
        }
        if (options.is_multi_label || is_binary) && !info.outputs_probabilities {
            self.apply("Sigmoid", &[]);
        }
        if is_binary {
            // A single output is the probability p of the positive class. Expand it to [1 - p, p].
            let one = self.add_constant(data_type::FLOAT, 1, &1f32.to_le_bytes());
            let positive = self.output.clone();
            let negative = self.add_node("Sub", &[&one, &positive], &[]);
            self.output =
                self.add_node("Concat", &[&negative, &positive], &integer_attribute("axis", 1));
        }
    }
}

/// Rewrites an ONNX file to the standard signature. Returns `None` if it already conforms.
///
/// # Errors
///
/// Fails if the file is malformed.
pub fn adapt(
    file: &[u8],
    info: &GraphInfo,
    options: AdaptOptions,
) -> Result<Option<Vec<u8>>, OnnxError> {
    let mut chain = ChainBuilder { nodes: Vec::new(), output: INPUT_NAME.into() };
    chain.adapt_input(info, options);
    let adapted_input = std::mem::replace(&mut chain.output, info.score_output.name.into());
    let prefix_length = chain.nodes.len();
    chain.adapt_output(info, options);
    let graph = get_bytes(file, model_proto::GRAPH)?;
    let is_first = get_repeated(graph, graph_proto::OUTPUT)?
        .first()
        .is_some_and(|it| get_bytes(it, value_info_proto::NAME) == Ok(info.score_output.name));
    let embedding = info.embedding_output.as_ref().filter(|it| it.name != info.score_output.name);
    let is_float = embedding.is_none_or(|it| it.element_type == data_type::FLOAT);
    if chain.nodes.is_empty() && is_first && is_float {
        return Ok(None);
    }
    let mut output = field(graph_proto::OUTPUT, &float_value_info(&chain.output, None));
    if let Some(embedding) = embedding {
        let to_float = integer_attribute("to", data_type::FLOAT);
        chain.nodes.extend(node("Cast", &[embedding.name], EMBEDDING_NAME, &to_float));
        output.extend(field(graph_proto::OUTPUT, &float_value_info(EMBEDDING_NAME, None)));
    }
    let (before, after) = chain.nodes.split_at(prefix_length);
    let bridge = node("Identity", &[&adapted_input], info.image_input.name, &[]);
    let input = field(graph_proto::INPUT, &float_value_info(INPUT_NAME, Some(&info.input_shape)));
    let mut chunks = vec![before, &bridge, &input];
    for old in fields(graph) {
        let old = old?;
        match (old.number, old.value) {
            (graph_proto::INPUT, Value::Bytes(input))
                if get_bytes(input, value_info_proto::NAME)? == info.image_input.name => {}
            (graph_proto::OUTPUT, _) => {}
            _ => chunks.push(&graph[old.start..old.end]),
        }
    }
    chunks.extend([after, &output]);
    let graph_header =
        encode_header(model_proto::GRAPH, chunks.iter().map(|chunk| chunk.len()).sum());
    chunks.insert(0, &graph_header);
    let others = fields(file).map_while(Result::ok).filter(|it| it.number != model_proto::GRAPH);
    chunks.extend(others.map(|it| &file[it.start..it.end]));
    Ok(Some(chunks.concat()))
}

/// Encodes a `GraphProto.node` field. `attribute` is empty, or the result of [`attribute`].
fn node(operator: &str, inputs: &[&[u8]], output: &[u8], attribute: &[u8]) -> Vec<u8> {
    let mut node: Vec<u8> =
        inputs.iter().flat_map(|input| field(node_proto::INPUT, input)).collect();
    node.extend(field(node_proto::OUTPUT, output));
    node.extend(field(node_proto::OP_TYPE, operator.as_bytes()));
    node.extend(attribute);
    field(graph_proto::NODE, &node)
}

/// Encodes a `NodeProto.attribute` field. `value` holds the encoded fields for its type.
fn attribute(name: &str, value_type: u64, value: Vec<u8>) -> Vec<u8> {
    let name = field(attribute_proto::NAME, name.as_bytes());
    let value_type = encode_integer(attribute_proto::TYPE, value_type);
    field(node_proto::ATTRIBUTE, &[name, value_type, value].concat())
}

fn integer_attribute(name: &str, value: u64) -> Vec<u8> {
    attribute(name, attribute_type::INT, encode_integer(attribute_proto::I, value))
}

/// Encodes the `ValueInfoProto` of a float32 tensor, with its shape if known.
fn float_value_info(name: &[u8], dimensions: Option<&[Option<u64>]>) -> Vec<u8> {
    let dimension = |length: &Option<u64>| {
        let value = length.map(|length| encode_integer(dimension_proto::DIM_VALUE, length));
        field(shape_proto::DIM, &value.unwrap_or_default())
    };
    let mut tensor = encode_integer(tensor_type_proto::ELEM_TYPE, data_type::FLOAT);
    if let Some(dimensions) = dimensions {
        let shape: Vec<u8> = dimensions.iter().flat_map(dimension).collect();
        tensor.extend(field(tensor_type_proto::SHAPE, &shape));
    }
    let value_type = field(type_proto::TENSOR_TYPE, &tensor);
    [field(value_info_proto::NAME, name), field(value_info_proto::TYPE, &value_type)].concat()
}
