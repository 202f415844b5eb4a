//! Wraps an ONNX graph in extra operators, so that nodes need to support only one signature: the
//! input is RGB float32 in NCHW layout, and the output is one float32 score per class.
//!
//! The added operators have the same semantics in every ONNX version since 1.2.

use super::describe::{Description, FLOAT};
use super::protobuf::{Value, all, field, fields, header, integer, last};

/// Properties of a model that cannot be inferred from its graph.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wishes {
    /// Whether the model expects BGR channel order.
    pub is_blue_first: bool,
    /// Whether the classes are independent, so that logits need a sigmoid instead of a softmax.
    pub has_several_labels: bool,
}

const IMAGES: &[u8] = b"dlc/images";

/// Builds a chain of operators, each of which consumes the previous one's output.
struct Steps {
    /// The nodes so far, encoded as `GraphProto.node` fields.
    nodes: Vec<u8>,
    result: Vec<u8>,
}

impl Steps {
    /// Appends a node and returns the name of its output.
    fn node(&mut self, operator: &str, inputs: &[&[u8]], attribute: &[u8]) -> Vec<u8> {
        let result = format!("dlc/{}", self.nodes.len()).into_bytes();
        self.nodes.extend(node(operator, inputs, &result, attribute));
        result
    }

    fn then(&mut self, operator: &str, attribute: &[u8]) {
        self.result = self.node(operator, &[&self.result.clone()], attribute);
    }

    /// Appends a one-dimensional constant and returns its name.
    fn constant(&mut self, kind: u64, count: u64, bytes: &[u8]) -> Vec<u8> {
        let tensor = [integer(1, count), integer(2, kind), field(9, bytes)].concat();
        self.node("Constant", &[], &attribute("value", 4, field(5, &tensor)))
    }

    fn lead_to_network(&mut self, network: &Description, wishes: Wishes) {
        if wishes.is_blue_first {
            let order = self.constant(7, 3, &[2, 1, 0].map(i64::to_le_bytes).concat());
            self.result = self.node("Gather", &[IMAGES, &order], &number("axis", 1));
        }
        if network.is_channels_last {
            let order = [0, 2, 3, 1].map(|side| integer(8, side)).concat();
            self.then("Transpose", &attribute("perm", 7, order));
        }
        if network.images.kind != FLOAT {
            self.then("Cast", &number("to", network.images.kind));
        }
    }

    fn follow_network(&mut self, network: &Description, wishes: Wishes) {
        let is_single = network.outputs == Some(1);
        if network.scores.kind != FLOAT {
            self.then("Cast", &number("to", FLOAT));
        }
        if network.scores.sides.len() == 1 || is_single {
            self.then("Flatten", &number("axis", is_single.into()));
        }
        if (wishes.has_several_labels || is_single) && !network.gives_probabilities {
            self.then("Sigmoid", &[]);
        }
        if is_single {
            // A single output is the probability p of the positive class. Expand it to [1 - p, p].
            let (one, second) = (self.constant(FLOAT, 1, &1f32.to_le_bytes()), self.result.clone());
            let first = self.node("Sub", &[&one, &second], &[]);
            self.result = self.node("Concat", &[&first, &second], &number("axis", 1));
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
    network: &Description,
    wishes: Wishes,
) -> Result<Option<Vec<u8>>, String> {
    let mut steps = Steps { nodes: Vec::new(), result: IMAGES.into() };
    steps.lead_to_network(network, wishes);
    let (led, middle) =
        (std::mem::replace(&mut steps.result, network.scores.name.into()), steps.nodes.len());
    steps.follow_network(network, wishes);
    let graph = last(file, 7)?;
    let is_first = all(graph, 12)?.first().is_some_and(|it| last(it, 1) == Ok(network.scores.name));
    if steps.nodes.is_empty() && is_first {
        return Ok(None);
    }
    let (before, after) = steps.nodes.split_at(middle);
    let joint = node("Identity", &[&led], network.images.name, &[]);
    let input = field(11, &floats(IMAGES, Some(&network.input)));
    let output = field(12, &floats(&steps.result, None));
    let mut parts = vec![before, &joint, &input];
    for old in fields(graph) {
        let old = old?;
        match (old.number, old.value) {
            (11, Value::Bytes(input)) if last(input, 1)? == network.images.name => {}
            (12, _) => {}
            _ => parts.push(&graph[old.begin..old.end]),
        }
    }
    parts.extend([after, &output]);
    let head = header(7, parts.iter().map(|part| part.len()).sum());
    parts.insert(0, &head);
    let others = fields(file).map_while(Result::ok).filter(|it| it.number != 7);
    parts.extend(others.map(|it| &file[it.begin..it.end]));
    Ok(Some(parts.concat()))
}

fn node(operator: &str, inputs: &[&[u8]], output: &[u8], attribute: &[u8]) -> Vec<u8> {
    let inputs: Vec<u8> = inputs.iter().flat_map(|input| field(1, input)).collect();
    field(1, &[inputs, field(2, output), field(4, operator.as_bytes()), attribute.into()].concat())
}

fn attribute(name: &str, kind: u64, value: Vec<u8>) -> Vec<u8> {
    field(5, &[field(1, name.as_bytes()), integer(20, kind), value].concat())
}

/// Encodes an integer attribute.
fn number(name: &str, value: u64) -> Vec<u8> {
    attribute(name, 2, integer(3, value))
}

/// Encodes the `ValueInfoProto` of a float32 tensor, with its shape if known.
fn floats(name: &[u8], sides: Option<&[Option<u64>]>) -> Vec<u8> {
    let side = |side: &Option<u64>| field(1, &side.map_or(Vec::new(), |it| integer(1, it)));
    let shape = sides.map(|sides| field(2, &sides.iter().flat_map(side).collect::<Vec<u8>>()));
    let tensor = [integer(1, FLOAT), shape.unwrap_or_default()].concat();
    [field(1, name), field(2, &field(1, &tensor))].concat()
}
