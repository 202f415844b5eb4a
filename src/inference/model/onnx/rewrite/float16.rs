//! Converts a graph to mixed precision, without inferring the type of every value.
//!
//! A matrix product or a convolution with float32 weights begins to compute in float16. The
//! operators of [`tolerance`] continue in float16, and all others get their inputs back in float32.
//! Such a *widened* result stays in float32 until the next product. So a normalization that is
//! spelled out in single operators never squares in float16. The fused normalizations, `Softmax`
//! and the products sum in float32 inside their kernels.
//!
//! Each original value keeps its name and its type, and may have a *twin* in float16.

use std::collections::{HashMap, HashSet};

use super::graph::Graph;
use super::operator::{Operator, RUNTIME_DOMAIN};
use crate::onnx::schema::data_type;

/// How an operator takes float16.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tolerance {
    /// All inputs are floats, and float16 is much faster.
    Product,
    /// All inputs are floats.
    AllInputs,
    /// The first input has the data, and the others are shapes, indices or scales.
    FirstInput,
}

/// Returns `None` if the operator must stay in float32.
fn tolerance(graph: &Graph, operator: &Operator) -> Option<Tolerance> {
    let feeds = |kind: &str| {
        let consumers = graph.consumers(operator.output()).unwrap_or_default();
        consumers.iter().any(|consumer| consumer.is(kind))
    };
    match (operator.domain.as_str(), operator.kind.as_str()) {
        (RUNTIME_DOMAIN, "MultiHeadAttention") if operator.inputs.len() == 3 => {
            Some(Tolerance::Product)
        }
        (RUNTIME_DOMAIN, "SkipLayerNormalization") => Some(Tolerance::AllInputs),
        ("", "Split") => Some(Tolerance::FirstInput),
        // Further outputs, such as indices or statistics, have other types.
        _ if operator.outputs.len() != 1 || !operator.domain.is_empty() => None,
        (_, "Conv" | "ConvTranspose" | "Gemm" | "MatMul") => Some(Tolerance::Product),
        // A square overflows from 256 on.
        (_, "Mul") if operator.input(0) == operator.input(1) => None,
        // This mean begins a normalization.
        (_, "ReduceMean") if feeds("Sub") => None,
        // Small probabilities matter in a result, but not in attention.
        (_, "Softmax") if !feeds("MatMul") => None,
        (
            _,
            "Add" | "AveragePool" | "Clip" | "Concat" | "Div" | "Erf" | "Flatten" | "Gelu"
            | "GlobalAveragePool" | "HardSigmoid" | "HardSwish" | "Identity" | "LayerNormalization"
            | "LeakyRelu" | "MaxPool" | "Mul" | "Neg" | "PRelu" | "Relu" | "Sigmoid" | "Softmax"
            | "Sub" | "Tanh" | "Transpose",
        ) => Some(Tolerance::AllInputs),
        (
            _,
            "Expand" | "Gather" | "ReduceMean" | "Reshape" | "Resize" | "Slice" | "Split"
            | "Squeeze" | "Tile" | "Unsqueeze",
        ) => Some(Tolerance::FirstInput),
        _ => None,
    }
}

#[derive(Default)]
struct Conversion {
    operators: Vec<Operator>,
    /// The name of the twin of each value that has one.
    twins: HashMap<String, String>,
    /// The values that are computed in float16.
    narrow: HashSet<String>,
    widened: HashSet<String>,
}

pub(super) fn convert(graph: &mut Graph) {
    let mut conversion = Conversion::default();
    for operator in graph.operators.clone() {
        conversion.add(graph, operator);
    }
    graph.operators = conversion.operators;
}

impl Conversion {
    fn add(&mut self, graph: &mut Graph, mut operator: Operator) {
        if operator.is("Shape") {
            if self.narrow.contains(operator.input(0)) {
                operator.inputs[0] = self.twins[operator.input(0)].clone();
            }
            return self.operators.push(operator);
        }
        let Some(twins) = self.narrow_inputs(graph, &operator) else {
            let is_derived = |name| self.narrow.contains(name) || self.widened.contains(name);
            if operator.reads().any(is_derived) {
                self.widened.extend(operator.outputs.iter().cloned());
            }
            return self.operators.push(operator);
        };
        operator.inputs.splice(..twins.len(), twins);
        // Pruning removes the casts that nothing needs.
        let mut casts = Vec::new();
        for output in operator.outputs.iter_mut().filter(|output| !output.is_empty()) {
            let twin = graph.new_name();
            casts.push(cast(&twin, data_type::FLOAT, output));
            self.narrow.insert(output.clone());
            self.twins.insert(std::mem::replace(output, twin.clone()), twin);
        }
        self.operators.push(operator);
        self.operators.extend(casts);
    }

    /// Returns the twins of the leading inputs that are floats, or `None` if the operator stays as
    /// it is.
    fn narrow_inputs(&mut self, graph: &mut Graph, operator: &Operator) -> Option<Vec<String>> {
        let tolerance = tolerance(graph, operator)?;
        let floats = match tolerance {
            Tolerance::FirstInput => operator.inputs.get(..1)?,
            Tolerance::Product | Tolerance::AllInputs => &operator.inputs[..],
        };
        // Either kind of input proves that the type of all these inputs is float32.
        let has_narrow = floats.iter().any(|input| self.narrow.contains(input));
        let has_weights = floats.iter().any(|input| graph.weights(input).is_some());
        let is_narrow = match tolerance {
            Tolerance::Product => has_narrow || has_weights,
            _ => has_narrow && !floats.iter().any(|input| self.widened.contains(input)),
        };
        if !is_narrow {
            return None;
        }
        floats.iter().map(|input| self.twin_of(graph, input)).collect()
    }

    /// Returns `None` if `value` is a constant that float16 cannot represent.
    fn twin_of(&mut self, graph: &mut Graph, value: &str) -> Option<String> {
        if value.is_empty() {
            return Some(String::new());
        }
        if let Some(twin) = self.twins.get(value) {
            return Some(twin.clone());
        }
        let twin = if let Some(constant) = graph.weights(value) {
            let constant = constant.to_float16()?;
            graph.add_constant(constant)
        } else {
            let twin = graph.new_name();
            self.operators.push(cast(value, data_type::FLOAT16, &twin));
            twin
        };
        self.twins.insert(value.into(), twin.clone());
        Some(twin)
    }
}

fn cast(input: &str, element_type: u64, output: &str) -> Operator {
    Operator::new("Cast", &[input], output).with_integer("to", element_type)
}
