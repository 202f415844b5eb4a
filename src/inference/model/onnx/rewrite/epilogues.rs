//! Fuses the *epilogue* of a convolution or of a linear layer: its bias, a residual connection and
//! its activation. ONNX Runtime's CUDA provider reads and writes all values once for each of them.
//!
//! The fused operator is dlc's own. It has the inputs `x`, `bias` and an optional `residual`, all in
//! float16, and adds the bias along the last axis. So it stands between two transpositions after a
//! convolution, which vanish when ONNX Runtime puts the channels last.

use super::constant::Constant;
use super::graph::Graph;
use super::linear::Linear;
use super::operator::Operator;

/// The domain of the fused operator.
pub const DOMAIN: &str = "dlc";
/// The name of the fused operator. Its attributes are `activation` and `slope`.
pub const OPERATOR: &str = "Epilogue";
/// The length of the last axis is a multiple of this.
pub const LANES: usize = 8;

/// The values of the attribute `activation`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Activation {
    Identity,
    Relu,
    Gelu,
    TanhGelu,
    /// `x · sigmoid(slope · x)`, which is SiLU or CLIP's "quick GELU".
    Swish,
}

/// An activation, and the name of its result.
struct Activated {
    activation: Activation,
    slope: f32,
    output: String,
}

pub(super) fn fuse(graph: &mut Graph) {
    for convolution in graph.all("Conv") {
        fuse_after_convolution(graph, convolution);
    }
    for product in graph.all("MatMul") {
        fuse_after_product(graph, &product);
    }
}

fn fuse_after_product(graph: &mut Graph, product: &Operator) -> Option<()> {
    let layer = Linear::beginning_with(graph, product)?;
    let activated = activation_of(graph, &layer.output)?;
    let bias = add_bias(graph, &layer.bias_values(graph))?;
    let fused = activated.operator(&[&layer.product, &bias], &activated.output);
    graph.replace(&activated.output, [fused]);
    Some(())
}

fn fuse_after_convolution(graph: &mut Graph, mut convolution: Operator) -> Option<()> {
    let [channels, _, _, _] = graph.weights(convolution.input(1))?.shape[..] else { return None };
    let bias = graph.bias(convolution.input(2), channels)?;
    let convolved = convolution.output().to_string();
    let (sum, residual) = residual_of(graph, &convolved).unzip();
    let activated = match activation_of(graph, sum.as_ref().unwrap_or(&convolved)) {
        Some(activated) => activated,
        None if sum.is_none() && convolution.input(2).is_empty() => return None,
        None => Activated::new(Activation::Identity, sum.as_ref().unwrap_or(&convolved)),
    };
    let bias = add_bias(graph, &bias)?;

    let [product, input, result] = [(); 3].map(|()| graph.new_name());
    convolution.inputs.truncate(2);
    convolution.outputs = vec![product.clone()];
    let mut operators =
        vec![convolution, Operator::transposition(&product, &Operator::CHANNELS_LAST, &input)];
    let mut fused = activated.operator(&[&input, &bias], &result);
    if let Some(residual) = residual {
        let transposed = graph.new_name();
        operators.push(Operator::transposition(&residual, &Operator::CHANNELS_LAST, &transposed));
        fused.inputs.push(transposed);
    }
    operators.push(fused);
    operators.push(Operator::transposition(&result, &Operator::CHANNELS_FIRST, &activated.output));
    graph.replace(&activated.output, operators);
    // The other summand must no longer look like the input of an `Add`.
    graph.prune();
    Some(())
}

/// Adds the constant `bias`, if the fused operator can take it.
fn add_bias(graph: &mut Graph, bias: &[f32]) -> Option<String> {
    let constant = Constant::vector(bias);
    let is_suitable = bias.len().is_multiple_of(LANES) && constant.to_float16().is_some();
    is_suitable.then(|| graph.add_constant(constant))
}

/// Returns the result and the other summand, if `value` is only added to a value of its shape.
fn residual_of(graph: &Graph, value: &str) -> Option<(String, String)> {
    let sum = graph.only_consumer(value, "Add")?;
    let other = other_input(sum, value)?;
    let is_residual = graph.shape(other)? == graph.shape(value)? && graph.weights(other).is_none();
    is_residual.then(|| (sum.output().into(), other.into()))
}

/// Returns the activation that is the only user of `value`.
fn activation_of(graph: &Graph, value: &str) -> Option<Activated> {
    match graph.consumers(value)?[..] {
        [relu] if relu.is("Relu") => Some(Activated::new(Activation::Relu, relu.output())),
        [gelu] if gelu.is("Gelu") => {
            let is_approximate = gelu.text("approximate").is_some_and(|kind| kind == "tanh");
            let activation = if is_approximate { Activation::TanhGelu } else { Activation::Gelu };
            Some(Activated::new(activation, gelu.output()))
        }
        [gate, product] if product.is("Mul") => swish_of(graph, value, gate, product),
        _ => None,
    }
}

/// `gate` is the sigmoid of `value`, or a multiplication by the slope before that.
fn swish_of(graph: &Graph, value: &str, gate: &Operator, product: &Operator) -> Option<Activated> {
    let (sigmoid, slope) = if gate.is("Mul") {
        (graph.only_consumer(gate.output(), "Sigmoid")?, graph.scalar(other_input(gate, value)?)?)
    } else {
        (gate, 1.0)
    };
    let is_swish = sigmoid.is("Sigmoid") && other_input(product, value)? == sigmoid.output();
    let swish = Activated::new(Activation::Swish, product.output());
    is_swish.then_some(Activated { slope: slope as f32, ..swish })
}

fn other_input<'a>(operator: &'a Operator, value: &str) -> Option<&'a str> {
    let mut orders = operator.both_orders().into_iter();
    orders.find(|(own, other)| *own == value && *other != value).map(|(_, other)| other)
}

impl Activated {
    fn new(activation: Activation, output: &str) -> Activated {
        Activated { activation, slope: 1.0, output: output.into() }
    }

    fn operator(&self, inputs: &[&str], output: &str) -> Operator {
        let mut operator = Operator::new(OPERATOR, inputs, output);
        operator.domain = DOMAIN.into();
        operator.with_integer("activation", self.activation as u64).with_float("slope", self.slope)
    }
}
