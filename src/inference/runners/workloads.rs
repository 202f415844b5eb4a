//! The workloads that `node` runs when it is started as a sandbox.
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

mod decoders;
mod models;

use std::io;

use dlc_image::{heif, isolated};
use dlc_sandbox::{EXPORTER_WORKLOAD, SANDBOX_FLAG, exec_exporter, exit_after};

use self::decoders::{serve_decoder, serve_heif};
use self::models::serve_onnx;
use crate::runner::MODEL_WORKLOAD;
use crate::{gpu, open_gpu, raw_runner};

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
