//! Rewrites a graph for a GPU, where moving activations costs as much time as multiplying them.
//!
//! Each step replaces the patterns that it knows, and leaves everything else as it is. The steps
//! take shapes from the file's declarations, which nothing verifies. So a node checks the rows of a
//! rewritten graph before it uses them.

mod attention;
mod biases;
mod constant;
mod float16;
mod graph;
mod linear;
mod operator;
mod residuals;
mod scales;

use std::borrow::Cow;

use self::graph::Graph;
use super::error::OnnxError;

/// The type in which a rewritten graph computes. Its inputs and outputs keep their types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloatType {
    /// The graph's own types.
    Float32,
    /// Float16, for the operators that are known to tolerate it.
    Float16,
}

/// An ONNX file whose large tensors are external data.
pub struct RewrittenGraph<'a> {
    /// The file.
    pub file: Vec<u8>,
    /// The name and the content of each external file. Unchanged tensors borrow from the original.
    pub tensors: Vec<(String, Cow<'a, [u8]>)>,
}

/// Folds the scales and biases of a [self-contained](super::check_self_contained) `file` into its
/// weights, and fuses its attention and its residual connections. Uses the current Rayon pool.
///
/// # Errors
///
/// Fails if the file is malformed.
pub fn rewrite(file: &[u8], float_type: FloatType) -> Result<RewrittenGraph<'_>, OnnxError> {
    let mut graph = Graph::parse(file)?;
    for step in [scales::fold, attention::fuse, biases::fold, residuals::fuse] {
        step(&mut graph);
        graph.prune();
    }
    if float_type == FloatType::Float16 {
        float16::convert(&mut graph);
        graph.prune();
    }
    graph.encode()
}
