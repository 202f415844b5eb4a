//! Wraps an ONNX graph in extra operators, so that nodes need to support only one signature: the
//! input is RGB float32 in NCHW layout, and the output is one float32 score per class.
//!
//! The added operators have the same semantics in every ONNX version since 1.2.

use super::describe::{FLOAT, GraphInfo};
use super::error::OnnxError;
use super::protobuf::{
    Value, encode_header, encode_integer, field, fields, get_bytes, get_repeated,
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
        let tensor =
            [encode_integer(1, count), encode_integer(2, element_type), field(9, bytes)].concat();
        self.add_node("Constant", &[], &attribute("value", 4, field(5, &tensor)))
    }

    fn adapt_input(&mut self, info: &GraphInfo, options: AdaptOptions) {
        if options.is_bgr {
            let order = self.add_constant(7, 3, &[2, 1, 0].map(i64::to_le_bytes).concat());
            self.output =
                self.add_node("Gather", &[INPUT_NAME, &order], &integer_attribute("axis", 1));
        }
        if info.is_channels_last {
            let order = [0, 2, 3, 1].map(|dimension| encode_integer(8, dimension)).concat();
            self.apply("Transpose", &attribute("perm", 7, order));
        }
        if info.image_input.element_type != FLOAT {
            self.apply("Cast", &integer_attribute("to", info.image_input.element_type));
        }
    }

    fn adapt_output(&mut self, info: &GraphInfo, options: AdaptOptions) {
        let is_binary = info.output_count == Some(1);
        if info.score_output.element_type != FLOAT {
            self.apply("Cast", &integer_attribute("to", FLOAT));
        }
        if info.score_output.shape.len() == 1 || is_binary {
            self.apply("Flatten", &integer_attribute("axis", is_binary.into()));
        }
        if (options.is_multi_label || is_binary) && !info.outputs_probabilities {
            self.apply("Sigmoid", &[]);
        }
        if is_binary {
            // A single output is the probability p of the positive class. Expand it to [1 - p, p].
            let one = self.add_constant(FLOAT, 1, &1f32.to_le_bytes());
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
    let graph = get_bytes(file, 7)?;
    let is_first = get_repeated(graph, 12)?
        .first()
        .is_some_and(|it| get_bytes(it, 1) == Ok(info.score_output.name));
    if chain.nodes.is_empty() && is_first {
        return Ok(None);
    }
    let (before, after) = chain.nodes.split_at(prefix_length);
    let bridge = node("Identity", &[&adapted_input], info.image_input.name, &[]);
    let input = field(11, &float_value_info(INPUT_NAME, Some(&info.input_shape)));
    let output = field(12, &float_value_info(&chain.output, None));
    let mut chunks = vec![before, &bridge, &input];
    for old in fields(graph) {
        let old = old?;
        match (old.number, old.value) {
            (11, Value::Bytes(input)) if get_bytes(input, 1)? == info.image_input.name => {}
            (12, _) => {}
            _ => chunks.push(&graph[old.start..old.end]),
        }
    }
    chunks.extend([after, &output]);
    let graph_header = encode_header(7, chunks.iter().map(|chunk| chunk.len()).sum());
    chunks.insert(0, &graph_header);
    let others = fields(file).map_while(Result::ok).filter(|it| it.number != 7);
    chunks.extend(others.map(|it| &file[it.start..it.end]));
    Ok(Some(chunks.concat()))
}

fn node(operator: &str, inputs: &[&[u8]], output: &[u8], attribute: &[u8]) -> Vec<u8> {
    let inputs: Vec<u8> = inputs.iter().flat_map(|input| field(1, input)).collect();
    field(1, &[inputs, field(2, output), field(4, operator.as_bytes()), attribute.into()].concat())
}

fn attribute(name: &str, attribute_type: u64, value: Vec<u8>) -> Vec<u8> {
    field(5, &[field(1, name.as_bytes()), encode_integer(20, attribute_type), value].concat())
}

/// Encodes an integer attribute.
fn integer_attribute(name: &str, value: u64) -> Vec<u8> {
    attribute(name, 2, encode_integer(3, value))
}

/// Encodes the `ValueInfoProto` of a float32 tensor, with its shape if known.
fn float_value_info(name: &[u8], dimensions: Option<&[Option<u64>]>) -> Vec<u8> {
    let dimension = |dimension: &Option<u64>| {
        field(1, &dimension.map_or(Vec::new(), |it| encode_integer(1, it)))
    };
    let shape = dimensions
        .map(|dimensions| field(2, &dimensions.iter().flat_map(dimension).collect::<Vec<u8>>()));
    let tensor = [encode_integer(1, FLOAT), shape.unwrap_or_default()].concat();
    [field(1, name), field(2, &field(1, &tensor))].concat()
}
