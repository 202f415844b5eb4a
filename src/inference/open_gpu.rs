//! Opens a GPU in a sandbox process, and checks that it computes.

use std::io;

use dlc_model::backend::{BackendError, GpuError};
use dlc_sandbox::{Hardware, Server};
use ort::session::Session;

use crate::gpu::{Gpu, Provider, cuda, webgpu};
use crate::onnx::{self, InputShapes, SessionOptions};

/// The workload that opens the [`Gpu`] in its argument, and responds with the names of all GPUs.
pub(crate) const PROBE_WORKLOAD: &str = "gpu-probe";
/// An ONNX file that computes `y = Conv(x, x)` for an `x` of 1 x 1 x 2 x 2 floats.
const TEST_MODEL: &[u8] = b"\x08\x09\x3a\x4e\x0a\x0f\x0a\x01x\x0a\x01x\x12\x01y\x22\x04Conv\x12\x01g\
    \x5a\x1b\x0a\x01x\x12\x16\x0a\x14\x08\x01\x12\x10\x0a\x02\x08\x01\x0a\x02\x08\x01\x0a\x02\x08\x02\
    \x0a\x02\x08\x02\x62\x1b\x0a\x01y\x12\x16\x0a\x14\x08\x01\x12\x10\x0a\x02\x08\x01\x0a\x02\x08\x01\
    \x0a\x02\x08\x01\x0a\x02\x08\x01\x42\x04\x0a\x00\x10\x11";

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
    let input = onnx::to_input(&[1, 1, 2, 2], vec![1.0_f32; 4])?;
    onnx::evaluate(&session, &[input], &["y"]).map_err(unusable)?;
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
