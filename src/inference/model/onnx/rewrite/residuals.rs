//! Fuses a residual connection, the bias of its branch, and the layer normalization after it into
//! ONNX Runtime's `SkipLayerNormalization`.

use super::biases::normalized_length;
use super::graph::Graph;
use super::linear::Linear;
use super::operator::Operator;
use super::scales::DEFAULT_EPSILON;

pub(super) fn fuse(graph: &mut Graph) {
    for normalization in graph.all("LayerNormalization") {
        fuse_before(graph, &normalization);
    }
}

fn fuse_before(graph: &mut Graph, normalization: &Operator) -> Option<()> {
    normalized_length(graph, normalization)?;
    let sum = graph.produced_by(normalization.input(0), "Add")?.clone();
    // The fused operator takes `[batch, tokens, length]`, and does not broadcast as `Add` does.
    let shape = graph.shape(sum.input(0)).filter(|shape| shape.len() == 3)?;
    if graph.shape(sum.input(1))? != shape {
        return None;
    }
    let scale = normalization.input(1);
    let shift = normalization.input(2);
    let inputs = [sum.input(0), sum.input(1), scale, shift];
    let mut fused = Operator::new("SkipLayerNormalization", &inputs, normalization.output());
    for (branch, residual) in sum.both_orders() {
        if let Some(layer) = Linear::ending_in(graph, branch)
            && graph.only_consumer(branch, "Add").is_some()
        {
            fused.inputs = vec![layer.product, residual.into(), scale.into(), shift.into()];
            fused.inputs.push(layer.bias);
        }
    }
    if graph.only_consumer(sum.output(), "LayerNormalization").is_none() {
        // The two outputs in between are the mean and the deviation.
        fused.outputs.extend([String::new(), String::new(), sum.output().into()]);
    }
    let epsilon = normalization.float("epsilon").unwrap_or(DEFAULT_EPSILON);
    graph.replace(normalization.output(), []);
    graph.replace(sum.output(), [fused.with_float("epsilon", epsilon).in_runtime_domain()]);
    Some(())
}
