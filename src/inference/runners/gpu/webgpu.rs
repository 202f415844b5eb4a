//! The WebGPU provider, a plugin of ONNX Runtime that uses Vulkan.

use std::path::{Path, PathBuf};

use dlc_model::backend::GpuError;
use dlc_sandbox::vulkan_manifests;
use ort::device::Device;
use ort::environment::Environment;
use ort::memory::DeviceType;
use ort::session::builder::SessionBuilder;

use super::{GpuProperties, Inventory, find_library, load_library};
use crate::error::one_line;

const LOADER: &str = "libvulkan.so.1";
const PLUGIN: &str = "libonnxruntime_providers_webgpu.so";
const NAME: &str = "WebGpuExecutionProvider";
/// WebGPU does not tell the size of a GPU, so the planner assumes a small one.
const ASSUMED_MULTIPROCESSORS: u32 = 4;

/// Loads Vulkan, all its drivers, and the plugin. Must be called before the sandbox restricts this
/// process's file access.
pub(crate) fn preload() -> Result<(), GpuError> {
    let drivers = vulkan_manifests().into_iter().filter_map(|manifest| driver_of(&manifest));
    let has_loader = load_library(LOADER);
    let mut has_driver = false;
    for driver in drivers {
        has_driver |= load_library(driver);
    }
    let missing_driver = if !has_loader {
        Some(format!("Vulkan ({LOADER})"))
    } else if !has_driver {
        Some("a Vulkan driver".into())
    } else {
        None
    };
    let has_plugin = find_library(PLUGIN).is_some_and(load_library);
    let missing_libraries = if has_plugin { Vec::new() } else { vec![PLUGIN.into()] };
    GpuError::check_installed("webgpu", missing_driver, missing_libraries)
}

/// Returns the library that the manifest of a driver names.
fn driver_of(manifest: &Path) -> Option<PathBuf> {
    let content: serde_json::Value = serde_json::from_slice(&std::fs::read(manifest).ok()?).ok()?;
    let library = content["ICD"]["library_path"].as_str()?;
    Some(if library.contains('/') {
        manifest.with_file_name("").join(library)
    } else {
        library.into()
    })
}

/// Registers the WebGPU plugin with ONNX Runtime, and returns its GPU, named by its vendor.
pub(crate) fn register(environment: &Environment) -> Result<Inventory, GpuError> {
    let failed = |error: ort::Error| GpuError::Provider(one_line(error.message()));
    let plugin = find_library(PLUGIN).unwrap_or_default();
    environment.register_ep_library("webgpu", plugin).map_err(failed)?;
    let none = "Vulkan has no GPU. A software driver needs ORT_WEBGPU_EP_ALLOW_SOFTWARE_ADAPTER=1";
    let device = first_device(environment).ok_or(GpuError::Provider(none.into()))?;
    let hardware = device.hardware_device();
    let vendor = hardware.vendor().map_err(failed)?;
    let name = if hardware.ty() == DeviceType::CPU { "a software driver" } else { vendor }.into();
    let gpu = GpuProperties { name, capability: None, multiprocessors: ASSUMED_MULTIPROCESSORS };
    Ok(Inventory { driver_version: None, gpus: vec![gpu] })
}

fn first_device(environment: &Environment) -> Option<Device<'_>> {
    environment.devices().find(|device| device.ep().is_ok_and(|name| name == NAME))
}

/// Configures `builder` to run its session on the first WebGPU device.
pub(super) fn attach(
    environment: &Environment,
    builder: SessionBuilder,
) -> ort::Result<SessionBuilder> {
    Ok(builder.with_devices(first_device(environment), None)?)
}
