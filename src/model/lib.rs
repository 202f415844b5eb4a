//! Everything about models that needs no inference runtime: manifests, image preprocessing, ONNX
//! inspection, tokenization, linear heads, and postprocessing of outputs.
//!
//! The backends, which need ONNX Runtime and libtorch, are in `dlc_inference` and `dlc_torch`.

pub mod backend;
pub mod convert;
pub mod heif;
pub mod input_image;
pub mod isolated;
pub mod jpeg_encoder;
pub mod linear;
pub mod manifest;
pub mod onnx;
pub mod postprocess;
pub mod preprocess;
pub mod probe;
pub mod tensor;
pub mod tokenizer;
pub mod vector;
pub mod zero_shot;
