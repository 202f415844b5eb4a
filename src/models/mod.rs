//! Models without their networks: manifests, images, and what a node makes of the outputs.
//!
//! The networks themselves need libtorch: they are in the package `src/networks`. Threads, the
//! publishing of models in the cluster and the result files of jobs are elsewhere.

pub mod accuracy;
pub mod layer;
pub mod local;
pub mod manifest;
pub mod onnx;
pub mod outputs;
pub mod prepare;
pub mod tokens;
