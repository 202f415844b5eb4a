//! Finds linear layers, which exporters write as a `MatMul` and an optional `Add`.

use super::constant::Constant;
use super::graph::Graph;
use super::operator::Operator;

/// The names of the values in `output = input × matrix + bias`.
pub(super) struct Linear {
    pub(super) input: String,
    /// A float32 constant with two axes.
    pub(super) matrix: String,
    /// The result of the multiplication.
    pub(super) product: String,
    /// A float32 vector. The name is empty if the layer has no bias.
    pub(super) bias: String,
    pub(super) output: String,
}

impl Linear {
    /// Returns the layer that begins with the operator `product`.
    pub(super) fn beginning_with(graph: &Graph, product: &Operator) -> Option<Linear> {
        let matrix = graph.weights(product.input(1)).filter(|_| product.is("MatMul"))?;
        let [_, width] = matrix.shape[..] else { return None };
        let mut layer = Linear {
            input: product.input(0).into(),
            matrix: product.input(1).into(),
            product: product.output().into(),
            bias: String::new(),
            output: product.output().into(),
        };
        if let Some(sum) = graph.only_consumer(&layer.product, "Add") {
            for bias in &sum.inputs {
                if graph.vector(bias, width).is_some() {
                    layer.bias = bias.clone();
                    layer.output = sum.output().into();
                }
            }
        }
        Some(layer)
    }

    /// Returns the layer whose output is `value`.
    pub(super) fn ending_in(graph: &Graph, value: &str) -> Option<Linear> {
        let last = graph.producer(value)?;
        let summands = last.inputs.iter().filter_map(|input| graph.producer(input));
        let products = std::iter::once(last).chain(summands);
        let mut layers = products.filter_map(|product| Linear::beginning_with(graph, product));
        layers.find(|layer| layer.output == value)
    }

    pub(super) fn matrix<'g, 'a>(&self, graph: &'g Graph<'a>) -> &'g Constant<'a> {
        &graph.constants[&self.matrix]
    }

    /// Returns the bias, which is zero if the layer has none.
    pub(super) fn bias_values(&self, graph: &Graph) -> Vec<f32> {
        let width = self.matrix(graph).shape[1];
        graph.bias(&self.bias, width).expect("the bias had this length when the layer was found")
    }
}
