//! Starts runners. This is the one place that knows the program and the libraries of each
//! [`Runtime`], and the GPUs that it can use.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use dlc_model::backend::{BackendError, Runtime};
use dlc_model::manifest::Architecture;
use dlc_model::weights::WeightsFile;
use dlc_os::fetch::{self, Component};
use dlc_os::memory::available_memory;
use dlc_sandbox::{OWN_PROGRAM, Sandbox, SandboxError};

use crate::gpu::Provider;
use crate::runner::{GPU_COUNT_WORKLOAD, Runner, RunnerOptions};

/// The program that links libtorch.
const TORCH_RUNNER: &str = "torch-runner";

/// Starts the runners of all runtimes.
pub(crate) struct Launcher {
    torch_runner: PathBuf,
    /// Whether libtorch can use CUDA. Determined when the first libtorch model is loaded.
    has_torch_gpus: OnceLock<bool>,
}

impl Launcher {
    /// Creates a launcher. `programs` is the directory of `torch-runner`.
    pub(crate) fn new(programs: &Path) -> Launcher {
        Launcher { torch_runner: programs.join(TORCH_RUNNER), has_torch_gpus: OnceLock::new() }
    }

    /// Starts a runner, and has it load `weights`.
    pub(crate) fn start(
        &self,
        options: &RunnerOptions,
        weights: &WeightsFile,
    ) -> Result<Runner, BackendError> {
        // A runner holds at least one copy of the tensors.
        if available_memory().is_some_and(|free| free < weights.bytes()) {
            return Err(BackendError::ModelOutOfMemory);
        }
        match options.runtime() {
            Runtime::OnnxRuntime => {
                let libraries = match options.gpu {
                    Some(gpu) => gpu.provider.libraries()?,
                    None => None,
                };
                Runner::start(OWN_PROGRAM.as_ref(), libraries.as_deref(), options, weights)
            }
            Runtime::OpenVino => {
                let libraries = fetched(Component::OpenVino)?;
                Runner::start(OWN_PROGRAM.as_ref(), libraries.as_deref(), options, weights)
            }
            Runtime::Libtorch => {
                let libraries = fetched(Component::Libtorch)?;
                match Runner::start(&self.torch_runner, libraries.as_deref(), options, weights) {
                    // The program links libtorch, so it does not even start without that library.
                    Err(BackendError::Sandbox(SandboxError::Spawn(reason))) => {
                        Err(BackendError::RuntimeMissing(Runtime::Libtorch, reason))
                    }
                    result => result,
                }
            }
        }
    }

    /// Returns why models of this `architecture` cannot use the GPUs of `provider`, or `None` if
    /// they can.
    pub(crate) fn gpu_obstacle(
        &self,
        architecture: Architecture,
        provider: Provider,
    ) -> Option<&'static str> {
        match architecture {
            Architecture::Onnx | Architecture::Endpoint => None,
            _ if provider == Provider::Cuda && self.has_torch_gpus() => None,
            _ => Some("LeNet and ResNet-50 need a libtorch with CUDA"),
        }
    }

    fn has_torch_gpus(&self) -> bool {
        *self.has_torch_gpus.get_or_init(|| {
            let libraries = fetched(Component::Libtorch).unwrap_or_default();
            let arguments = [GPU_COUNT_WORKLOAD];
            let sandbox = Sandbox::start(&self.torch_runner, &arguments, 0, libraries.as_deref());
            let count = sandbox.and_then(|sandbox| sandbox.request::<SandboxError>(&[])?);
            // The response is one byte, the number of GPUs.
            count.is_ok_and(|count| count != [0])
        })
    }
}

/// Returns the directory of a component's libraries if dlc was installed as a wheel, which
/// downloads them on first use. Otherwise returns `None`, and the runner finds them by itself.
fn fetched(component: Component) -> Result<Option<PathBuf>, BackendError> {
    let Some(python) = fetch::wheel_python() else { return Ok(None) };
    let prefix = fetch::wait(&python, component)
        .map_err(|error| BackendError::NotFetched(error.to_string()))?;
    Ok(Some(prefix.join("lib")))
}
