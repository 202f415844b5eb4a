//! The commands that run a model on this machine, and not in a job.

pub(crate) mod embed_text;
pub(crate) mod frames;
pub mod onnx_session;
pub mod predictor;
