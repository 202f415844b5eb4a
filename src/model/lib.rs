//! Models without their networks: manifests, images, and what a node makes of the outputs.
//!
//! The networks themselves need libtorch: they are in the package `src/networks`. Threads, the
//! publishing of models in the cluster and the result files of jobs are elsewhere.

pub mod backend;
pub mod heif;
pub mod jpeg_encoder;
pub mod linear;
pub mod manifest;
pub mod onnx;
pub mod outputs;
pub mod preprocess;
pub mod tokenizer;
