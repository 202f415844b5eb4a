//! The CUDA provider, and NVIDIA's driver.

use std::path::Path;
use std::process::{Command, Stdio};

use cudarc::driver::result::{self as driver, DriverError, ctx, device, primary_ctx};
use cudarc::driver::sys::{self, CUcontext, CUdevice_attribute as Attribute, CUresult};
use dlc_model::backend::{BackendError, GpuError, GraphForm};
use dlc_sandbox::{OWN_PROGRAM, SANDBOX_FLAG};
use dlc_types::model::precision::Arithmetic;
use ort::ep::cuda::ConvAlgorithmSearch;
use ort::ep::{ArenaExtendStrategy, CUDA};
use ort::session::builder::SessionBuilder;

use super::{GpuProperties, Inventory, find_library, load_library};

/// The argument that makes a subprocess initialize the CUDA driver and exit. That process gets no
/// input, and is not confined.
pub(crate) const INIT_WORKLOAD: &str = "cuda-init";
const DRIVER: &str = "libcuda.so.1";
const PROVIDER: &str = "libonnxruntime_providers_cuda.so";
/// The libraries that the CUDA provider needs. They are checked in advance, because the provider
/// would notice a missing cuDNN only at the first convolution.
const DEPENDENCIES: [&str; 4] =
    ["libcudart.so.13", "libcublas.so.13", "libcurand.so.10", "libcudnn.so.9"];
/// The CUDA version of the libraries, as the driver reports versions.
const DRIVER_VERSION_MIN: u32 = 13_000;
/// The compute capabilities for which the ONNX Runtime of `make gpu-libraries` has kernels. It has
/// no PTX from which the driver could compile others.
pub(crate) const KNOWN_CAPABILITIES: [(u8, u8); 6] =
    [(7, 5), (8, 0), (8, 6), (8, 9), (9, 0), (12, 0)];

/// Loads the CUDA libraries. Must be called before the sandbox restricts this process's file
/// access.
pub(crate) fn preload() -> Result<(), GpuError> {
    // After a boot, the first process that initializes the driver creates `/dev/nvidia-uvm`, which
    // a sandboxed process cannot do. A child process does it, so that the driver starts no threads
    // here before the sandbox is in place. `list` reports any failure later.
    if Path::new("/proc/driver/nvidia").exists() && !Path::new("/dev/nvidia-uvm").exists() {
        let mut init = Command::new(OWN_PROGRAM);
        let _ = init.args([SANDBOX_FLAG, INIT_WORKLOAD]).stdin(Stdio::null()).output();
    }
    let mut libraries = Vec::new();
    if find_library(PROVIDER).is_none() {
        libraries.push(PROVIDER.to_string());
    }
    for name in DEPENDENCIES {
        if !load_library(name) {
            libraries.push(name.to_string());
        }
    }
    let driver = if load_library(DRIVER) {
        None
    } else {
        Some(format!("NVIDIA's driver 580 or newer ({DRIVER})"))
    };
    GpuError::check_installed("cuda", driver, libraries)
}

/// Initializes the driver, which must be installed, and returns the visible GPUs.
pub(crate) fn list() -> Result<Inventory, BackendError> {
    driver::init().map_err(error)?;
    let mut version = 0;
    // SAFETY: the call writes only to its argument.
    unsafe { sys::cuDriverGetVersion(&mut version) }.result().map_err(error)?;
    let version = version as u32;
    if version < DRIVER_VERSION_MIN {
        return Err(GpuError::OldDriver(version).into());
    }
    let gpus = (0..device::get_count().map_err(error)?).map(describe);
    let gpus = gpus.collect::<Result<_, _>>().map_err(error)?;
    Ok(Inventory { driver_version: Some(version), gpus })
}

fn describe(index: i32) -> Result<GpuProperties, DriverError> {
    let gpu = device::get(index)?;
    // SAFETY: the driver has returned this device.
    let attribute = |name| unsafe { device::get_attribute(gpu, name) };
    let major = attribute(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?;
    let minor = attribute(Attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?;
    Ok(GpuProperties {
        name: device::get_name(gpu)?,
        capability: Some((major as u8, minor as u8)),
        multiprocessors: attribute(Attribute::CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT)? as u32,
    })
}

/// Makes the calling thread use the GPU with this `index`, and returns that GPU's primary context.
/// The context lives until the process ends.
pub(super) fn make_current(index: u8) -> Result<CUcontext, BackendError> {
    let gpu = device::get(index.into()).map_err(error)?;
    // SAFETY: the driver has returned this device, and then this context.
    unsafe {
        let context = primary_ctx::retain(gpu).map_err(error)?;
        ctx::set_current(context).map_err(error)?;
        Ok(context)
    }
}

/// Returns the least free memory of the GPUs with these `indices`.
pub(crate) fn free_bytes(indices: &[u8]) -> Result<u64, BackendError> {
    let mut least = u64::MAX;
    for index in indices {
        make_current(*index)?;
        let (free, _) = driver::mem_get_info().map_err(error)?;
        least = least.min(free as u64);
    }
    Ok(least)
}

pub(super) fn error(DriverError(code): DriverError) -> BackendError {
    match code {
        CUresult::CUDA_ERROR_OUT_OF_MEMORY => BackendError::BatchOutOfMemory,
        _ => GpuError::CudaDriver(code as i32).into(),
    }
}

/// Makes the session run its `graph` on the CUDA device `index`.
pub(super) fn attach(
    builder: SessionBuilder,
    index: u8,
    graph: GraphForm,
    arithmetic: Arithmetic,
) -> ort::Result<SessionBuilder> {
    let is_tuned = graph == GraphForm::Rewritten;
    let provider = CUDA::default()
        .with_device_id(index.into())
        // Tensor cores need TF32 for float32, and the channels of a convolution last.
        .with_tf32(is_tuned)
        .with_prefer_nhwc(is_tuned)
        // In float16, cuDNN compiles each fused convolution for each batch size, which takes 7 s for
        // ResNet-50. Its kernel for the patches of a ViT also halves that model's rate.
        .with_fuse_conv_bias(is_tuned && arithmetic == Arithmetic::Float32)
        // By default each new batch size is benchmarked, and doubles the reserved memory.
        .with_conv_algorithm_search(ConvAlgorithmSearch::Heuristic)
        .with_arena_extend_strategy(ArenaExtendStrategy::SameAsRequested);
    Ok(builder.with_execution_providers([provider.build().error_on_failure()])?)
}
