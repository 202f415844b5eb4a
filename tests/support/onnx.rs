//! Builds small ONNX models for tests by encoding protobuf directly. Field numbers are from
//! `onnx.proto`.

/// The value of a protobuf field.
pub enum Value {
    /// A varint.
    Varint(i64),
    /// A length-delimited value: a string, bytes or a nested message.
    Bytes(Vec<u8>),
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::Bytes(text.into())
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Value {
        Value::Bytes(bytes)
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Value {
        Value::Varint(number)
    }
}

fn put_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number > 0x7f {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Encodes a protobuf message from pairs of field number and value.
pub fn message(fields: impl IntoIterator<Item = (u64, Value)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (field, value) in fields {
        match value {
            Value::Varint(number) => {
                put_varint(&mut bytes, field << 3);
                put_varint(&mut bytes, number as u64);
            }
            Value::Bytes(content) => {
                put_varint(&mut bytes, field << 3 | 2);
                put_varint(&mut bytes, content.len() as u64);
                bytes.extend(content);
            }
        }
    }
    bytes
}

/// Encodes an `AttributeProto` of type `INTS`.
pub fn integers(name: &str, values: &[i64]) -> Vec<u8> {
    let values = values.iter().map(|number| (8, (*number).into()));
    let fields = [(1, name.into()), (20, 7.into())];
    message(fields.into_iter().chain(values))
}

/// Encodes an `AttributeProto` of type `INT`.
pub fn integer(name: &str, number: i64) -> Vec<u8> {
    message([(1, name.into()), (20, 2.into()), (3, number.into())])
}

/// Encodes an `AttributeProto` of type `GRAPH`.
pub fn subgraph(name: &str, graph: Vec<u8>) -> Vec<u8> {
    message([(1, name.into()), (20, 5.into()), (6, graph.into())])
}

/// Encodes a `NodeProto`.
pub fn node(op_type: &str, inputs: &[&str], outputs: &[&str], attributes: &[Vec<u8>]) -> Vec<u8> {
    let inputs = inputs.iter().map(|name| (1, (*name).into()));
    let outputs = outputs.iter().map(|name| (2, (*name).into()));
    let attributes = attributes.iter().map(|attribute| (5, attribute.clone().into()));
    let op_type = [(4, op_type.into())];
    message(inputs.chain(outputs).chain(op_type).chain(attributes))
}

/// Encodes the `ValueInfoProto` of a graph input or output.
///
/// `data_type` is 1 for float, 7 for int64 or 9 for bool. A dimension of -1 is dynamic.
pub fn value(name: &str, data_type: i64, dims: &[i64]) -> Vec<u8> {
    let dimension = |dimension: &i64| match dimension {
        -1 => message([(2, "n".into())]),
        dimension => message([(1, (*dimension).into())]),
    };
    let shape_proto = message(dims.iter().map(|size| (1, dimension(size).into())));
    let tensor = message([(1, data_type.into()), (2, shape_proto.into())]);
    message([(1, name.into()), (2, message([(1, tensor.into())]).into())])
}

/// Encodes a `TensorProto` with raw data.
pub fn weights(name: &str, data_type: i64, shape: &[i64], content: Vec<u8>) -> Vec<u8> {
    let shape = shape.iter().map(|dimension| (1, (*dimension).into()));
    let fields = [(2, data_type.into()), (8, name.into()), (9, content.into())];
    message(shape.chain(fields))
}

/// Encodes a `TensorProto` of 32-bit floats.
pub fn floats(name: &str, shape: &[i64], values: &[f32]) -> Vec<u8> {
    weights(name, 1, shape, values.iter().flat_map(|value| value.to_le_bytes()).collect())
}

/// Encodes a float `TensorProto` whose data is stored in an external file.
pub fn external(name: &str, shape: &[i64], file: &str, offset: u64) -> Vec<u8> {
    let entry = |key: &str, value: &str| message([(1, key.into()), (2, value.into())]);
    let shape = shape.iter().map(|dimension| (1, (*dimension).into()));
    let fields = [
        (2, 1.into()),
        (8, name.into()),
        (13, entry("location", file).into()),
        (13, entry("offset", &offset.to_string()).into()),
        (14, 1.into()),
    ];
    message(shape.chain(fields))
}

/// Encodes a `GraphProto`.
pub fn graph(
    nodes: &[Vec<u8>],
    weights: &[Vec<u8>],
    inputs: &[Vec<u8>],
    outputs: &[Vec<u8>],
) -> Vec<u8> {
    let parts = [(1, nodes), (5, weights), (11, inputs), (12, outputs)];
    let fields = parts.into_iter().flat_map(|(field, parts)| {
        let parts = parts.iter().cloned();
        parts.map(move |part| (field, part.into()))
    });
    message(fields.chain([(2, "graph".into())]))
}

/// Encodes a `ModelProto` (IR version 8, opset 17), which is the content of an ONNX file.
pub fn file(graph: Vec<u8>) -> Vec<u8> {
    let opset = message([(1, "".into()), (2, 17.into())]);
    message([(1, 8.into()), (7, graph.into()), (8, opset.into())])
}

/// Builds a model that predicts the brightest column of a `size` x `size` image.
pub fn columns(channels: i64, size: i64) -> Vec<u8> {
    let sums = [integers("axes", &[1, 2]), integer("keepdims", 0)];
    file(graph(
        &[node("ReduceMean", &["image"], &["columns"], &sums)],
        &[],
        &[value("image", 1, &[-1, channels, size, size])],
        &[value("columns", 1, &[-1, size])],
    ))
}

/// The usual crop and normalization for ImageNet, at whatever size a graph asks for.
pub const IMAGENET_SETTINGS: &str = r#"{"crop_pct": 0.875, "do_normalize": true}"#;

/// Writes an ONNX file, and [`IMAGENET_SETTINGS`] beside it unless its directory has settings.
pub fn save_model(path: impl AsRef<std::path::Path>, model: impl AsRef<[u8]>) {
    std::fs::write(&path, model).expect("write the model");
    let settings = path.as_ref().with_file_name("preprocessor_config.json");
    if !settings.exists() {
        std::fs::write(settings, IMAGENET_SETTINGS).expect("write the settings");
    }
}

/// Adds entries to the `metadata_props` of an ONNX file.
pub fn with_metadata(file: Vec<u8>, entries: &[(&str, &str)]) -> Vec<u8> {
    let entry = |(key, value): &(&str, &str)| {
        (14, message([(1, (*key).into()), (2, (*value).into())]).into())
    };
    [file, message(entries.iter().map(entry))].concat()
}
