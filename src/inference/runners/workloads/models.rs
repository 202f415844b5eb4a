//! Loads the libraries that a runner needs, enters the sandbox, and serves its ONNX model.

use std::io;

use dlc_model::backend::{BackendError, Runtime};
use dlc_os::priority::Priority;
use dlc_sandbox::{Hardware, Server};

use crate::onnx::{self, Bfloat16Model, CpuModel, GpuModel};
use crate::runner::{RunnerOptions, serve_model};
use crate::{open_gpu, openvino};

pub(super) fn serve_onnx(options: &str) -> io::Result<()> {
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
