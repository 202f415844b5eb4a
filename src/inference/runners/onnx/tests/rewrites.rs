//! Runs [rewritten](onnx::rewrite) graphs on the CPU, and compares them with their originals.
//! `make test SUITE=models PARTS=rewrites` does that for real architectures.

use dlc_model::compare;
use dlc_model::onnx::{self, FloatType};
use dlc_types::Rng;
use test_support::onnx::{
    file, floats, graph, integer, integers, message, node, subgraph, value, weights,
};

use crate::onnx::session::{Arena, SessionOptions, evaluate, start_detached};
use crate::onnx::{start_session, to_input};

/// The shape of the input, and of the values between the layers: images, tokens and channels.
const TOKENS: [i64; 3] = [2, 5, 8];
const HEADS: [i64; 4] = [2, 2, 5, 4];

/// Builds a graph from the input `x` to the output `y`, with random weights.
struct Builder {
    nodes: Vec<Vec<u8>>,
    weights: Vec<Vec<u8>>,
    declarations: Vec<Vec<u8>>,
    rng: Rng,
}

impl Builder {
    fn new(seed: u64) -> Builder {
        let rng = Rng::new(seed);
        Builder { nodes: Vec::new(), weights: Vec::new(), declarations: Vec::new(), rng }
    }

    fn constant(&mut self, shape: &[i64], values: &[f32]) -> String {
        let name = format!("w{}", self.weights.len());
        self.weights.push(floats(&name, shape, values));
        name
    }

    /// Adds weights between `lowest` and `lowest + 1`.
    fn random(&mut self, shape: &[i64], lowest: f32) -> String {
        let count = shape.iter().product::<i64>();
        let values = Vec::from_iter((0..count).map(|_| lowest + self.rng.next_f32()));
        self.constant(shape, &values)
    }

    /// Adds an operator, and declares the `shape` of its output.
    fn add(&mut self, kind: &str, inputs: &[&str], with: &[Vec<u8>], shape: &[i64]) -> String {
        let name = format!("v{}", self.nodes.len());
        self.nodes.push(node(kind, inputs, &[&name], with));
        self.declarations.push(message([(13, value(&name, 1, shape).into())]));
        name
    }

    fn reshape(&mut self, input: &str, shape: &[i64]) -> String {
        let name = format!("w{}", self.weights.len());
        let bytes = shape.iter().flat_map(|size| size.to_le_bytes()).collect();
        self.weights.push(weights(&name, 7, &[shape.len() as i64], bytes));
        self.add("Reshape", &[input, &name], &[], shape)
    }

    fn linear(&mut self, input: &str) -> String {
        let matrix = self.random(&[8, 8], -0.5);
        let bias = self.random(&[8], -0.5);
        let product = self.add("MatMul", &[input, &matrix], &[], &TOKENS);
        self.add("Add", &[&bias, &product], &[], &TOKENS)
    }

    fn normalize(&mut self, input: &str) -> String {
        let scale = self.random(&[8], 0.5);
        let shift = self.random(&[8], -0.5);
        self.add("LayerNormalization", &[input, &scale, &shift], &[], &TOKENS)
    }

    fn heads(&mut self, input: &str, order: &[i64], shape: &[i64]) -> String {
        let projected = self.linear(input);
        let split = self.reshape(&projected, &[2, 5, 2, 4]);
        self.add("Transpose", &[&split], &[integers("perm", order)], shape)
    }

    /// Adds the attention of a transformer, with LayerScale and a constant `mask` for each token.
    fn attend(&mut self, input: &str, mask: &[f32; 5]) -> String {
        let scores_shape = [2, 2, 5, 5];
        let normalized = self.normalize(input);
        let queries = self.heads(&normalized, &[0, 2, 1, 3], &HEADS);
        let keys = self.heads(&normalized, &[0, 2, 3, 1], &[2, 2, 4, 5]);
        let values = self.heads(&normalized, &[0, 2, 1, 3], &HEADS);
        let divisor = self.constant(&[], &[3.0]);
        let mask = self.constant(&[5], mask);
        let scores = self.add("MatMul", &[&queries, &keys], &[], &scores_shape);
        let scores = self.add("Div", &[&scores, &divisor], &[], &scores_shape);
        let scores = self.add("Add", &[&scores, &mask], &[], &scores_shape);
        let shares = self.add("Softmax", &[&scores], &[integer("axis", -1)], &scores_shape);
        let mixed = self.add("MatMul", &[&shares, &values], &[], &HEADS);
        let order = integers("perm", &[0, 2, 1, 3]);
        let mixed = self.add("Transpose", &[&mixed], &[order], &[2, 5, 2, 4]);
        let merged = self.reshape(&mixed, &TOKENS);
        let projected = self.linear(&merged);
        let scale = self.random(&[8], 0.1);
        let branch = self.add("Mul", &[&projected, &scale], &[], &TOKENS);
        self.add("Add", &[input, &branch], &[], &TOKENS)
    }

    fn finish(mut self, output: &str) -> Vec<u8> {
        self.nodes.push(node("Identity", &[output], &["y"], &[]));
        let [input, output] = ["x", "y"].map(|name| [value(name, 1, &TOKENS)]);
        let graph = graph(&self.nodes, &self.weights, &input, &output);
        file([graph, self.declarations.concat()].concat())
    }
}

/// Checks that `original` keeps its output, and returns the graph in each type as text.
fn rewrite_and_compare(original: &[u8]) -> [String; 2] {
    let mut rng = Rng::new(1);
    let input = Vec::from_iter((0..80).map(|_| 2.0 * rng.next_f32() - 1.0));
    let inputs = [to_input(&TOKENS.map(|size| size as usize), input).unwrap()];
    let run = |session| evaluate(&session, &inputs, &["y"], Arena::Keep).unwrap().remove(0);
    let options = SessionOptions::with_threads(1);
    let expected = run(start_session(original, options).unwrap()).into_floats();
    [(FloatType::Float32, 1e-5), (FloatType::Float16, 5e-3)].map(|(float_type, error_max)| {
        let rewritten = onnx::rewrite(original, float_type).unwrap();
        assert!(rewritten.tensors.is_empty(), "the weights are small");
        let actual = run(start_detached(&rewritten.file, &[], options).unwrap()).into_floats();
        let error = compare::distance(&actual, &expected);
        assert!(error <= error_max, "{float_type:?} differs by {error}");
        String::from_utf8_lossy(&rewritten.file).into()
    })
}

/// Counts the operators of this `kind`, by the tag and the length that precede an `op_type`.
fn count(graph: &str, kind: &str) -> usize {
    graph.matches(&format!("\x22{}{kind}", char::from(kind.len() as u8))).count()
}

#[test]
#[ignore = "needs downloads"]
fn a_transformer_is_fused_and_keeps_its_output() {
    for seed in 0..5 {
        let mut builder = Builder::new(seed);
        let first = builder.attend("x", &[0.0; 5]);
        let second = builder.attend(&first, &[0.0; 5]);
        let output = builder.normalize(&second);
        let graphs = rewrite_and_compare(&builder.finish(&output));
        for graph in &graphs {
            let kinds = ["MultiHeadAttention", "SkipLayerNormalization", "Softmax", "Add", "Mul"];
            assert_eq!(kinds.map(|kind| count(graph, kind)), [2, 2, 0, 0, 0]);
        }
        // Only the first normalized value, the residual input and the output change their types.
        assert_eq!(graphs.map(|graph| count(&graph, "Cast")), [0, 3]);
    }
}

#[test]
#[ignore = "needs downloads"]
fn attention_with_a_mask_stays_as_it_is() {
    let mut builder = Builder::new(0);
    let output = builder.attend("x", &[0.0, 0.0, f32::MIN, 0.0, 0.0]);
    for graph in rewrite_and_compare(&builder.finish(&output)) {
        assert_eq!(["MultiHeadAttention", "Softmax"].map(|kind| count(&graph, kind)), [0, 1]);
    }
}

#[test]
#[ignore = "needs downloads"]
fn batch_normalization_joins_its_convolution_unless_another_operator_reads_that() {
    for (is_shared, normalizations) in [(false, 0), (true, 1)] {
        let mut builder = Builder::new(0);
        let kernel = builder.random(&[5, 5, 1], -0.5);
        let convolved = builder.add("Conv", &["x", &kernel], &[], &TOKENS);
        let [scale, shift, mean, variance] =
            [0.5, -0.5, -0.5, 0.5].map(|lowest| builder.random(&[5], lowest));
        let inputs = [&convolved, &scale, &shift, &mean, &variance].map(String::as_str);
        let mut output = builder.add("BatchNormalization", &inputs, &[], &TOKENS);
        if is_shared {
            output = builder.add("Add", &[&output, &convolved], &[], &TOKENS);
        }
        for graph in rewrite_and_compare(&builder.finish(&output)) {
            assert_eq!(count(&graph, "BatchNormalization"), normalizations);
        }
    }
}

#[test]
#[ignore = "needs downloads"]
fn a_spelled_out_normalization_and_a_subgraph_get_float32() {
    let mut builder = Builder::new(0);
    let projected = builder.linear("x");
    let last_axis = [integers("axes", &[-1])];
    let mean = builder.add("ReduceMean", &[&projected], &last_axis, &[2, 5, 1]);
    let centered = builder.add("Sub", &[&projected, &mean], &[], &TOKENS);
    let squares = builder.add("Mul", &[&centered, &centered], &[], &TOKENS);
    let variance = builder.add("ReduceMean", &[&squares], &last_axis, &[2, 5, 1]);
    let deviation = builder.add("Sqrt", &[&variance], &[], &[2, 5, 1]);
    let normalized = builder.add("Div", &[&centered, &deviation], &[], &TOKENS);
    let captured = builder.linear(&normalized);
    let branch = |name: &str| {
        let nodes = [node("Neg", &[&captured], &[name], &[])];
        subgraph(name, graph(&nodes, &[], &[], &[value(name, 1, &TOKENS)]))
    };
    builder.weights.push(weights("yes", 9, &[], vec![1]));
    let output = builder.add("If", &["yes"], &["then_branch", "else_branch"].map(branch), &TOKENS);
    let [_, half] = rewrite_and_compare(&builder.finish(&output));
    // Each linear layer has one cast before it, and one after it.
    assert_eq!(count(&half, "Cast"), 4);
}
