//! Everything about models that needs no inference runtime: manifests, ONNX inspection, linear
//! heads, and postprocessing of outputs.
//!
//! The backends, which need ONNX Runtime and libtorch, are in `dlc_runners` and `dlc_torch`.

pub mod backend;
pub mod compare;
pub mod document;
pub mod linear;
pub mod manifest;
pub mod onnx;
pub mod postprocess;
pub mod tensor;
pub mod vector;
pub mod weights;
