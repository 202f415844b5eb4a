//! `torch-runner`: the sandbox process in which a node runs LeNet or ResNet-50.

use std::io;

use dlc_runners::runner::{GPU_COUNT_WORKLOAD, MODEL_WORKLOAD, RunnerOptions, serve_model};
use dlc_sandbox::{Hardware, SANDBOX_FLAG, SandboxError, Server, exit_after};
use dlc_torch::{TorchModel, count_gpus};

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    exit_after(match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [SANDBOX_FLAG, MODEL_WORKLOAD, options] => serve(options),
        [SANDBOX_FLAG, GPU_COUNT_WORKLOAD] => serve_gpu_count(),
        _ => Err(io::Error::other("torch-runner is not a command: `node` starts it")),
    })
}

fn serve(options: &str) -> io::Result<()> {
    let options: RunnerOptions = serde_json::from_str(options)?;
    let server =
        if options.gpu.is_some() { enter_with_gpus()?.0 } else { Server::enter(Hardware::Cpu)? };
    let RunnerOptions { architecture, ref input, gpu, execution, .. } = options;
    let gpu = gpu.map(|gpu| gpu.index);
    serve_model(server, &options, |load| {
        TorchModel::new(architecture, input.clone(), &load.map()?, gpu, execution.arithmetic)
    })
}

fn serve_gpu_count() -> io::Result<()> {
    let (server, count) = enter_with_gpus()?;
    server.serve::<SandboxError>(|_| Ok(vec![count]))
}

/// Enters the sandbox, and returns its server and the number of GPUs. The GPU driver is initialized
/// after file access is restricted, but before system calls are filtered, because it starts threads
/// and makes system calls that are forbidden later.
fn enter_with_gpus() -> io::Result<(Server, u8)> {
    // SAFETY: the name is a C string. Without a driver this does nothing, and there are no GPUs.
    unsafe { libc::dlopen(c"libcuda.so.1".as_ptr(), libc::RTLD_LAZY) };
    Ok((Server::enter(Hardware::Gpu)?, count_gpus()))
}
