//! Fuses `Softmax(scale · Q Kᵀ) V` into ONNX Runtime's `MultiHeadAttention`, which never writes
//! the matrix of scores to memory.
//!
//! The fused operator takes `[batch, tokens, heads · size]`, so this step merges the heads of its
//! inputs, and splits the heads of its output. That usually undoes what the graph has just done,
//! and ONNX Runtime removes such pairs of transpositions.
//!
//! Attention with a mask or a bias stays as it is, unless the mask is provably zero.

use super::constant::Constant;
use super::graph::{Graph, Size};
use super::operator::Operator;

/// Swaps the axes of the heads and of the tokens.
const SWAP_HEADS: [u64; 4] = [0, 2, 1, 3];
/// Turns `[batch, heads, size, tokens]` into `[batch, tokens, heads, size]`.
const TOKENS_FIRST: [u64; 4] = [0, 3, 1, 2];
/// The longest chain of operators that [`uniform_value`] follows.
const CHAIN_MAX: usize = 12;

/// A value with an axis for the heads.
struct Heads {
    value: String,
    /// The permutation that gives `[batch, tokens, heads, size]`.
    order: [u64; 4],
}

struct Attention {
    /// The queries, the keys and the values.
    inputs: [Heads; 3],
    heads: u64,
    scale: f32,
    output: String,
}

pub(super) fn fuse(graph: &mut Graph) {
    for softmax in graph.all("Softmax") {
        if let Some(attention) = find(graph, &softmax) {
            replace(graph, attention);
        }
    }
}

fn find(graph: &Graph, softmax: &Operator) -> Option<Attention> {
    let mixing = graph.only_consumer(softmax.output(), "MatMul")?;
    if mixing.input(0) != softmax.output() || !matches!(softmax.integer("axis"), Some(-1 | 3)) {
        return None;
    }
    let mut scale = 1.0;
    let scores = without_scale(graph, without_zeros(graph, softmax.input(0)), &mut scale);
    let product = graph.produced_by(scores, "MatMul")?;
    let queries = without_scale(graph, product.input(0), &mut scale);
    let keys = without_scale(graph, product.input(1), &mut scale);
    let values = mixing.input(1);
    let inputs = [
        Heads { value: queries.into(), order: SWAP_HEADS },
        keys_of(graph, keys),
        Heads { value: values.into(), order: SWAP_HEADS },
    ];
    // The fused operator does not broadcast, so all must have the output's batch and heads.
    let [batch, Size::Known(heads), _, _] = graph.shape(mixing.output())? else { return None };
    for input in &inputs {
        let [own_batch, own_heads, _, _] = graph.shape(&input.value)? else { return None };
        if own_batch != batch || *own_heads != Size::Known(*heads) {
            return None;
        }
    }
    let output = mixing.output().into();
    // The fused operator would replace a scale of 0 by its default.
    (scale > 0.0).then_some(Attention { inputs, heads: *heads, scale: scale as f32, output })
}

/// Returns the keys, given their transposition. PyTorch's exporter transposes them between two
/// `Reshape`s, which would keep ONNX Runtime from removing the transposition.
fn keys_of(graph: &Graph, transposed: &str) -> Heads {
    match before_reshaped_transposition(graph, transposed) {
        Some(keys) => Heads { value: keys.into(), order: SWAP_HEADS },
        None => Heads { value: transposed.into(), order: TOKENS_FIRST },
    }
}

fn before_reshaped_transposition<'g>(graph: &'g Graph, transposed: &str) -> Option<&'g str> {
    let outer = graph.produced_by(transposed, "Reshape")?;
    let transposition = graph.produced_by(outer.input(0), "Transpose")?;
    let inner = graph.produced_by(transposition.input(0), "Reshape")?;
    let keys = inner.input(0);
    let is_match = transposition.integers("perm")? == [0, 2, 1] && keeps_last_axes(graph, inner)?;
    is_match.then_some(keys)
}

/// Returns whether `reshape` turns four axes into three, and keeps the last two.
fn keeps_last_axes(graph: &Graph, reshape: &Operator) -> Option<bool> {
    let input = reshape.input(0);
    if let Some(shape) = graph.shape(reshape.output()) {
        return Some(shape.get(1..)? == graph.shape(input)?.get(2..)?);
    }
    // With a dynamic batch size, the graph slices these two sizes from the shape of the input.
    let sliced_from = |size: &str| {
        let slice = graph.produced_by(size, "Slice")?;
        graph.produced_by(slice.input(0), "Shape").filter(|shape| shape.input(0) == input)?;
        graph.constants.get(slice.input(1))?.uniform_value()
    };
    let sizes = graph.produced_by(reshape.input(1), "Concat")?;
    Some([sliced_from(sizes.input(1))?, sliced_from(sizes.input(2))?] == [-2.0, -1.0])
}

/// Returns the value that a constant factor turns into `value`, and multiplies `scale` by that
/// factor. Returns `value` itself if there is none.
fn without_scale<'g>(graph: &'g Graph, value: &'g str, scale: &mut f64) -> &'g str {
    let scalar = |name: &str| {
        let constant = graph.weights(name).filter(|constant| constant.floats().count() == 1)?;
        constant.uniform_value()
    };
    if let Some(multiplication) = graph.produced_by(value, "Mul") {
        for (operand, factor) in multiplication.both_orders() {
            if let Some(factor) = scalar(factor) {
                *scale *= factor;
                return operand;
            }
        }
    }
    if let Some(division) = graph.produced_by(value, "Div")
        && let Some(divisor) = scalar(division.input(1))
    {
        *scale /= divisor;
        return division.input(0);
    }
    value
}

/// Returns the value to which a mask of zeros is added to give `value`, or else `value`.
fn without_zeros<'g>(graph: &'g Graph, value: &'g str) -> &'g str {
    let orders = graph.produced_by(value, "Add").into_iter().flat_map(Operator::both_orders);
    let mut orders = orders.filter(|(_, mask)| uniform_value(graph, mask) == Some(0.0));
    orders.next().map_or(value, |(scores, _)| scores)
}

/// Returns the number that all elements of `value` are, for any input. It knows the operators with
/// which transformers builds a mask that hides nothing.
fn uniform_value(graph: &Graph, value: &str) -> Option<f64> {
    let constant = |name: &str| graph.constants.get(name)?.uniform_value();
    let source = before_reshaping(graph, value);
    let Some(choice) = graph.produced_by(source, "Where") else { return constant(source) };
    let condition = before_reshaping(graph, choice.input(0));
    let is_true = match graph.produced_by(condition, "GreaterOrEqual") {
        Some(comparison) => {
            let range = graph.produced_by(before_reshaping(graph, comparison.input(0)), "Range")?;
            constant(range.input(0))? >= constant(comparison.input(1))?
                && constant(range.input(2))? > 0.0
        }
        None => constant(condition)? != 0.0,
    };
    if is_true { constant(choice.input(1)) } else { None }
}

/// Follows `value` back through the operators that only repeat or rearrange elements.
fn before_reshaping<'g>(graph: &'g Graph, mut value: &'g str) -> &'g str {
    for _ in 0..CHAIN_MAX {
        let kinds = ["Expand", "Reshape", "Unsqueeze"];
        match kinds.iter().find_map(|kind| graph.produced_by(value, kind)) {
            Some(operator) => value = operator.input(0),
            None => break,
        }
    }
    value
}

fn replace(graph: &mut Graph, Attention { inputs, heads, scale, output }: Attention) {
    // A size of 0 keeps the axis.
    let merged_shape = graph.add_constant(Constant::integers(&[0, 0, -1]));
    let split_shape = graph.add_constant(Constant::integers(&[0, 0, heads as i64, -1]));
    let mixed = graph.new_name();
    let mut fused = Operator::new("MultiHeadAttention", &[], &mixed).in_runtime_domain();
    let mut operators = Vec::new();
    for Heads { value, order } in inputs {
        let ordered = graph.new_name();
        let merged = graph.new_name();
        operators.push(transposition(&value, order, &ordered));
        operators.push(Operator::new("Reshape", &[&ordered, &merged_shape], &merged));
        fused.inputs.push(merged);
    }
    let split = graph.new_name();
    operators.push(fused.with_integer("num_heads", heads).with_float("scale", scale));
    operators.push(Operator::new("Reshape", &[&mixed, &split_shape], &split));
    operators.push(transposition(&split, SWAP_HEADS, &output));
    graph.replace(&output, operators);
}

fn transposition(input: &str, order: [u64; 4], output: &str) -> Operator {
    Operator::new("Transpose", &[input], output).with_integers("perm", &order)
}
