//! The result of loading a model in bfloat16.

use std::sync::Arc;

use super::{Backend, BackendError};

/// A model that runs in bfloat16. Each job must check its rows before it uses them.
pub struct Bfloat16Backend {
    /// The model's runner.
    pub backend: Arc<dyn Backend>,
    /// How many times as fast as float32 the runner is. `None` if `DLC_BFLOAT16=always` has skipped
    /// the timing.
    pub speedup: Option<f64>,
}

/// Why a machine does not run a model in bfloat16. The message follows the word "because".
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Bfloat16Obstacle {
    /// The processor would have to emulate bfloat16.
    #[error("this processor has no bfloat16 instructions")]
    NoInstructions,
    /// OpenVINO would silently compute in float32, or does not exist for the processor.
    #[error("ONNX models need a processor with AVX-512 for bfloat16")]
    NoAvx512,
    /// The model runs on a GPU.
    #[error("the model runs on a GPU, where --precision half has no effect yet")]
    OnGpu,
    /// The timing has given this speedup, which is too small.
    #[error("bfloat16 is not clearly faster: it is {0:.2} times as fast here")]
    NotFaster(f64),
    /// The runtime is missing, has rejected the model, or has crashed.
    #[error("the model does not load in bfloat16: {0}")]
    LoadFailed(#[from] BackendError),
}
