//! Finds the GPUs that `--device` selects.

use std::path::Path;

use dlc_model::backend::{BackendError, Device};
use dlc_os::terminal::FOR_USER;
use dlc_sandbox::{OWN_PROGRAM, Sandbox, SandboxError};

use crate::gpu::{Gpu, Provider};
use crate::open_gpu::GPU_PROBE_WORKLOAD;

/// Files that indicate an NVIDIA GPU. `/dev/dxg` is the GPU device of WSL.
const NVIDIA_FILES: [&str; 3] = ["/proc/driver/nvidia", "/dev/nvidiactl", "/dev/dxg"];
/// The render node of the first GPU, of any vendor.
const RENDER_FILE: &str = "/dev/dri/renderD128";

/// The hardware cannot be used as the user has asked.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The GPUs that `--device` names cannot be used.
    #[error("cannot use {0}: {1}")]
    Gpu(Provider, BackendError),
    /// `DLC_BFLOAT16` has this unknown value.
    #[error("DLC_BFLOAT16 is {0:?}: set it to `always`, or unset it")]
    Bfloat16Policy(String),
}

/// The GPUs of a node. There is at least one.
pub(crate) struct Gpus {
    pub(crate) list: Vec<Gpu>,
    /// A description of the GPUs for messages, such as `CUDA, 2 x NVIDIA L4`.
    pub(crate) description: String,
    /// Whether a model that cannot run on the GPUs may fall back to the CPU.
    pub(crate) is_optional: bool,
}

impl Gpus {
    /// Finds the GPUs that `device` selects. Returns `None` if models run on the CPU.
    pub(crate) fn select(device: Device) -> Result<Option<Gpus>, DeviceError> {
        match device {
            Device::Auto => Ok(Gpus::find_any()),
            Device::Cpu => Ok(None),
            Device::Cuda(index) => Gpus::discover(Provider::Cuda, index).map(Some),
            Device::WebGpu => Gpus::discover(Provider::WebGpu, None).map(Some),
        }
    }

    /// Implements `--device auto`: returns the NVIDIA GPUs if CUDA works, or `None` to use the CPU.
    fn find_any() -> Option<Gpus> {
        if NVIDIA_FILES.iter().any(|file| Path::new(file).exists()) {
            let gpus = Gpus::discover(Provider::Cuda, None);
            let gpus = gpus
                .inspect_err(|error| log::warn!(target: FOR_USER, "the GPU is not used: {error}"));
            return Some(Gpus { is_optional: true, ..gpus.ok()? });
        }
        if Path::new(RENDER_FILE).exists() {
            log::warn!(
                target: FOR_USER,
                "the GPU is not used, because it is not NVIDIA's and may be slower than the CPU: \
                 try DLC_DEVICE=webgpu, or set DLC_DEVICE=cpu"
            );
        }
        None
    }

    /// Selects the GPU with this `index`, or all GPUs. Fails unless a test model runs on the first
    /// selected GPU.
    fn discover(provider: Provider, index: Option<u8>) -> Result<Gpus, DeviceError> {
        let names = list_names(Gpu { provider, index: index.unwrap_or(0) });
        let names = names.map_err(|cause| DeviceError::Gpu(provider, cause))?;
        let is_selected = |(at, _): &(u8, String)| index.is_none_or(|index| index == *at);
        let selected = Vec::from_iter((0..=u8::MAX).zip(names).filter(is_selected));
        let mut description = provider.to_string();
        for equal in selected.chunk_by(|(_, first), (_, second)| first == second) {
            description += &match equal {
                [(_, name)] if name.is_empty() => String::new(),
                [(_, name)] => format!(", {name}"),
                _ => format!(", {} x {}", equal.len(), equal[0].1),
            };
        }
        let list = selected.iter().map(|(index, _)| Gpu { provider, index: *index }).collect();
        Ok(Gpus { list, description, is_optional: false })
    }
}

/// Has a sandboxed process run a test model on `gpu`, and returns the names of all GPUs that the
/// process sees.
fn list_names(gpu: Gpu) -> Result<Vec<String>, BackendError> {
    let json = serde_json::to_string(&gpu).expect("plain values serialize to JSON");
    let libraries = gpu.provider.libraries()?;
    let arguments = [GPU_PROBE_WORKLOAD, &json];
    let sandbox = Sandbox::start(OWN_PROGRAM.as_ref(), &arguments, 0, libraries.as_deref())?;
    let names: Option<Vec<String>> =
        dlc_types::decode(&sandbox.request::<BackendError>(&[])??).ok();
    match names {
        Some(names) if usize::from(gpu.index) < names.len() => Ok(names),
        _ => Err(SandboxError::MalformedMessage.into()),
    }
}
