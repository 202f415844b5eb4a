//! GPUs, and the execution providers through which ONNX Runtime uses them. `make gpu-libraries`
//! installs the *GPU libraries*, in one subdirectory per provider.
//!
//! | provider | needs | GPUs |
//! |---|---|---|
//! | CUDA | NVIDIA's driver, and `cuda/` of the GPU libraries | all that are visible |
//! | WebGPU | a Vulkan driver, and `webgpu/` of the GPU libraries | the one that Vulkan prefers |

pub(crate) mod cuda;
pub(crate) mod upload;
pub(crate) mod webgpu;

use std::fmt;
use std::path::{Path, PathBuf};

use dlc_model::backend::{BackendError, GraphForm};
use dlc_os::cache::{self, CacheError};
use dlc_types::model::precision::Arithmetic;
use libloading::Library;
use ort::environment::Environment;
use ort::session::builder::SessionBuilder;
use serde::{Deserialize, Serialize};

/// The environment variable with the directory that `make gpu-libraries` has filled. The default
/// directory is in the user's cache.
const LIBRARIES_VARIABLE: &str = "DLC_GPU_LIBRARIES";

/// An execution provider: a backend through which ONNX Runtime uses a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Provider {
    /// The provider for NVIDIA GPUs.
    Cuda,
    /// The provider for any GPU with a Vulkan driver.
    WebGpu,
}

/// One GPU of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    /// The execution provider through which the GPU is used.
    pub provider: Provider,
    /// The GPU's index among the provider's visible GPUs.
    pub index: u8,
}

/// The GPUs that a provider sees.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inventory {
    /// The newest CUDA that the driver supports, such as 13,000 for 13.0. `None` for WebGPU.
    pub(crate) driver_version: Option<u32>,
    /// The GPUs, in the order of their indices.
    pub(crate) gpus: Vec<GpuProperties>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct GpuProperties {
    pub(crate) name: String,
    /// The major and the minor compute capability. `None` for WebGPU.
    pub(crate) capability: Option<(u8, u8)>,
    pub(crate) multiprocessors: u32,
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
    /// Returns the directory of the provider's libraries, which sandbox processes search first.
    /// Returns `None` if the user has no cache.
    ///
    /// # Errors
    /// Another user could have changed the libraries in the cache.
    pub(crate) fn libraries(self) -> Result<Option<PathBuf>, BackendError> {
        let root = match std::env::var_os(LIBRARIES_VARIABLE).filter(|path| !path.is_empty()) {
            Some(chosen) => PathBuf::from(chosen),
            None => match cache::installed_directory("gpu") {
                Ok(root) => root,
                // The system may have the libraries.
                Err(CacheError::NoHome | CacheError::Io(..)) => return Ok(None),
                Err(error) => return Err(BackendError::NotFetched(error.to_string())),
            },
        };
        Ok(std::path::absolute(root.join(self.to_string().to_lowercase())).ok())
    }
}

impl Gpu {
    /// Configures a session to run on this GPU. Fails if the provider cannot be used.
    pub(crate) fn attach(
        self,
        environment: &Environment,
        builder: SessionBuilder,
        graph: GraphForm,
        arithmetic: Arithmetic,
    ) -> ort::Result<SessionBuilder> {
        match self.provider {
            Provider::Cuda => cuda::attach(builder, self.index, graph, arithmetic),
            Provider::WebGpu => webgpu::attach(environment, builder),
        }
    }
}

/// Loads a library for the rest of this process's life, and returns whether that was possible.
fn load_library(name: impl AsRef<Path>) -> bool {
    // SAFETY: these are the libraries of a GPU, whose initialization has no preconditions.
    unsafe { Library::new(name.as_ref()) }.map(std::mem::forget).is_ok()
}

/// Finds the library file `name` in `LD_LIBRARY_PATH`, without loading it.
fn find_library(name: &str) -> Option<PathBuf> {
    let directories = std::env::var_os("LD_LIBRARY_PATH")?;
    std::env::split_paths(&directories)
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
}
