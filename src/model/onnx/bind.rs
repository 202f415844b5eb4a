//! Embeds weights in an ONNX graph that declares them as inputs.

use super::error::OnnxError;
use super::protobuf::{Value, encode_header, encode_integer, field, fields, get_bytes, get_string};
use super::schema::{data_type, graph_proto, model_proto, tensor_proto, value_info_proto};

/// A tensor of 32-bit floats.
pub struct FloatTensor {
    /// The size of each axis.
    pub shape: Vec<u64>,
    /// The values in row-major order, each in little-endian bytes.
    pub data: Vec<u8>,
}

/// Returns `file` with an initializer in place of each input for whose name `read` returns a
/// tensor. ONNX Runtime treats only initializers as constants, which it can transpose and merge in
/// advance.
///
/// # Errors
///
/// Fails if the file is malformed, or if `read` fails.
pub fn bind_inputs<E: From<OnnxError>>(
    file: &[u8],
    mut read: impl FnMut(&str) -> Result<Option<FloatTensor>, E>,
) -> Result<Vec<u8>, E> {
    let mut model = Vec::new();
    for item in fields(file) {
        let item = item?;
        if item.number != model_proto::GRAPH {
            model.extend(&file[item.start..item.end]);
        }
    }
    // Each tensor is appended as soon as it is read, so that the weights are in memory only once.
    let graph_start = model.len();
    let graph = get_bytes(file, model_proto::GRAPH)?;
    for item in fields(graph) {
        let item = item?;
        if let (graph_proto::INPUT, Value::Bytes(input)) = (item.number, item.value) {
            let name = get_string(input, value_info_proto::NAME)?;
            if let Some(tensor) = read(&name)? {
                model.extend(encode_initializer_start(&name, &tensor));
                model.extend(tensor.data);
                continue;
            }
        }
        model.extend(&graph[item.start..item.end]);
    }
    let header = encode_header(model_proto::GRAPH, model.len() - graph_start);
    model.splice(graph_start..graph_start, header);
    Ok(model)
}

/// Encodes everything of an initializer that precedes its data.
fn encode_initializer_start(name: &str, tensor: &FloatTensor) -> Vec<u8> {
    let mut start = Vec::new();
    for size in &tensor.shape {
        start.extend(encode_integer(tensor_proto::DIMS, *size));
    }
    start.extend(encode_integer(tensor_proto::DATA_TYPE, data_type::FLOAT));
    start.extend(field(tensor_proto::NAME, name.as_bytes()));
    start.extend(encode_header(tensor_proto::RAW_DATA, tensor.data.len()));
    [encode_header(graph_proto::INITIALIZER, start.len() + tensor.data.len()), start].concat()
}
