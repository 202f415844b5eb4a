//! Loads and configures OpenVINO's plugin for ONNX Runtime.
//!
//! OpenVINO's telemetry is a separate Python package, which dlc does not install. The sandbox has
//! no sockets either.

use std::ffi::{CStr, OsStr, c_void};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use dlc_model::backend::{BackendError, Runtime};
use libloading::Library;
use ort::device::HardwareDevice;
use ort::environment::Environment;
use ort::memory::DeviceType;
use ort::session::builder::{GraphOptimizationLevel, SessionBuilder};
use ort::sys::{OrtHardwareDevice, OrtHardwareDeviceType};
use serde_json::json;

use crate::error::one_line;

const PLUGIN: &str = "libonnxruntime_providers_openvino_plugin.so";
const PROVIDER: &str = "OpenVINOExecutionProvider";
/// Intel's PCI vendor id, by which ONNX Runtime identifies Intel's processors too.
const INTEL_VENDOR_ID: u32 = 0x8086;

/// Loads the plugin, and returns its path. Must be called before the sandbox restricts this
/// process's file access, which then still allows the libraries beside the plugin.
pub(crate) fn preload() -> Result<PathBuf, BackendError> {
    let plugin = load_plugin()?;
    // OpenVINO looks for its missing parts in the working directory, where a stranger may have put
    // libraries of those names.
    std::env::set_current_dir("/").map_err(|error| missing(&error.to_string()))?;
    Ok(plugin)
}

fn load_plugin() -> Result<PathBuf, BackendError> {
    let failed = |error: libloading::Error| match std::error::Error::source(&error) {
        Some(cause) => missing(&cause.to_string()),
        None => missing(&error.to_string()),
    };
    // SAFETY: the plugin's initialization has no preconditions. It is never unloaded, so the name
    // that `dladdr` gives stays valid. All-zero bytes are a valid `Dl_info`.
    unsafe {
        let library = Box::leak(Box::new(Library::new(PLUGIN).map_err(failed)?));
        // ONNX Runtime does not search for a plugin, so ask the dynamic linker what it has found.
        let entry = library.get::<*const c_void>(b"CreateEpFactories").map_err(failed)?;
        let mut info: libc::Dl_info = std::mem::zeroed();
        assert_ne!(libc::dladdr(*entry, &mut info), 0, "the symbol is in a loaded library");
        let path = Path::new(OsStr::from_bytes(CStr::from_ptr(info.dli_fname).to_bytes()));
        std::path::absolute(path).map_err(|error| missing(&error.to_string()))
    }
}

/// Registers the `plugin` that [`preload`] has found.
pub(crate) fn register(environment: &Environment, plugin: &Path) -> Result<(), BackendError> {
    let is_intel_cpu = |device: HardwareDevice| {
        device.ty() == DeviceType::CPU && device.vendor().is_ok_and(|name| name.contains("Intel"))
    };
    if !environment.devices().any(|device| is_intel_cpu(device.hardware_device())) {
        accept_any_vendor().map_err(|error| missing(&error.to_string()))?;
    }
    let registered = environment.register_ep_library("openvino", plugin);
    registered.map(drop).map_err(|error| missing(error.message()))
}

/// Makes the plugin accept AMD's processors, which OpenVINO itself supports.
///
/// Release 1.8.1 ignores each device for which ONNX Runtime names another vendor than Intel, and
/// has no setting for that. So this replaces that one function in this process's table of ONNX
/// Runtime's C API. Remove it once the plugin has the fix of microsoft/onnxruntime#31981.
fn accept_any_vendor() -> io::Result<()> {
    extern "system" fn vendor_id(device: *const OrtHardwareDevice) -> u32 {
        // SAFETY: the caller passes a device of ONNX Runtime, as to the original function.
        let kind = unsafe { (ort::api().HardwareDevice_Type)(device) };
        if kind == OrtHardwareDeviceType::OrtHardwareDeviceType_CPU { INTEL_VENDOR_ID } else { 0 }
    }

    let entry = std::ptr::from_ref(&ort::api().HardwareDevice_VendorId).expose_provenance();
    // SAFETY: the entry is an aligned pointer to a function of this type. No Rust code reads it,
    // and no other thread is in ONNX Runtime, which has no session yet.
    unsafe {
        let page_bytes = libc::sysconf(libc::_SC_PAGESIZE) as usize;
        let page = (entry - entry % page_bytes) as *mut c_void;
        if libc::mprotect(page, page_bytes, libc::PROT_READ | libc::PROT_WRITE) != 0 {
            return Err(io::Error::last_os_error());
        }
        (entry as *mut extern "system" fn(*const OrtHardwareDevice) -> u32)
            .write_volatile(vendor_id);
    }
    Ok(())
}

fn missing(reason: &str) -> BackendError {
    BackendError::RuntimeMissing(Runtime::OpenVino, one_line(reason))
}

/// Configures a session to run in bfloat16. A *stream* is a thread of OpenVINO that computes one
/// batch at a time.
pub(crate) fn attach(
    environment: &Environment,
    builder: SessionBuilder,
    streams: usize,
) -> ort::Result<SessionBuilder> {
    let device = environment.devices().find(|device| {
        device.ep().is_ok_and(|name| name == PROVIDER)
            && device.hardware_device().ty() == DeviceType::CPU
    });
    let device = device.ok_or_else(|| ort::Error::new("OpenVINO has found no CPU"))?;
    // With exactly one stream, OpenVINO 2026.4 swallows errors, and returns the previous batch's
    // outputs. With no stream, it computes on the calling thread, and reports its errors.
    let stream_count = if streams == 1 { 0 } else { streams };
    let settings = json!({ "CPU": {
        "INFERENCE_PRECISION_HINT": "bf16",
        "INFERENCE_NUM_THREADS": streams.to_string(),
        "NUM_STREAMS": stream_count.to_string(),
        // `--threads` counts logical cores.
        "ENABLE_HYPER_THREADING": "YES",
        // Several runners would pin their threads to the same cores.
        "ENABLE_CPU_PINNING": "NO",
        // Each input size has its own kernels. The default of 5,000 takes too much memory.
        "CPU_RUNTIME_CACHE_CAPACITY": "500",
    }});
    let options = [(format!("{PROVIDER}.load_config"), settings.to_string())];
    // OpenVINO fuses operators itself, and does not know all of ONNX Runtime's fused operators.
    let builder = builder.with_optimization_level(GraphOptimizationLevel::Disable)?;
    Ok(builder.with_devices([device], Some(&options))?)
}
