//! Opens a GPU in a sandbox process: for a runner, or for a *probe*, which answers one question
//! about the machine's GPUs.

use std::io;

use dlc_model::backend::{BackendError, GpuError, GraphForm};
use dlc_sandbox::{Hardware, OWN_PROGRAM, Sandbox, SandboxError, Server};
use dlc_types::model::precision::Arithmetic;
use ort::session::Session;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::gpu::{Gpu, Inventory, Provider, cuda, webgpu};
use crate::onnx::{self, Delegate, SessionOptions};

/// The argument that makes a sandboxed process a probe. The next is a [`Question`] as JSON.
pub(crate) const GPU_PROBE_WORKLOAD: &str = "gpu-probe";

/// An ONNX file that computes `y = Neg(x)` for one float. The kernel is ONNX Runtime's own, so it
/// fails on a GPU that ONNX Runtime was not compiled for.
const TEST_MODEL: &[u8] = b"\x08\x09\x3a\x32\x0a\x0b\x0a\x01x\x12\x01y\x22\x03Neg\x12\x01g\
    \x5a\x0f\x0a\x01x\x12\x0a\x0a\x08\x08\x01\x12\x04\x0a\x02\x08\x01\
    \x62\x0f\x0a\x01y\x12\x0a\x0a\x08\x08\x01\x12\x04\x0a\x02\x08\x01\x42\x04\x0a\x00\x10\x11";

/// What a probe finds out.
#[derive(Serialize, Deserialize)]
pub(crate) enum Question {
    /// The answer is an [`Inventory`].
    Inventory(Provider),
    /// Whether the GPU runs the test model. The answer is `()`.
    Works(Gpu),
    /// The answer is the least free memory of the CUDA devices with these indices, as a `u64`.
    FreeBytes(Vec<u8>),
}

impl Question {
    fn provider(&self) -> Provider {
        match self {
            Question::Inventory(provider) | Question::Works(Gpu { provider, .. }) => *provider,
            Question::FreeBytes(_) => Provider::Cuda,
        }
    }

    /// Starts a probe, and returns its answer and its process.
    pub(crate) fn ask<T: DeserializeOwned>(&self) -> Result<(T, Sandbox), BackendError> {
        let json = serde_json::to_string(self).expect("plain values serialize to JSON");
        let libraries = self.provider().libraries()?;
        let arguments = [GPU_PROBE_WORKLOAD, &json];
        let probe = Sandbox::start(OWN_PROGRAM.as_ref(), &arguments, 0, libraries.as_deref())?;
        let answer = dlc_types::decode(&probe.request::<BackendError>(&[])??);
        Ok((answer.map_err(|_| SandboxError::MalformedMessage)?, probe))
    }

    fn answer(&self, inventory: &Inventory) -> Result<Vec<u8>, BackendError> {
        Ok(match self {
            Question::Inventory(_) => dlc_types::encode(inventory),
            Question::Works(gpu) => dlc_types::encode(&open(*gpu).map(drop)?),
            Question::FreeBytes(indices) => dlc_types::encode(&cuda::free_bytes(indices)?),
        })
    }
}

/// A GPU that has run a test model in this process, and stays open while this value lives.
pub(crate) struct OpenGpu {
    /// A session that keeps the device open. The provider closes the device with its last session.
    _session: Session,
}

/// Restricts this process's file access, and starts the driver of `provider`. That, and
/// [opening](open) a GPU, must happen before the process serves requests, because a driver starts
/// threads and makes system calls that the sandbox forbids from then on.
pub(crate) fn enter(provider: Provider) -> io::Result<(Server, Result<Inventory, BackendError>)> {
    onnx::preload();
    let loaded = match provider {
        Provider::Cuda => cuda::preload(),
        Provider::WebGpu => webgpu::preload(),
    };
    let server = Server::enter(Hardware::Gpu)?;
    let start = || {
        loaded?;
        Ok(match provider {
            Provider::Cuda => cuda::list()?,
            Provider::WebGpu => webgpu::register(onnx::environment()?)?,
        })
    };
    Ok((server, start()))
}

/// Runs the test model on `gpu`, whose driver must have [started](enter).
pub(crate) fn open(gpu: Gpu) -> Result<OpenGpu, BackendError> {
    let delegate = Some(Delegate::Gpu(gpu, GraphForm::Original, Arithmetic::Float32));
    let options = SessionOptions { delegate, ..SessionOptions::with_threads(1) };
    let session = onnx::start_session(TEST_MODEL, options).map_err(unusable)?;
    let input = onnx::to_input(&[1], vec![1.0_f32])?;
    onnx::evaluate(&session, &[input], &["y"], onnx::Arena::Keep).map_err(unusable)?;
    // This fails if every operator has fallen back to the CPU.
    onnx::count_operators(&session, GpuError::NoOperators.into())?;
    Ok(OpenGpu { _session: session })
}

fn unusable(error: BackendError) -> GpuError {
    match error {
        BackendError::Rejected(reason) => GpuError::Provider(reason),
        error => GpuError::Provider(error.to_string()),
    }
}

/// Answers the `question`, which is JSON, to the parent process.
pub(crate) fn serve_gpu_probe(question: &str) -> io::Result<()> {
    let question: Question = serde_json::from_str(question)?;
    let (server, inventory) = enter(question.provider())?;
    let answer = inventory.and_then(|inventory| question.answer(&inventory));
    server.serve(|_| answer.clone())
}
