//! Finds the GPUs that `--device` selects.

use std::path::Path;

use dlc_model::backend::{BackendError, Device, GpuError};
use dlc_os::terminal::FOR_USER;
use dlc_sandbox::Sandbox;

use crate::gpu::{Gpu, GpuProperties, Inventory, Provider, cuda};
use crate::open_gpu::Question;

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
    /// The number of multiprocessors of the smallest GPU.
    pub(crate) multiprocessors: u32,
    pub(crate) driver_version: Option<u32>,
    /// Keeps the driver initialized. Without its persistence daemon, NVIDIA's driver shuts a GPU
    /// down when its last process ends.
    _probe: Sandbox,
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

    /// Selects the GPU with this `index`, or all GPUs that work.
    fn discover(provider: Provider, index: Option<u8>) -> Result<Gpus, DeviceError> {
        let failed = |cause| DeviceError::Gpu(provider, cause);
        let (Inventory { driver_version, gpus }, probe) =
            Question::Inventory(provider).ask().map_err(failed)?;
        let missing = GpuError::NoSuchGpu { index: index.unwrap_or(0), count: gpus.len() };
        let mut usable = Vec::new();
        let mut errors = Vec::new();
        for (position, properties) in (0..=u8::MAX).zip(gpus) {
            if index.is_none_or(|index| index == position) {
                let gpu = Gpu { provider, index: position };
                match check(gpu, &properties) {
                    Ok(()) => usable.push((gpu, properties)),
                    Err(error) => errors.push(error),
                }
            }
        }
        let sizes = usable.iter().map(|(_, properties)| properties.multiprocessors);
        let Some(multiprocessors) = sizes.min() else {
            return Err(failed(errors.into_iter().next().unwrap_or(missing.into())));
        };
        for error in errors {
            log::warn!(target: FOR_USER, "one GPU is not used: {error}");
        }
        let names = Vec::from_iter(usable.iter().map(|(_, properties)| properties.name.as_str()));
        Ok(Gpus {
            list: usable.iter().map(|(gpu, _)| *gpu).collect(),
            description: describe(provider, &names),
            is_optional: false,
            multiprocessors,
            driver_version,
            _probe: probe,
        })
    }

    /// Returns the least free memory of any of the GPUs, if their driver tells it.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        if self.list[0].provider != Provider::Cuda {
            return None;
        }
        match Question::FreeBytes(self.list.iter().map(|gpu| gpu.index).collect()).ask() {
            Ok((bytes, _)) => Some(bytes),
            // The GPU has no room even for the probe.
            Err(BackendError::BatchOutOfMemory) => Some(0),
            Err(_) => None,
        }
    }
}

/// Fails unless the installed libraries support `gpu`. A GPU of an unknown kind must run a test
/// model, because the user may have installed other libraries for it.
fn check(gpu: Gpu, properties: &GpuProperties) -> Result<(), BackendError> {
    let run_test_model = || Question::Works(gpu).ask::<()>().map(drop);
    match properties.capability {
        None => run_test_model(),
        Some(capability) if cuda::KNOWN_CAPABILITIES.contains(&capability) => Ok(()),
        Some(capability) => run_test_model().map_err(|_| {
            let name = properties.name.clone();
            GpuError::NoKernels { index: gpu.index, name, capability }.into()
        }),
    }
}

fn describe(provider: Provider, names: &[&str]) -> String {
    let mut description = provider.to_string();
    for equal in names.chunk_by(|first, second| first == second) {
        description += &match equal {
            [""] => String::new(),
            [name] => format!(", {name}"),
            _ => format!(", {} x {}", equal.len(), equal[0]),
        };
    }
    description
}
