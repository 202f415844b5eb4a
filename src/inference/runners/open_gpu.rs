//! Opens a GPU in a sandbox process, and checks that it can run a test model.

use std::io;

use dlc_model::backend::{BackendError, GpuError};
use dlc_sandbox::{Hardware, Server};
use ort::session::Session;

use crate::gpu::{Gpu, Provider, cuda, webgpu};
use crate::onnx::{self, Delegate, SessionOptions, TEST_MODEL};

/// The argument that makes a sandboxed process open the GPU that its next argument names, and
/// respond with the names of all GPUs.
pub(crate) const GPU_PROBE_WORKLOAD: &str = "gpu-probe";

/// A GPU that has run a test model in this process, and stays open while this value lives.
pub(crate) struct OpenGpu {
    /// The names of all GPUs that ONNX Runtime's execution provider, CUDA or WebGPU, sees.
    names: Vec<String>,
    /// A session that keeps the device open. The provider closes the device with its last session.
    _session: Session,
}

/// Restricts this process's file access, and opens `gpu`. This must happen before the process
/// serves requests, because a driver starts threads and makes system calls that the sandbox forbids
/// from then on.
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
    let options =
        SessionOptions { threads: 1, has_variable_size: false, delegate: Some(Delegate::Gpu(gpu)) };
    let session = onnx::start_session(TEST_MODEL, options).map_err(unusable)?;
    let input = onnx::to_input(&[1, 1, 2, 2], vec![1.0_f32; 4])?;
    onnx::evaluate(&session, &[input], &["y"], onnx::Arena::Keep).map_err(unusable)?;
    // This fails if every operator has fallen back to the CPU.
    onnx::count_operators(&session, GpuError::NoOperators.into())?;
    Ok(OpenGpu { names, _session: session })
}

fn unusable(error: BackendError) -> GpuError {
    match error {
        BackendError::Rejected(reason) => GpuError::Provider(reason),
        error => GpuError::Provider(error.to_string()),
    }
}

/// Opens the GPU that the JSON text `gpu` describes, and answers the parent process with the names
/// of all GPUs.
pub(crate) fn serve_gpu_probe(gpu: &str) -> io::Result<()> {
    let (server, opened) = enter(serde_json::from_str(gpu)?)?;
    let names = opened.as_ref().map(|gpu| dlc_types::encode(&gpu.names));
    server.serve(|_| names.clone())
}
