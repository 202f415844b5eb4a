//! Embeds weights in an ONNX graph that declares them as inputs.

use std::collections::BTreeMap;
use std::io::{self, Seek, SeekFrom, Write};

use super::error::OnnxError;
use super::protobuf::{
    Value, encode_header, encode_integer, encode_padded_header, field, fields, get_bytes,
    get_repeated, get_string,
};
use super::schema::{
    attribute_proto, data_type, graph_proto, model_proto, node_proto, tensor_proto,
    value_info_proto,
};

/// The side of the square blocks in which a matrix is transposed, so that they stay in the cache.
const BLOCK_SIDE: usize = 32;

/// A tensor of 32-bit floats.
pub struct FloatTensor {
    /// The size of each axis.
    pub shape: Vec<u64>,
    /// The values in row-major order, each in little-endian bytes.
    pub data: Vec<u8>,
}

/// Writes `file` to `out`, with an initializer in place of each input for whose name `read` returns
/// a tensor. Only one tensor is in memory at a time.
///
/// A matrix that the graph only transposes is stored transposed. ONNX Runtime would otherwise do
/// that at each start, and hold both copies meanwhile. `file` must not have subgraphs.
///
/// # Errors
///
/// Fails if the file is malformed, or if `read` or a write fails.
pub fn bind_inputs<E: From<OnnxError> + From<io::Error>>(
    file: &[u8],
    mut read: impl FnMut(&str) -> Result<Option<FloatTensor>, E>,
    out: &mut (impl Write + Seek),
) -> Result<(), E> {
    for item in fields(file) {
        let item = item?;
        if item.number != model_proto::GRAPH {
            out.write_all(&file[item.start..item.end])?;
        }
    }
    // The header gets the length of the graph once that is known.
    let header_start = out.stream_position()?;
    out.write_all(&encode_padded_header(model_proto::GRAPH, 0))?;
    let graph_start = out.stream_position()?;
    let graph = get_bytes(file, model_proto::GRAPH)?;
    let transpositions = find_transpositions(graph)?;
    // The messages of the inputs and the nodes that the initializers replace.
    let mut replaced = Vec::new();
    for input in get_repeated(graph, graph_proto::INPUT)? {
        let mut name = get_string(input, value_info_proto::NAME)?;
        let Some(mut tensor) = read(&name)? else { continue };
        replaced.push(input);
        if let Some(node) = transpositions.get(name.as_bytes())
            && tensor.shape.len() == 2
        {
            replaced.push(node);
            name = get_string(node, node_proto::OUTPUT)?;
            tensor = transpose(&tensor);
        }
        out.write_all(&encode_initializer_start(&name, &tensor))?;
        out.write_all(&tensor.data)?;
    }
    out.write_all(&leave_out(graph, &replaced)?)?;
    let graph_bytes = out.stream_position()? - graph_start;
    out.seek(SeekFrom::Start(header_start))?;
    Ok(out.write_all(&encode_padded_header(model_proto::GRAPH, graph_bytes))?)
}

/// Returns the values whose only use is a `Transpose` that swaps two axes, each with that node.
fn find_transpositions(graph: &[u8]) -> Result<BTreeMap<&[u8], &[u8]>, OnnxError> {
    let mut users: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
    for node in get_repeated(graph, graph_proto::NODE)? {
        for input in get_repeated(node, node_proto::INPUT)? {
            users.entry(input).or_default().push(node);
        }
    }
    let mut transpositions = BTreeMap::new();
    for (value, nodes) in users {
        if let [node] = nodes[..]
            && get_bytes(node, node_proto::OP_TYPE)? == b"Transpose"
            && swaps_two_axes(node)?
        {
            transpositions.insert(value, node);
        }
    }
    Ok(transpositions)
}

/// Returns whether the only attribute of a `Transpose`, its permutation, is `[1, 0]`.
fn swaps_two_axes(node: &[u8]) -> Result<bool, OnnxError> {
    let mut axes = Vec::new();
    for item in fields(get_bytes(node, node_proto::ATTRIBUTE)?) {
        let item = item?;
        if let (attribute_proto::INTS, Value::Varint(axis)) = (item.number, item.value) {
            axes.push(axis);
        }
    }
    Ok(axes == [1, 0])
}

fn transpose(matrix: &FloatTensor) -> FloatTensor {
    let rows = matrix.shape[0] as usize;
    let columns = matrix.shape[1] as usize;
    let values = matrix.data.as_chunks::<4>().0;
    let mut transposed = vec![[0; 4]; values.len()];
    for first_row in (0..rows).step_by(BLOCK_SIDE) {
        for column in 0..columns {
            for row in first_row..rows.min(first_row + BLOCK_SIDE) {
                transposed[column * rows + row] = values[row * columns + column];
            }
        }
    }
    FloatTensor { shape: vec![columns as u64, rows as u64], data: transposed.into_flattened() }
}

/// Copies the fields of `graph`, except for those whose payloads are the slices in `replaced`.
fn leave_out(graph: &[u8], replaced: &[&[u8]]) -> Result<Vec<u8>, OnnxError> {
    let mut kept = Vec::new();
    for item in fields(graph) {
        let item = item?;
        match item.value {
            Value::Bytes(payload) if replaced.iter().any(|old| std::ptr::eq(*old, payload)) => {}
            _ => kept.extend(&graph[item.start..item.end]),
        }
    }
    Ok(kept)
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

#[cfg(test)]
mod tests {
    use test_support::onnx::{file, floats, graph, integers, node, value};

    use super::*;
    use crate::onnx::fingerprint;

    #[test]
    fn only_a_matrix_with_no_other_use_is_stored_transposed() {
        let swap = |from, to| node("Transpose", &[from], &[to], &[integers("perm", &[1, 0])]);
        let others = [
            swap("shared", "b"),
            node("Sum", &["a", "b"], &["sum"], &[]),
            node("MatMul", &["shared", "sum"], &["y"], &[]),
        ];
        let inputs = [value("own", 1, &[2, 3]), value("shared", 1, &[2, 3])];
        let outputs = [value("y", 1, &[2, 2])];
        let bare =
            file(graph(&[&[swap("own", "a")], &others[..]].concat(), &[], &inputs, &outputs));
        let values = [1.0, 2.0, 3.0, 4.0, 5.0, 6.0_f32];
        let data = values.map(f32::to_le_bytes).concat();
        let read = |_: &str| Ok(Some(FloatTensor { shape: vec![2, 3], data: data.clone() }));
        let mut bound = io::Cursor::new(Vec::new());
        bind_inputs::<Box<dyn std::error::Error>>(&bare, read, &mut bound).unwrap();

        let transposed = floats("a", &[3, 2], &[1.0, 4.0, 2.0, 5.0, 3.0, 6.0]);
        let weights = [transposed, floats("shared", &[2, 3], &values)];
        let expected = file(graph(&others, &weights, &[], &outputs));
        assert_eq!(fingerprint(bound.get_ref()), fingerprint(&expected));
    }
}
