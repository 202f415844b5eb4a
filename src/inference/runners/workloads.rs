//! The workloads that `node` runs when it is started as a sandbox, and their resource limits.
//!
//! To isolate untrusted models and images, the program starts itself again as a confined
//! subprocess. An argument names the workload.
//!
//! | workload | first request | later requests | limits |
//! |---|---|---|---|
//! | `model` | where its weights are | a batch of images | derived from the warm-up |
//! | `raw-model` | where its weights are | its input tensors | the limits of a warm-up |
//! | `exporter` | | | none |
//! | `gpu-probe` | a request for its answer | | none |
//! | `cuda-init` | | | none |
//! | `tokenizer` | a tokenizer's files, and texts | | fixed |
//! | `heif` | a HEIC or AVIF file to transcode | the same | fixed |
//! | `decode` | an image file to decode and crop | the same | fixed |
//!
//! Two workloads take no requests. `exporter` confines itself and executes the Python model
//! exporter. `cuda-init` initializes the CUDA driver and exits, and is not confined.

use std::io;
use std::time::Duration;

use dlc_image::{heif, isolated};
use dlc_model::backend::{BackendError, Runtime};
use dlc_os::priority::Priority;
use dlc_sandbox::{
    EXPORTER_WORKLOAD, Hardware, SANDBOX_FLAG, SandboxError, Server, TimeLimit, exec_exporter,
    exit_after, limit_memory,
};
use serde::Serialize;

use crate::onnx::{self, Bfloat16Model, CpuModel, GpuModel};
use crate::runner::{MODEL_WORKLOAD, RunnerOptions, serve_model};
use crate::{gpu, open_gpu, openvino, raw_runner};

/// The CPU time limit of one request to an image decoder, summed over its threads.
const FIXED_TIME: Duration = Duration::from_secs(60);
/// The memory limit of the HEIF decoder, enough for 64 megapixels.
const HEIF_BYTES: u64 = 2 << 30;
/// The memory limit of the sandboxed image decoder, enough for a 400-megapixel file and for two
/// decoded copies at 16 bits.
const DECODER_BYTES: u64 = 8 << 30;
/// The extra memory per core for the threads that native libraries spawn, each of which has an 8
/// MiB stack.
const STACK_BYTES_PER_CORE: u64 = 64 << 20;

/// If this process was started as a sandboxed subprocess, runs the model, decoder or other helper
/// that its arguments name, and exits. Otherwise returns immediately. `main` must call this first.
pub fn run_if_sandboxed() {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let arguments = Vec::from_iter(arguments.iter().map(|text| text.to_str().unwrap_or_default()));
    exit_after(match arguments[..] {
        [SANDBOX_FLAG, MODEL_WORKLOAD, options] => serve_onnx(options),
        [SANDBOX_FLAG, raw_runner::WORKLOAD] => raw_runner::serve(),
        [SANDBOX_FLAG, EXPORTER_WORKLOAD, ..] => exec_exporter(),
        [SANDBOX_FLAG, open_gpu::GPU_PROBE_WORKLOAD, json] => open_gpu::serve_gpu_probe(json),
        [SANDBOX_FLAG, gpu::cuda::INIT_WORKLOAD] => {
            gpu::cuda::list().map(drop).map_err(io::Error::other)
        }
        [SANDBOX_FLAG, dlc_tokenizer::WORKLOAD] => dlc_tokenizer::serve(),
        [SANDBOX_FLAG, heif::WORKLOAD] => serve_heif(),
        [SANDBOX_FLAG, isolated::WORKLOAD] => serve_decoder(),
        _ => return,
    })
}

fn serve_onnx(options: &str) -> io::Result<()> {
    let options: RunnerOptions = serde_json::from_str(options)?;
    if let Some(gpu) = options.gpu {
        // This process must preempt the threads that decode images, or the GPU would idle.
        Priority::Feeder.apply();
        let (server, inventory) = open_gpu::enter(gpu.provider)?;
        let opened = inventory.and_then(|_| open_gpu::open(gpu));
        return serve_model(server, &options, |load| {
            opened.as_ref().map_err(BackendError::clone)?;
            GpuModel::load(&load.map()?, &options, gpu)
        });
    }
    onnx::preload();
    if options.runtime() == Runtime::OpenVino {
        let plugin = openvino::preload();
        let directory = plugin.as_ref().ok().and_then(|path| path.parent());
        let server = Server::enter_with_plugins(Hardware::Cpu, directory)?;
        return serve_model(server, &options, |load| {
            openvino::register(onnx::environment()?, &plugin.clone()?)?;
            Bfloat16Model::load(&load.map()?, &options)
        });
    }
    let server = Server::enter(Hardware::Cpu)?;
    serve_model(server, &options, |load| CpuModel::load_with_limits(load, &options))
}

fn serve_heif() -> io::Result<()> {
    // Load the HEIF library before entering the sandbox. If it is missing, every request reports
    // that.
    let _ = heif::check_installed();
    serve_with_fixed_limits(HEIF_BYTES, heif::serve_request)
}

fn serve_decoder() -> io::Result<()> {
    dlc_image::preload_libjpeg();
    serve_with_fixed_limits(DECODER_BYTES, isolated::serve_request)
}

fn serve_with_fixed_limits<E: Serialize + From<SandboxError>>(
    bytes: u64,
    mut work: impl FnMut(&[u8]) -> Result<Vec<u8>, E>,
) -> io::Result<()> {
    let cores = std::thread::available_parallelism()?.get() as u64;
    limit_memory(Some(bytes + cores * STACK_BYTES_PER_CORE));
    Server::enter(Hardware::Cpu)?.serve(|request| {
        let _limit = TimeLimit::of_process(FIXED_TIME)?;
        work(&request.message)
    })
}
