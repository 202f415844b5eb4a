//! The errors of ONNX inspection.

use serde::{Deserialize, Serialize};

/// Why an ONNX file cannot be inspected, or must not be loaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum OnnxError {
    /// The file is not a protobuf message, or has no graph with an input.
    #[error("the file is truncated or is not an ONNX file: export the model again")]
    Malformed,
    /// The graph has unsupported inputs besides the images. Holds the names of all inputs.
    #[error(
        "the model has the inputs {}: export it with images as its only input. For Keras, export a \
         SavedModel and convert that with tf2onnx",
        .0.join(", ")
    )]
    Inputs(Vec<String>),
    /// The outputs are all strings, maps or sequences.
    #[error("the model has no output that is a tensor of numbers: export it with one")]
    NoNumericOutput,
    /// Messages are nested deeper than this limit.
    #[error("the ONNX file has more than {0} levels of nesting: export a simpler model")]
    TooDeep(usize),
    /// A repeated field is longer than this limit.
    #[error("the ONNX file has a list of more than {0} items: export a simpler model")]
    TooManyItems(usize),
    /// A tensor refers to this other file, which a node must not read.
    #[error(
        "the weights are in an external file, {0:?}: publish the model with `infer FILE.onnx \
         DATASET`, which inlines them"
    )]
    ExternalData(String),
    /// A name or a declared shape has more bytes than this limit.
    #[error("the ONNX file has a name or a shape of more than {0} bytes: export a simpler model")]
    LongName(usize),
}
