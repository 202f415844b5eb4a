//! A graph that can be changed, and its conversion from and to an ONNX file.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::RewrittenGraph;
use super::constant::Constant;
use super::operator::{Operator, RUNTIME_DOMAIN};
use crate::onnx::detach::{DETACHED_BYTES_MIN, reference};
use crate::onnx::error::OnnxError;
use crate::onnx::node::Node;
use crate::onnx::protobuf::{
    encode_integer, field, fields, get_bytes, get_integer, get_repeated, get_string,
};
use crate::onnx::schema::{
    attribute_proto, dimension_proto, graph_proto, model_proto, operator_set_proto, shape_proto,
    tensor_proto, tensor_type_proto, type_proto, value_info_proto,
};

/// The declared size of one axis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Size {
    Known(u64),
    /// A size that varies, and is the same wherever the graph has this name.
    Symbol(String),
}

pub(super) struct Graph<'a> {
    file: &'a [u8],
    /// Each operator follows those whose outputs it reads.
    pub(super) operators: Vec<Operator>,
    pub(super) constants: BTreeMap<String, Constant<'a>>,
    /// The shapes of the values for which the file declares the size of every axis.
    shapes: HashMap<String, Vec<Size>>,
    outputs: Vec<String>,
    /// The encoded fields of the `GraphProto` that stay as they are.
    unchanged: Vec<u8>,
    added_names: usize,
}

impl<'a> Graph<'a> {
    pub(super) fn parse(file: &'a [u8]) -> Result<Graph<'a>, OnnxError> {
        let message = get_bytes(file, model_proto::GRAPH)?;
        let mut graph = Graph {
            file,
            operators: Vec::new(),
            constants: BTreeMap::new(),
            shapes: HashMap::new(),
            outputs: Vec::new(),
            unchanged: field(graph_proto::NAME, b"rewritten"),
            added_names: 0,
        };
        for tensor in get_repeated(message, graph_proto::INITIALIZER)? {
            if let Some(constant) = Constant::parse(tensor) {
                graph.constants.insert(get_string(tensor, tensor_proto::NAME)?, constant);
            } else {
                graph.unchanged.extend(field(graph_proto::INITIALIZER, tensor));
            }
        }
        for tensor in get_repeated(message, graph_proto::SPARSE_INITIALIZER)? {
            graph.unchanged.extend(field(graph_proto::SPARSE_INITIALIZER, tensor));
        }
        for number in [graph_proto::INPUT, graph_proto::OUTPUT, graph_proto::VALUE_INFO] {
            for value in get_repeated(message, number)? {
                graph.declare(number, value)?;
            }
        }
        for node in get_repeated(message, graph_proto::NODE)? {
            graph.add_node(node)?;
        }
        Ok(graph)
    }

    /// Records the `ValueInfoProto` of the graph's field with this `number`.
    fn declare(&mut self, number: u64, value: &[u8]) -> Result<(), OnnxError> {
        let name = get_string(value, value_info_proto::NAME)?;
        // Older exporters also list the weights as inputs.
        let is_input = number == graph_proto::INPUT && !self.constants.contains_key(&name);
        if is_input || number == graph_proto::OUTPUT {
            self.unchanged.extend(field(number, value));
        }
        if number == graph_proto::OUTPUT {
            self.outputs.push(name.clone());
        }
        self.shapes.extend(parse_shape(value).map(|shape| (name, shape)));
        Ok(())
    }

    fn add_node(&mut self, message: &'a [u8]) -> Result<(), OnnxError> {
        let operator = Operator::parse(message)?;
        let constant = if operator.is("Constant") {
            let value = Node::parse(message)?.attribute("value").unwrap_or_default();
            Constant::parse(get_bytes(value, attribute_proto::T)?)
        } else if operator.is("Identity") {
            self.constants.get(operator.input(0)).cloned()
        } else {
            None
        };
        match constant {
            Some(constant) => drop(self.constants.insert(operator.output().into(), constant)),
            None => self.operators.push(operator),
        }
        Ok(())
    }

    pub(super) fn shape(&self, value: &str) -> Option<&[Size]> {
        self.shapes.get(value).map(Vec::as_slice)
    }

    /// Returns the constant `value`, if it is a float32 tensor.
    pub(super) fn weights(&self, value: &str) -> Option<&Constant<'a>> {
        self.constants.get(value).filter(|constant| constant.is_float32())
    }

    /// Returns the constant `value`, if it is a float32 vector of this `length`.
    pub(super) fn vector(&self, value: &str, length: usize) -> Option<Vec<f32>> {
        let constant = self.weights(value).filter(|constant| constant.shape == [length])?;
        Some(constant.floats().collect())
    }

    /// Like [`Graph::vector`], for an optional input whose default is zero.
    pub(super) fn bias(&self, value: &str, length: usize) -> Option<Vec<f32>> {
        if value.is_empty() { Some(vec![0.0; length]) } else { self.vector(value, length) }
    }

    /// Returns the operator whose first output is `value`.
    pub(super) fn producer(&self, value: &str) -> Option<&Operator> {
        self.operators.iter().find(|operator| !value.is_empty() && operator.output() == value)
    }

    /// Like [`Graph::producer`], but only for the standard operator `kind`.
    pub(super) fn produced_by(&self, value: &str, kind: &str) -> Option<&Operator> {
        self.producer(value).filter(|operator| operator.is(kind))
    }

    /// Returns the operators that read `value`, or `None` if it is an output of the graph.
    pub(super) fn consumers(&self, value: &str) -> Option<Vec<&Operator>> {
        if self.outputs.iter().any(|output| output == value) {
            return None;
        }
        let reads_value = |operator: &&Operator| operator.reads().any(|name| name == value);
        Some(self.operators.iter().filter(reads_value).collect())
    }

    /// Returns the only user of `value`, if that is the standard operator `kind`.
    pub(super) fn only_consumer(&self, value: &str, kind: &str) -> Option<&Operator> {
        match self.consumers(value)?[..] {
            [operator] if operator.is(kind) => Some(operator),
            _ => None,
        }
    }

    /// Returns a copy of each standard operator of this `kind`.
    pub(super) fn all(&self, kind: &str) -> Vec<Operator> {
        self.operators.iter().filter(|operator| operator.is(kind)).cloned().collect()
    }

    /// Returns a name for a new value.
    pub(super) fn new_name(&mut self) -> String {
        self.added_names += 1;
        format!("dlc/rewritten/{}", self.added_names)
    }

    /// Adds a constant, and returns its name.
    pub(super) fn add_constant(&mut self, constant: Constant<'a>) -> String {
        let name = self.new_name();
        self.constants.insert(name.clone(), constant);
        name
    }

    /// Puts `replacement` in the place of the operator whose first output is `value`. Operators
    /// that only the old one has needed stay until [`Graph::prune`].
    pub(super) fn replace(&mut self, value: &str, replacement: impl IntoIterator<Item = Operator>) {
        let position = self.operators.iter().position(|operator| operator.output() == value);
        let position = position.expect("the caller has found the operator");
        self.operators.splice(position..=position, replacement);
    }

    /// Removes the operators and the constants that no output depends on.
    pub(super) fn prune(&mut self) {
        let mut needed: HashSet<String> = self.outputs.iter().cloned().collect();
        let mut kept = Vec::new();
        while let Some(operator) = self.operators.pop() {
            if operator.outputs.iter().any(|output| needed.contains(output)) {
                needed.extend(operator.reads().cloned());
                kept.push(operator);
            }
        }
        kept.reverse();
        self.operators = kept;
        self.constants.retain(|name, _| needed.contains(name));
    }

    pub(super) fn encode(self) -> Result<RewrittenGraph<'a>, OnnxError> {
        let mut graph = self.unchanged;
        for operator in &self.operators {
            graph.extend(field(graph_proto::NODE, &operator.encode()));
        }
        let mut tensors = Vec::new();
        for (name, constant) in self.constants {
            let mut tensor = constant.encode_header(&name);
            if constant.data.len() < DETACHED_BYTES_MIN {
                tensor.extend(field(tensor_proto::RAW_DATA, &constant.data));
            } else {
                let location = format!("tensor-{}", tensors.len());
                tensor.extend(reference(&location, 0, constant.data.len()));
                tensors.push((location, constant.data));
            }
            graph.extend(field(graph_proto::INITIALIZER, &tensor));
        }
        let mut file = field(model_proto::GRAPH, &graph);
        for other in fields(self.file) {
            let other = other?;
            if other.number != model_proto::GRAPH {
                file.extend(&self.file[other.start..other.end]);
            }
        }
        file.extend(import_runtime_domain(self.file)?);
        Ok(RewrittenGraph { file, tensors })
    }
}

fn parse_shape(value: &[u8]) -> Option<Vec<Size>> {
    let value_type = get_bytes(value, value_info_proto::TYPE).ok()?;
    let tensor = get_bytes(value_type, type_proto::TENSOR_TYPE).ok()?;
    let shape = get_bytes(tensor, tensor_type_proto::SHAPE).ok()?;
    let mut sizes = Vec::new();
    for axis in get_repeated(shape, shape_proto::DIM).ok()? {
        let symbol = get_string(axis, dimension_proto::DIM_PARAM).ok()?;
        sizes.push(match get_integer(axis, dimension_proto::DIM_VALUE) {
            Some(size) => Size::Known(size),
            None if !symbol.is_empty() => Size::Symbol(symbol),
            None => return None,
        });
    }
    Some(sizes)
}

/// Encodes the field that lets `file` use ONNX Runtime's own operators, unless it has that field.
fn import_runtime_domain(file: &[u8]) -> Result<Vec<u8>, OnnxError> {
    for import in get_repeated(file, model_proto::OPSET_IMPORT)? {
        if get_string(import, operator_set_proto::DOMAIN)? == RUNTIME_DOMAIN {
            return Ok(Vec::new());
        }
    }
    let domain = field(operator_set_proto::DOMAIN, RUNTIME_DOMAIN.as_bytes());
    let version = encode_integer(operator_set_proto::VERSION, 1);
    Ok(field(model_proto::OPSET_IMPORT, &[domain, version].concat()))
}
