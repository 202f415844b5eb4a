//! Removes the biases of the linear layers that follow a layer normalization. ONNX Runtime adds
//! each bias in a kernel of its own, which reads and writes all activations once more.
//!
//! The `d` values of a normalized vector `n` sum to zero. So a constant can travel in their mean:
//!
//! ```text
//! (n ⊙ γ + β) W + b  =  (n + c) (V - m + (β W + b) / (c d))
//! ```
//!
//! `V` is `W` with each row scaled by its `γ`, `m` is the mean of the rows of `V`, and `c` is
//! [`OFFSET`]. The right side is a normalization with the shift `c`, and one multiplication.

use rayon::prelude::*;

use super::constant::Constant;
use super::graph::Graph;
use super::linear::Linear;
use super::operator::Operator;

/// The mean that carries the biases. In float16, a larger one would round small normalized values
/// more coarsely, and a smaller one would do that to the weights.
const OFFSET: f32 = 0.25;

pub(super) fn fold(graph: &mut Graph) {
    for normalization in graph.all("LayerNormalization") {
        fold_after(graph, normalization);
    }
}

/// Returns the length of the vectors, if `normalization` covers only the last axis, has constant
/// parameters, and has no further outputs.
pub(super) fn normalized_length(graph: &Graph, normalization: &Operator) -> Option<usize> {
    let [length] = graph.weights(normalization.input(1))?.shape[..] else { return None };
    graph.bias(normalization.input(2), length)?;
    let is_plain = normalization.integer("axis").unwrap_or(-1) == -1
        && normalization.outputs.len() == 1
        && length > 1;
    is_plain.then_some(length)
}

fn fold_after(graph: &mut Graph, mut normalization: Operator) -> Option<()> {
    let length = normalized_length(graph, &normalization)?;
    let scale = graph.vector(normalization.input(1), length)?;
    let shift = graph.bias(normalization.input(2), length)?;
    let mut layers = Vec::new();
    for consumer in graph.consumers(normalization.output())? {
        if !consumer.is("Shape") {
            layers.push(Linear::beginning_with(graph, consumer)?);
        }
    }
    let has_bias = layers.iter().any(|layer| !layer.bias.is_empty());
    if !has_bias || layers.iter().any(|layer| layer.matrix(graph).shape[0] != length) {
        return None;
    }
    let fold =
        |layer: &Linear| fold_into(layer.matrix(graph), layer.bias_values(graph), &scale, &shift);
    let matrices: Vec<Constant> = layers.par_iter().map(fold).collect();
    for (layer, matrix) in layers.iter().zip(matrices) {
        let matrix = graph.add_constant(matrix);
        let product = Operator::new("MatMul", &[&layer.input, &matrix], &layer.output);
        graph.replace(&layer.output, [product]);
    }
    normalization.inputs.truncate(1);
    for parameter in [1.0, OFFSET] {
        normalization.inputs.push(graph.add_constant(Constant::vector(&vec![parameter; length])));
    }
    let output = normalization.output().to_string();
    graph.replace(&output, [normalization]);
    Some(())
}

/// Returns the matrix on the right side of the module's equation.
fn fold_into<'a>(
    matrix: &Constant<'a>,
    bias: Vec<f32>,
    scale: &[f32],
    shift: &[f32],
) -> Constant<'a> {
    let length = scale.len() as f32;
    let mut added = Vec::from_iter(bias.iter().map(|bias| bias / (OFFSET * length)));
    for (index, row) in matrix.rows().enumerate() {
        let share = (shift[index] / OFFSET - scale[index]) / length;
        added.iter_mut().zip(row).for_each(|(sum, weight)| *sum += share * weight);
    }
    matrix.map_rows(|index, row| {
        let scale = scale[index];
        row.iter_mut().zip(&added).for_each(|(weight, added)| *weight = *weight * scale + added);
    })
}
