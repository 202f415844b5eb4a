//! Runs every model in a *runner*: a [sandbox](dlc_sandbox) process with one weights file.
//!
//! | architecture | program | runtime |
//! |---|---|---|
//! | ONNX | the calling program, which is `node` | ONNX Runtime, which only the runner loads |
//! | ONNX in bfloat16 | the same | OpenVINO, as a plugin of ONNX Runtime |
//! | LeNet, ResNet-50 | `torch-runner` | libtorch, through `dlc_torch` |
//!
//! Each model has a runner on the CPU in float32, its *reference*. The module `planner` lists the
//! faster *candidates*, each of which has one more runner on the CPU, or one for each GPU.
//!
//! The module [`findings`] spares a later start most of its test passes.
//!
//! The HEIF decoder runs in a sandbox too. Manifests are in `dlc_model`.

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
mod planner;
mod raw_runner;
pub mod runner;
mod runner_pool;
mod starter;
mod test_image;
mod timing;
mod warm_up;
mod workloads;

pub use self::device::DeviceError;
pub use self::error::one_line;
pub use self::gpu::{Gpu, Provider};
pub use self::loader::ModelLoader;
pub use self::raw_runner::RawRunner;
pub use self::workloads::run_if_sandboxed;
