//! Wraps an ONNX graph in extra operators, so that the cluster needs to support only one *standard
//! signature*: the input is float32 in NCHW layout, with an optional padding mask, and the outputs
//! are tensors.

use std::borrow::Cow;

use serde::Deserialize;

use super::describe::{GraphInfo, ValueInfo};
use super::error::OnnxError;
use super::protobuf::{
    Value, encode_header, encode_integer, field, fields, get_bytes, get_repeated,
};
use super::schema::{
    attribute_proto, attribute_type, data_type, dimension_proto, graph_proto, model_proto,
    node_proto, shape_proto, tensor_proto, tensor_type_proto, type_proto, value_info_proto,
};

const INPUT_NAME: &[u8] = b"dlc/images";
/// The optional second input, float32 `[batch, height, width]`: 1 on the image, and 0 on its
/// padding.
pub const MASK_NAME: &str = "dlc/mask";
/// The name of the 8-bit input that [`take_levels`] adds, and the name prefix of the graph nodes
/// that it adds.
pub const LEVELS_PREFIX: &str = "dlc/levels";

/// How a graph's image input differs from the standard NCHW layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputForm {
    /// Whether the channel axis comes last (NHWC).
    pub is_channels_last: bool,
    /// Whether the input has no axis for its only channel.
    pub lacks_channel_axis: bool,
    /// Whether the input has no batch axis, and so takes a single image.
    pub lacks_batch_axis: bool,
    /// Whether each image is one vector.
    pub is_flat: bool,
    /// Whether the graph's `pixel_mask` input should mark the padding. Otherwise that input is
    /// filled with ones.
    pub masks_padding: bool,
}

/// Builds a chain of operators, each of which consumes the previous one's output.
struct ChainBuilder {
    /// The nodes so far, encoded as `GraphProto.node` fields.
    nodes: Vec<u8>,
    /// The name of the value at the end of the chain, which the next operator consumes.
    output: Vec<u8>,
    /// The prefix of the name of each added node and value.
    prefix: &'static str,
}

impl ChainBuilder {
    /// Appends a node and returns the name of its output.
    fn add_node(&mut self, operator: &str, inputs: &[&[u8]], attribute: &[u8]) -> Vec<u8> {
        let output = format!("{}{}", self.prefix, self.nodes.len()).into_bytes();
        self.nodes.extend(node(operator, inputs, &output, attribute));
        output
    }

    /// Appends an operator that consumes the chain's output, and whose result is the new output.
    fn apply(&mut self, operator: &str, attribute: &[u8]) {
        self.output = self.add_node(operator, &[&self.output.clone()], attribute);
    }

    /// Appends an operator whose second input is a constant of this `shape`.
    fn apply_with(&mut self, operator: &str, shape: &[u64], values: impl Iterator<Item = f32>) {
        let bytes = Vec::from_iter(values.flat_map(f32::to_le_bytes));
        let constant = self.add_constant(data_type::FLOAT, shape, &bytes);
        self.output = self.add_node(operator, &[&self.output.clone(), &constant], &[]);
    }

    /// Appends a constant and returns its name.
    fn add_constant(&mut self, element_type: u64, shape: &[u64], bytes: &[u8]) -> Vec<u8> {
        let tensor = [
            shape.iter().flat_map(|size| encode_integer(tensor_proto::DIMS, *size)).collect(),
            encode_integer(tensor_proto::DATA_TYPE, element_type),
            field(tensor_proto::RAW_DATA, bytes),
        ]
        .concat();
        let value = attribute("value", attribute_type::TENSOR, field(attribute_proto::T, &tensor));
        self.add_node("Constant", &[], &value)
    }

    fn add_integers(&mut self, values: &[i64]) -> Vec<u8> {
        let bytes = Vec::from_iter(values.iter().flat_map(|value| value.to_le_bytes()));
        self.add_constant(data_type::INT64, &[values.len() as u64], &bytes)
    }

    /// Converts the images to the layout and the type of the graph's own input.
    fn convert_images(&mut self, info: &GraphInfo) {
        if info.form.is_channels_last {
            let order =
                [0, 2, 3, 1].map(|axis| encode_integer(attribute_proto::INTS, axis)).concat();
            self.apply("Transpose", &attribute("perm", attribute_type::INTS, order));
        }
        self.reshape(&info.form);
        let element_type = info.image_input.element_type;
        if data_type::is_integer(element_type) {
            // Round by hand, because `Cast` truncates, and `Round` needs opset 11.
            self.apply_with("Add", &[1], [0.5].into_iter());
            self.apply("Floor", &[]);
        }
        if element_type != data_type::FLOAT {
            self.apply("Cast", &integer_attribute("to", element_type));
        }
    }

    /// Merges or drops axes, which keeps the order of the values.
    fn reshape(&mut self, form: &InputForm) {
        let mut axes = vec![0, 1, 2, 3];
        if form.is_flat {
            self.apply("Flatten", &[]);
            axes.truncate(2);
        } else if form.lacks_channel_axis {
            axes.remove(if form.is_channels_last { 3 } else { 1 });
        }
        if form.lacks_batch_axis {
            axes.remove(0);
        }
        if axes.len() < 4 {
            let images = self.output.clone();
            let shape = self.add_node("Shape", &[&images], &[]);
            let axes = self.add_integers(&axes);
            let shape = self.add_node("Gather", &[&shape, &axes], &[]);
            self.output = self.add_node("Reshape", &[&images, &shape], &[]);
        }
    }

    /// Adds nodes that compute a tensor of ones in place of the graph's `input`, which is a padding
    /// mask `[batch, height, width]` or an image size `[batch, 2]`.
    fn fill_with_ones(&mut self, input: &ValueInfo) {
        let shape = self.add_node("Shape", &[INPUT_NAME], &[]);
        let mut sizes = Vec::new();
        // A dynamic size is copied from the images, whose axes 0, 2 and 3 are N, H and W.
        for (declared, axis) in input.shape.iter().zip([0, 2, 3]) {
            sizes.push(match declared {
                Some(size) => self.add_integers(&[*size as i64]),
                None => {
                    let axis = self.add_integers(&[axis]);
                    self.add_node("Gather", &[&shape, &axis], &[])
                }
            });
        }
        let sizes = Vec::from_iter(sizes.iter().map(Vec::as_slice));
        let shape = self.add_node("Concat", &sizes, &integer_attribute("axis", 0));
        let one = self.add_integers(&[1]);
        let ones = self.add_node("Expand", &[&one, &shape], &[]);
        let to_type = integer_attribute("to", input.element_type);
        self.nodes.extend(node("Cast", &[&ones], input.name, &to_type));
    }
}

/// Rewrites an ONNX file so that it takes float32 images in NCHW layout, and returns tensors.
/// The result is a series of chunks, most of which borrow from `file`. Returns `None` if the file
/// already conforms.
///
/// # Errors
///
/// Fails if the file is malformed.
pub fn adapt<'a>(
    file: &'a [u8],
    info: &GraphInfo,
) -> Result<Option<Vec<Cow<'a, [u8]>>>, OnnxError> {
    let mut chain = ChainBuilder { nodes: Vec::new(), output: INPUT_NAME.into(), prefix: "dlc/" };
    chain.convert_images(info);
    let mut mask_input = Vec::new();
    match &info.mask_input {
        Some(mask) if info.form.masks_padding => {
            let name = MASK_NAME.as_bytes();
            let to_type = integer_attribute("to", mask.element_type);
            chain.nodes.extend(node("Cast", &[name], mask.name, &to_type));
            mask_input =
                field(graph_proto::INPUT, &value_info(name, data_type::FLOAT, Some(&[None; 3])));
        }
        Some(mask) => chain.fill_with_ones(mask),
        None => {}
    }
    // Some detectors multiply their boxes by an input with the image's size. A size of 1 x 1 leaves
    // the boxes as fractions of the image, whether the model expects the width or the height first.
    if let Some(size) = &info.size_input {
        chain.fill_with_ones(size);
    }
    let graph = get_bytes(file, model_proto::GRAPH)?;
    let declared = get_repeated(graph, graph_proto::OUTPUT)?;
    let declared =
        declared.iter().filter_map(|output| get_bytes(output, value_info_proto::NAME).ok());
    let declared = Vec::from_iter(declared);
    // `describe` replaces the output of a `ZipMap` (a map from classes to scores) with the tensor
    // that goes into it. The graph does not declare that tensor as an output yet, so declare it.
    let mut added: Vec<u8> = Vec::new();
    for output in &info.outputs {
        let name = output.name.as_bytes();
        if !declared.contains(&name) {
            added.extend(field(graph_proto::OUTPUT, &value_info(name, data_type::FLOAT, None)));
        }
    }
    if chain.nodes.is_empty() && added.is_empty() && info.input_shape == info.image_input.shape {
        return Ok(None);
    }
    let bridge = node("Identity", &[&chain.output], info.image_input.name, &[]);
    let input = field(
        graph_proto::INPUT,
        &value_info(INPUT_NAME, data_type::FLOAT, Some(&info.input_shape)),
    );
    let replaced = [&info.image_input].into_iter().chain(&info.mask_input).chain(&info.size_input);
    let replaced = replaced.map(|input| input.name);
    let added = [&chain.nodes[..], &bridge, &input, &mask_input, &added];
    replace_inputs(file, &Vec::from_iter(replaced), &added).map(Some)
}

/// Rewrites a graph with a float32 NCHW input to take 8-bit pixel values (*levels*) and to
/// normalize them itself. `affine` has the scale and the shift of each channel. A GPU then receives
/// a quarter of the bytes.
///
/// # Errors
///
/// Fails if the file is malformed.
pub fn take_levels(
    file: &[u8],
    info: &GraphInfo,
    affine: &[[f32; 2]],
) -> Result<Vec<u8>, OnnxError> {
    let name = LEVELS_PREFIX.as_bytes();
    let mut chain = ChainBuilder { nodes: Vec::new(), output: name.into(), prefix: LEVELS_PREFIX };
    let shape = [affine.len() as u64, 1, 1];
    chain.apply("Cast", &integer_attribute("to", data_type::FLOAT));
    chain.apply_with("Mul", &shape, affine.iter().map(|[scale, _]| *scale));
    chain.apply_with("Add", &shape, affine.iter().map(|[_, shift]| *shift));
    let bridge = node("Identity", &[&chain.output], info.image_input.name, &[]);
    let input = value_info(name, data_type::UINT8, Some(&info.image_input.shape));
    let input = field(graph_proto::INPUT, &input);
    Ok(replace_inputs(file, &[info.image_input.name], &[&chain.nodes, &bridge, &input])?.concat())
}

/// Returns the chunks of a copy of `file` whose graph lacks the inputs with these `names`, and
/// begins with the encoded fields in `added`.
fn replace_inputs<'a>(
    file: &'a [u8],
    names: &[&[u8]],
    added: &[&[u8]],
) -> Result<Vec<Cow<'a, [u8]>>, OnnxError> {
    let graph = get_bytes(file, model_proto::GRAPH)?;
    let mut chunks = vec![Cow::Owned(added.concat())];
    for old in fields(graph) {
        let old = old?;
        match (old.number, old.value) {
            (graph_proto::INPUT, Value::Bytes(input))
                if names.contains(&get_bytes(input, value_info_proto::NAME)?) => {}
            _ => chunks.push(graph[old.start..old.end].into()),
        }
    }
    let graph_header =
        encode_header(model_proto::GRAPH, chunks.iter().map(|chunk| chunk.len()).sum());
    chunks.insert(0, graph_header.into());
    let others =
        fields(file).map_while(Result::ok).filter(|field| field.number != model_proto::GRAPH);
    chunks.extend(others.map(|field| file[field.start..field.end].into()));
    Ok(chunks)
}

/// Encodes a `GraphProto.node` field. `attribute` is empty, or the result of [`attribute`].
fn node(operator: &str, inputs: &[&[u8]], output: &[u8], attribute: &[u8]) -> Vec<u8> {
    let mut node: Vec<u8> =
        inputs.iter().flat_map(|input| field(node_proto::INPUT, input)).collect();
    node.extend(field(node_proto::OUTPUT, output));
    if output.starts_with(LEVELS_PREFIX.as_bytes()) {
        // The name lets the process that runs the model distinguish the added nodes from the
        // model's own operators.
        node.extend(field(node_proto::NAME, output));
    }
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

/// Encodes the `ValueInfoProto` of a tensor, with its shape if known.
fn value_info(name: &[u8], element_type: u64, dimensions: Option<&[Option<u64>]>) -> Vec<u8> {
    let mut tensor = encode_integer(tensor_type_proto::ELEM_TYPE, element_type);
    if let Some(dimensions) = dimensions {
        let mut shape: Vec<u8> = Vec::new();
        for length in dimensions {
            // A dynamic dimension is an empty message.
            let value = length.map(|length| encode_integer(dimension_proto::DIM_VALUE, length));
            shape.extend(field(shape_proto::DIM, &value.unwrap_or_default()));
        }
        tensor.extend(field(tensor_type_proto::SHAPE, &shape));
    }
    let value_type = field(type_proto::TENSOR_TYPE, &tensor);
    [field(value_info_proto::NAME, name), field(value_info_proto::TYPE, &value_type)].concat()
}
