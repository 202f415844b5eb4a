//! Runs every model in a *runner*: a [sandbox](dlc_util::sandbox) process with one weights file.
//!
//! | architecture | program | runtime |
//! |---|---|---|
//! | ONNX | the calling program, which is `node` | ONNX Runtime, which only the runner loads |
//! | LeNet, ResNet-50 | `torch-runner` | libtorch, through `dlc_torch` |
//!
//! The text encoder and the HEIF decoder run in sandboxes too. Manifests and image preprocessing
//! are in `dlc_model`.

mod error;
mod loader;
mod onnx;
pub mod runner;
mod runner_pool;
mod text_encoder;
mod warm_up;
mod workloads;

pub use self::error::first_line;
pub use self::loader::{DeviceError, ModelLoader};
pub use self::text_encoder::text_encoder;
pub use self::workloads::run_if_sandboxed;
