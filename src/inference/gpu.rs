//! Opens a GPU in a sandbox process, through an execution provider of ONNX Runtime.
//!
//! | provider | needs | GPUs |
//! |---|---|---|
//! | CUDA | NVIDIA's driver, and `cuda/` of the GPU libraries | all that are visible |
//! | WebGPU | a Vulkan driver, and `webgpu/` of the GPU libraries | the one that Vulkan prefers |

pub(crate) mod cuda;
mod webgpu;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use dlc_model::backend::{BackendError, GpuError};
use dlc_sandbox::{Hardware, Server};
use dlc_util::dirs::cache_dir;
use libloading::Library;
use ort::environment::Environment;
use ort::session::Session;
use ort::session::builder::SessionBuilder;
use serde::{Deserialize, Serialize};

use crate::onnx::{self, InputShapes, SessionOptions};

/// The workload that opens the [`Gpu`] in its argument, and responds with the names of all GPUs.
pub(crate) const PROBE_WORKLOAD: &str = "gpu-probe";
/// Names the directory that `make gpu-libraries` has filled, unless it is in the user's cache.
const LIBRARIES_VARIABLE: &str = "DLC_GPU_LIBRARIES";
/// An ONNX file that computes `y = Conv(x, x)` for an `x` of 1 x 1 x 2 x 2 floats.
const TEST_MODEL: &[u8] = b"\x08\x09\x3a\x4e\x0a\x0f\x0a\x01x\x0a\x01x\x12\x01y\x22\x04Conv\x12\x01g\
    \x5a\x1b\x0a\x01x\x12\x16\x0a\x14\x08\x01\x12\x10\x0a\x02\x08\x01\x0a\x02\x08\x01\x0a\x02\x08\x02\
    \x0a\x02\x08\x02\x62\x1b\x0a\x01y\x12\x16\x0a\x14\x08\x01\x12\x10\x0a\x02\x08\x01\x0a\x02\x08\x01\
    \x0a\x02\x08\x01\x0a\x02\x08\x01\x42\x04\x0a\x00\x10\x11";

/// An execution provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Provider {
    /// NVIDIA's.
    Cuda,
    /// Any GPU with a Vulkan driver.
    WebGpu,
}

/// One GPU of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    /// How it is used.
    pub provider: Provider,
    /// Its position among the visible ones.
    pub index: u8,
}

impl fmt::Display for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Provider::Cuda => "CUDA",
            Provider::WebGpu => "WebGPU",
        })
    }
}

impl Provider {
    /// Returns the directory that its sandbox processes search for libraries first.
    pub(crate) fn libraries(self) -> Option<PathBuf> {
        let chosen = std::env::var_os(LIBRARIES_VARIABLE).filter(|path| !path.is_empty());
        let root = chosen.map(PathBuf::from).or_else(|| cache_dir("gpu"))?;
        std::path::absolute(root.join(self.to_string().to_lowercase())).ok()
    }
}

impl Gpu {
    /// Makes a session run on it, or fail.
    pub(crate) fn attach(
        self,
        environment: &Environment,
        builder: SessionBuilder,
    ) -> ort::Result<SessionBuilder> {
        match self.provider {
            Provider::Cuda => cuda::attach(builder, self.index),
            Provider::WebGpu => webgpu::attach(environment, builder),
        }
    }
}

/// A GPU that has computed something in this process.
pub(crate) struct OpenGpu {
    /// Those of all GPUs of the provider.
    names: Vec<String>,
    /// The provider closes the device with its last session.
    _session: Session,
}

/// Confines the files of this process, and opens `gpu`. A driver then starts threads, and makes system
/// calls that are forbidden once the server serves.
pub(crate) fn enter(gpu: Gpu) -> io::Result<(Server, Result<OpenGpu, BackendError>)> {
    onnx::preload();
    let loaded = match gpu.provider {
        Provider::Cuda => cuda::preload(),
        Provider::WebGpu => webgpu::preload(),
    };
    let server = Server::enter(Hardware::Gpu)?;
    Ok((server, loaded.map_err(BackendError::from).and_then(|()| open(gpu))))
}

fn open(gpu: Gpu) -> Result<OpenGpu, BackendError> {
    let names = match gpu.provider {
        Provider::Cuda => cuda::list()?,
        Provider::WebGpu => vec![webgpu::register(onnx::environment()?)?],
    };
    if usize::from(gpu.index) >= names.len() {
        return Err(GpuError::NoSuchGpu { index: gpu.index, count: names.len() }.into());
    }
    let options = SessionOptions { threads: 1, shapes: InputShapes::Repeated, gpu: Some(gpu) };
    let session = onnx::start_session(TEST_MODEL, options).map_err(unusable)?;
    onnx::evaluate(&session, &[1.0; 4], [1, 1, 2, 2], &["y"]).map_err(unusable)?;
    onnx::count_operators(&session)?;
    Ok(OpenGpu { names, _session: session })
}

fn unusable(error: BackendError) -> GpuError {
    match error {
        BackendError::Rejected(reason) => GpuError::Provider(reason),
        error => GpuError::Provider(error.to_string()),
    }
}

/// Serves the [`PROBE_WORKLOAD`].
pub(crate) fn serve_probe(gpu: &str) -> io::Result<()> {
    let (server, opened) = enter(serde_json::from_str(gpu)?)?;
    let names = opened.as_ref().map(|gpu| dlc_protocol::encode(&gpu.names));
    server.serve(|_| names.clone())
}

/// Loads a library for the rest of this process's life, and returns whether that was possible.
fn load_library(name: impl AsRef<Path>) -> bool {
    // SAFETY: these are the libraries of a GPU, whose initialization has no preconditions.
    unsafe { Library::new(name.as_ref()) }.map(std::mem::forget).is_ok()
}

/// Returns the path of a provider's own library, which only ONNX Runtime may load.
fn find_library(name: &str) -> Option<PathBuf> {
    let directories = std::env::var_os("LD_LIBRARY_PATH")?;
    std::env::split_paths(&directories)
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
}
