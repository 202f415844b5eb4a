//! The value of `--device`, and why a GPU cannot be used.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Where a node runs its models.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Device {
    /// NVIDIA's GPUs if they work, and else the CPU.
    Auto,
    /// The CPU.
    Cpu,
    /// The NVIDIA GPU with this index. `None` means all visible NVIDIA GPUs.
    Cuda(Option<u8>),
    /// Any GPU with a Vulkan driver.
    WebGpu,
}

/// The error of parsing a string that is not a valid [`Device`].
#[derive(Debug, thiserror::Error)]
#[error("expected auto, cpu, cuda, webgpu or cuda:N, where N is a GPU index")]
pub struct UnknownDevice;

impl FromStr for Device {
    type Err = UnknownDevice;

    fn from_str(text: &str) -> Result<Device, UnknownDevice> {
        Ok(match text {
            "auto" => Device::Auto,
            "cpu" => Device::Cpu,
            "cuda" => Device::Cuda(None),
            "webgpu" => Device::WebGpu,
            _ => {
                let index = text.strip_prefix("cuda:").and_then(|index| index.parse().ok());
                Device::Cuda(Some(index.ok_or(UnknownDevice)?))
            }
        })
    }
}

/// Why a GPU cannot be used, at all or for one model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum GpuError {
    /// This driver is not installed.
    #[error("{0} is missing: install it, or pass `--device cpu`")]
    NoDriver(String),
    /// Some libraries are not installed.
    #[error(
        "{} cannot be found: run `make gpu-libraries PROVIDERS={provider}` (with the wheel: \
         `python -m dlc.fetch {provider}`), or set DLC_GPU_LIBRARIES to its result",
        .names.join(", ")
    )]
    NoLibraries {
        /// The provider that needs them, as the download names it.
        provider: String,
        /// The names of their files.
        names: Vec<String>,
    },
    /// Both the driver and some libraries are missing.
    #[error("{0}. Also, {1}")]
    Both(Box<GpuError>, Box<GpuError>),
    /// NVIDIA's driver has returned this `CUresult`.
    #[error(
        "NVIDIA's driver reports error {0}: check `nvidia-smi`, CUDA_VISIBLE_DEVICES, and that this \
         process may open /dev/nvidia*"
    )]
    CudaDriver(i32),
    /// There are too few GPUs.
    #[error("GPU {index} does not exist, because {count} are visible")]
    NoSuchGpu {
        /// The index of the requested GPU, counted from 0.
        index: u8,
        /// The number of visible GPUs.
        count: usize,
    },
    /// The execution provider has failed, with this diagnostic.
    #[error("its provider does not work: {0}")]
    Provider(String),
    /// ONNX Runtime has left the whole graph to the CPU.
    #[error("the GPU supports none of the model's operators")]
    NoOperators,
    /// ONNX Runtime cannot run the graph on this GPU, and has given this diagnostic.
    #[error("the GPU does not support the model: {0}")]
    Unsupported(String),
    /// NVIDIA's driver supports only this version of CUDA, such as 12,040 for 12.4.
    #[error(
        "NVIDIA's driver supports only CUDA {}.{}: install driver 580 or newer, for CUDA 13",
        .0 / 1_000,
        .0 % 1_000 / 10
    )]
    OldDriver(u32),
    /// The installed libraries have no kernels for a GPU.
    #[error(
        "GPU {index}, {name}, has compute capability {}.{}, for which the installed ONNX Runtime \
         has no kernels: use a GPU with 7.5, 8.0 to 9.0, or 12.0",
        .capability.0,
        .capability.1
    )]
    NoKernels {
        /// The index of the GPU, counted from 0.
        index: u8,
        /// The name of the GPU.
        name: String,
        /// The major and the minor version.
        capability: (u8, u8),
    },
}

impl GpuError {
    /// Reports the `driver` and the `libraries` that a `provider` lacks, if any.
    ///
    /// # Errors
    ///
    /// Fails if `driver` is `Some`, or if `libraries` is not empty.
    pub fn check_installed(
        provider: &str,
        driver: Option<String>,
        libraries: Vec<String>,
    ) -> Result<(), GpuError> {
        let libraries = Some(libraries)
            .filter(|names| !names.is_empty())
            .map(|names| GpuError::NoLibraries { provider: provider.into(), names });
        match (driver.map(GpuError::NoDriver), libraries) {
            (None, None) => Ok(()),
            (Some(error), None) | (None, Some(error)) => Err(error),
            (Some(driver), Some(libraries)) => Err(GpuError::Both(driver.into(), libraries.into())),
        }
    }
}
