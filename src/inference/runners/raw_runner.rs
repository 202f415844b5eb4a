//! A sandboxed process for an ONNX file whose preprocessing and task dlc does not know yet.
//! `dlc.Model.from_onnx` uses it to find out what the file computes on the arrays of the user's own
//! preprocessing, and the import of a model uses it to recognize a detector.

use std::io;
use std::os::fd::AsFd as _;

use dlc_model::backend::BackendError;
use dlc_model::tensor::{NamedTensors, Tensor};
use dlc_model::weights::WeightsFile;
use dlc_os::compute_threads;
use dlc_sandbox::{Hardware, OWN_PROGRAM, Sandbox, SandboxError, Server};

use crate::onnx::{self, RawModel};
use crate::runner::tensors;

pub(crate) const WORKLOAD: &str = "raw-model";

/// An unchanged ONNX file in a sandbox process. All that it returns is untrusted.
pub struct RawRunner(Sandbox);

impl RawRunner {
    /// Loads `file`, which has no external data. The calling program must start with
    /// [`run_if_sandboxed`](crate::run_if_sandboxed).
    ///
    /// Also returns a JSON object. Its `inputs` have a `name`, NumPy's `type`, and a `shape` in
    /// which -1 is a dynamic size. Its `outputs` are the names of the outputs that are numeric
    /// tensors.
    ///
    /// # Errors
    ///
    /// Fails if the model is invalid or exceeds a limit, or if the process cannot start.
    pub fn start(file: &WeightsFile) -> Result<(RawRunner, Vec<u8>), BackendError> {
        // The process needs no shared memory (0) and no directory of libraries (`None`).
        let program = OWN_PROGRAM.as_ref();
        let sandbox = Sandbox::start_with_file(program, &[WORKLOAD], 0, None, Some(file.as_fd()));
        let runner = RawRunner(sandbox?);
        let signature =
            runner.0.request::<BackendError>(&[&dlc_types::encode(&file.range())])??;
        Ok((runner, signature))
    }

    /// Runs the model once. The tensors in `inputs` and in the result are in the order of the
    /// signature that [`RawRunner::start`] returns, and in the encoding of `runner/tensors.rs`.
    ///
    /// # Errors
    ///
    /// Fails if the model rejects the inputs, or exceeds its limit on time or memory.
    pub fn run(&self, inputs: &[u8]) -> Result<Vec<u8>, BackendError> {
        self.0.request(&[inputs])?
    }

    /// Runs a model that has a single `input`. `outputs` must name all outputs that `start` has
    /// listed, in that order.
    ///
    /// # Errors
    ///
    /// As for [`RawRunner::run`].
    pub fn run_on_tensor(
        &self,
        input: Tensor,
        outputs: &[&str],
    ) -> Result<NamedTensors, BackendError> {
        let tensors = tensors::decode(&self.run(&tensors::encode(&[input]))?, outputs.len());
        let names = outputs.iter().map(|name| name.to_string());
        Ok(names.zip(tensors.ok_or(SandboxError::MalformedMessage)?).collect())
    }
}

/// Runs the request loop of a [`RawRunner`]'s process. The first request says where the model is in
/// the process's file, and each later request has input tensors.
pub(crate) fn serve() -> io::Result<()> {
    onnx::preload();
    // `compute_threads::count` would start threads. Linux can still list a thread after it was
    // joined, and the sandbox refuses a process with a second thread.
    let cores = compute_threads::cores();
    let server = Server::enter(Hardware::Cpu)?;
    // ONNX Runtime hangs if it cannot start a thread, so ask only for as many as can be started.
    let threads = compute_threads::startable(cores, 1, 0);
    let mut file = Some(server.receive_file()?);
    let mut loaded: Option<RawModel> = None;
    server.serve(|request| match &loaded {
        Some(model) => model.run(&request.message),
        None => {
            let range =
                dlc_types::decode(&request.message).map_err(|_| SandboxError::MalformedMessage)?;
            let file = file.take().expect("the parent ends a process whose load has failed");
            let mapped = WeightsFile::new(file, range).map().map_err(BackendError::unreadable)?;
            let model = loaded.insert(RawModel::load(&mapped, threads)?);
            Ok(model.signature().to_string().into_bytes())
        }
    })
}
