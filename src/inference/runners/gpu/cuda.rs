//! The CUDA provider. It has not run on a real GPU: see `make gpu-test`.

use std::ffi::{CStr, c_char, c_int};
use std::path::Path;
use std::process::{Command, Stdio};

use dlc_model::backend::GpuError;
use dlc_sandbox::{OWN_PROGRAM, SANDBOX_FLAG};
use libloading::Library;
use ort::ep::cuda::ConvAlgorithmSearch;
use ort::ep::{ArenaExtendStrategy, CUDA};
use ort::session::builder::SessionBuilder;

use super::{find_library, load_library};

/// The argument that makes a subprocess initialize the CUDA driver and exit. That process gets no
/// input, and is not confined.
pub(crate) const INIT_WORKLOAD: &str = "cuda-init";
const DRIVER: &str = "libcuda.so.1";
const PROVIDER: &str = "libonnxruntime_providers_cuda.so";
/// The libraries that the CUDA provider needs. They are checked in advance, because the provider
/// would notice a missing cuDNN only at the first convolution.
const DEPENDENCIES: [&str; 4] =
    ["libcudart.so.13", "libcublas.so.13", "libcurand.so.10", "libcudnn.so.9"];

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
    let driver =
        if load_library(DRIVER) { None } else { Some(format!("NVIDIA's driver ({DRIVER})")) };
    GpuError::check_installed(driver, libraries)
}

/// Returns the names of the visible GPUs.
pub(crate) fn list() -> Result<Vec<String>, GpuError> {
    let failed = |error: libloading::Error| GpuError::Provider(error.to_string());
    let check = |code: c_int| if code == 0 { Ok(()) } else { Err(GpuError::CudaDriver(code)) };
    // SAFETY: the signatures are those of `cuda.h`, and each call writes only within its arguments.
    unsafe {
        let driver = Library::new(DRIVER).map_err(failed)?;
        let init = driver.get::<extern "C" fn(u32) -> c_int>("cuInit").map_err(failed)?;
        let get_count = driver.get::<extern "C" fn(&mut c_int) -> c_int>("cuDeviceGetCount");
        let get_name =
            driver.get::<extern "C" fn(*mut c_char, c_int, c_int) -> c_int>("cuDeviceGetName");
        let get_name = get_name.map_err(failed)?;
        let mut count = 0;
        check(init(0))?;
        check(get_count.map_err(failed)?(&mut count))?;
        let mut names = Vec::new();
        for device in 0..count {
            let mut name = [0; 128];
            check(get_name(name.as_mut_ptr(), name.len() as c_int - 1, device))?;
            names.push(CStr::from_ptr(name.as_ptr()).to_string_lossy().into_owned());
        }
        Ok(names)
    }
}

/// Makes the session run on the CUDA device `index`.
pub(super) fn attach(builder: SessionBuilder, index: u8) -> ort::Result<SessionBuilder> {
    let provider = CUDA::default()
        .with_device_id(index.into())
        // Tensor cores stay idle without TF32. It is ONNX Runtime's default, and PyTorch's for
        // convolutions.
        .with_tf32(true)
        // By default each new batch size is benchmarked, and doubles the reserved memory.
        .with_conv_algorithm_search(ConvAlgorithmSearch::Heuristic)
        .with_arena_extend_strategy(ArenaExtendStrategy::SameAsRequested);
    Ok(builder.with_execution_providers([provider.build().error_on_failure()])?)
}
