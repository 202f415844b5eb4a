//! Folds a scale per channel into the weights of the layer before it: batch normalization after a
//! convolution, and LayerScale after a linear layer.

use super::constant::Constant;
use super::graph::Graph;
use super::linear::Linear;
use super::operator::Operator;

/// The default of the attribute `epsilon`, for all normalizations of ONNX.
pub(super) const DEFAULT_EPSILON: f32 = 1e-5;

pub(super) fn fold(graph: &mut Graph) {
    for normalization in graph.all("BatchNormalization") {
        fold_batch_normalization(graph, &normalization);
    }
    for multiplication in graph.all("Mul") {
        for (value, scale) in multiplication.both_orders() {
            fold_layer_scale(graph, value, scale);
        }
    }
}

fn fold_batch_normalization(graph: &mut Graph, normalization: &Operator) -> Option<()> {
    let mut convolution = graph.produced_by(normalization.input(0), "Conv")?.clone();
    graph.only_consumer(convolution.output(), "BatchNormalization")?;
    if normalization.outputs.len() != 1 || normalization.integer("training_mode") == Some(1) {
        return None;
    }
    let kernels = graph.weights(convolution.input(1))?;
    let channels = *kernels.shape.first()?;
    let mut bias = graph.bias(convolution.input(2), channels)?;
    let mut scale = graph.vector(normalization.input(1), channels)?;
    let shift = graph.vector(normalization.input(2), channels)?;
    let mean = graph.vector(normalization.input(3), channels)?;
    let variance = graph.vector(normalization.input(4), channels)?;
    let epsilon = normalization.float("epsilon").unwrap_or(DEFAULT_EPSILON);
    for channel in 0..channels {
        scale[channel] /= (variance[channel] + epsilon).sqrt();
        bias[channel] = (bias[channel] - mean[channel]) * scale[channel] + shift[channel];
    }
    let kernels = kernels.map_rows(|channel, kernel| {
        kernel.iter_mut().for_each(|weight| *weight *= scale[channel]);
    });
    convolution.inputs.truncate(1);
    convolution.inputs.push(graph.add_constant(kernels));
    convolution.inputs.push(graph.add_constant(Constant::vector(&bias)));
    convolution.outputs = normalization.outputs.clone();
    graph.replace(normalization.output(), [convolution]);
    Some(())
}

fn fold_layer_scale(graph: &mut Graph, value: &str, scale: &str) -> Option<()> {
    graph.weights(scale)?;
    let output = graph.only_consumer(value, "Mul")?.output().to_string();
    let layer = Linear::ending_in(graph, value)?;
    let scale = graph.vector(scale, layer.matrix(graph).shape[1])?;
    let multiply = |row: &mut [f32]| {
        row.iter_mut().zip(&scale).for_each(|(weight, factor)| *weight *= factor);
    };
    let mut bias = layer.bias_values(graph);
    multiply(&mut bias);
    let matrix = layer.matrix(graph).map_rows(|_, row| multiply(row));
    let matrix = graph.add_constant(matrix);
    let bias = graph.add_constant(Constant::vector(&bias));
    let product = graph.new_name();
    let replacement = [
        Operator::new("MatMul", &[&layer.input, &matrix], &product),
        Operator::new("Add", &[&product, &bias], &output),
    ];
    graph.replace(&output, replacement);
    Some(())
}
