//! Runs every model in a *runner*: a [sandbox](dlc_sandbox) process with one weights file.
//!
//! | architecture | program | runtime |
//! |---|---|---|
//! | ONNX | the calling program, which is `node` | ONNX Runtime, which only the runner loads |
//! | ONNX in bfloat16 | the same | OpenVINO, as a plugin of ONNX Runtime |
//! | LeNet, ResNet-50 | `torch-runner` | libtorch, through `dlc_torch` |
//!
//! A model has one runner on the CPU, or one for each GPU: see the modules `device` and `gpu`.
//!
//! The module [`findings`] spares a later start most of its test passes.
//!
//! The HEIF decoder runs in a sandbox too. Manifests are in `dlc_model`.

mod agreement;
mod bfloat16;
mod device;
mod error;
pub mod findings;
mod gpu;
mod health_check;
mod launcher;
mod loader;
mod onnx;
mod open_gpu;
mod openvino;
mod raw_runner;
pub mod runner;
mod runner_pool;
mod test_size;
mod warm_up;
mod workloads;

pub use self::device::DeviceError;
pub use self::error::one_line;
pub use self::gpu::{Gpu, Provider};
pub use self::loader::ModelLoader;
pub use self::raw_runner::RawRunner;
pub use self::workloads::run_if_sandboxed;
