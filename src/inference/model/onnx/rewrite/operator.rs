//! An operator that can be changed (`NodeProto`).

use crate::onnx::error::OnnxError;
use crate::onnx::protobuf::{
    encode_float, encode_integer, field, get_bytes, get_integer, get_integers, get_repeated,
    get_string,
};
use crate::onnx::schema::{
    attribute_proto, attribute_type, graph_proto, node_proto, value_info_proto,
};

/// The domain of ONNX Runtime's own operators.
pub(super) const RUNTIME_DOMAIN: &str = "com.microsoft";

#[derive(Clone, Default)]
pub(super) struct Operator {
    pub(super) kind: String,
    /// Empty for a standard operator.
    pub(super) domain: String,
    /// An empty name stands for an optional input or output that is left out.
    pub(super) inputs: Vec<String>,
    pub(super) outputs: Vec<String>,
    /// The values that the operator's subgraphs read, which may be values of the outer graph.
    pub(super) captured: Vec<String>,
    /// Each is an encoded `AttributeProto`.
    attributes: Vec<Vec<u8>>,
}

impl Operator {
    pub(super) fn new(kind: &str, inputs: &[&str], output: &str) -> Operator {
        Operator {
            kind: kind.into(),
            inputs: inputs.iter().map(|input| input.to_string()).collect(),
            outputs: vec![output.into()],
            ..Operator::default()
        }
    }

    pub(super) fn parse(message: &[u8]) -> Result<Operator, OnnxError> {
        let attributes = get_repeated(message, node_proto::ATTRIBUTE)?;
        let mut captured = Vec::new();
        for attribute in &attributes {
            for number in [attribute_proto::G, attribute_proto::GRAPHS] {
                for subgraph in get_repeated(attribute, number)? {
                    captured.extend(values_read_by(subgraph)?);
                }
            }
        }
        let domain = get_string(message, node_proto::DOMAIN)?;
        Ok(Operator {
            kind: get_string(message, node_proto::OP_TYPE)?,
            domain: if domain == "ai.onnx" { String::new() } else { domain },
            inputs: names(message, node_proto::INPUT)?,
            outputs: names(message, node_proto::OUTPUT)?,
            captured,
            attributes: attributes.into_iter().map(Vec::from).collect(),
        })
    }

    /// Returns whether this is the standard operator `kind`.
    pub(super) fn is(&self, kind: &str) -> bool {
        self.kind == kind && self.domain.is_empty()
    }

    /// Returns the name of an input, which is empty if the operator lacks it.
    pub(super) fn input(&self, position: usize) -> &str {
        self.inputs.get(position).map_or("", String::as_str)
    }

    /// Returns the name of the first output.
    pub(super) fn output(&self) -> &str {
        self.outputs.first().map_or("", String::as_str)
    }

    /// Returns the two inputs of a commutative operator in both orders.
    pub(super) fn both_orders(&self) -> [(&str, &str); 2] {
        [(self.input(0), self.input(1)), (self.input(1), self.input(0))]
    }

    /// Iterates over the values that the operator needs, including the values that its subgraphs need.
    pub(super) fn reads(&self) -> impl Iterator<Item = &String> {
        self.inputs.iter().chain(&self.captured).filter(|name| !name.is_empty())
    }

    pub(super) fn integer(&self, name: &str) -> Option<i64> {
        Some(get_integer(self.attribute(name)?, attribute_proto::I).unwrap_or(0) as i64)
    }

    pub(super) fn integers(&self, name: &str) -> Option<Vec<u64>> {
        get_integers(self.attribute(name)?, attribute_proto::INTS).ok()
    }

    pub(super) fn float(&self, name: &str) -> Option<f32> {
        let bytes = get_bytes(self.attribute(name)?, attribute_proto::F).ok()?;
        Some(bytes.try_into().map_or(0.0, f32::from_le_bytes))
    }

    fn attribute(&self, name: &str) -> Option<&[u8]> {
        let mut attributes = self.attributes.iter().map(Vec::as_slice);
        attributes.find(|entry| get_bytes(entry, attribute_proto::NAME) == Ok(name.as_bytes()))
    }

    pub(super) fn in_runtime_domain(self) -> Operator {
        Operator { domain: RUNTIME_DOMAIN.into(), ..self }
    }

    pub(super) fn with_integer(self, name: &str, value: u64) -> Operator {
        self.with(name, attribute_type::INT, encode_integer(attribute_proto::I, value))
    }

    pub(super) fn with_integers(self, name: &str, values: &[u64]) -> Operator {
        let fields = values.iter().flat_map(|value| encode_integer(attribute_proto::INTS, *value));
        self.with(name, attribute_type::INTS, fields.collect())
    }

    pub(super) fn with_float(self, name: &str, value: f32) -> Operator {
        self.with(name, attribute_type::FLOAT, encode_float(attribute_proto::F, value))
    }

    fn with(mut self, name: &str, value_type: u64, value: Vec<u8>) -> Operator {
        let name = field(attribute_proto::NAME, name.as_bytes());
        let value_type = encode_integer(attribute_proto::TYPE, value_type);
        self.attributes.push([name, value_type, value].concat());
        self
    }

    /// Encodes the operator, which gets the name of its first output for ONNX Runtime's errors.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut message = field(node_proto::OP_TYPE, self.kind.as_bytes());
        message.extend(field(node_proto::DOMAIN, self.domain.as_bytes()));
        message.extend(field(node_proto::NAME, self.output().as_bytes()));
        for input in &self.inputs {
            message.extend(field(node_proto::INPUT, input.as_bytes()));
        }
        for output in &self.outputs {
            message.extend(field(node_proto::OUTPUT, output.as_bytes()));
        }
        for attribute in &self.attributes {
            message.extend(field(node_proto::ATTRIBUTE, attribute));
        }
        message
    }
}

fn names(message: &[u8], number: u64) -> Result<Vec<String>, OnnxError> {
    let names = get_repeated(message, number)?.into_iter();
    Ok(names.map(|name| String::from_utf8_lossy(name).into()).collect())
}

fn values_read_by(subgraph: &[u8]) -> Result<Vec<String>, OnnxError> {
    let mut values = Vec::new();
    for node in get_repeated(subgraph, graph_proto::NODE)? {
        values.extend(Operator::parse(node)?.reads().cloned());
    }
    for output in get_repeated(subgraph, graph_proto::OUTPUT)? {
        values.push(get_string(output, value_info_proto::NAME)?);
    }
    Ok(values)
}
