//! The request loop of a runner process.

use std::io;

use bytemuck::cast_slice;
use dlc_model::backend::BackendError;
use dlc_model::tensor::NamedTensors;
use dlc_util::sandbox::{Request, SandboxError, Server};

use super::{Round, RunnerOptions, tensors};

/// The input tensors of a round.
#[derive(Clone, Copy)]
pub struct Images<'a> {
    /// One `[channels, height, width]` after the other.
    pub pixels: &'a [f32],
    /// The height and width of each. They differ only for
    /// [`Fit::Variable`](dlc_model::manifest::Fit::Variable).
    pub sizes: &'a [[usize; 2]],
}

/// A model in the current process.
pub trait Model {
    /// Like [`Backend::run`](dlc_model::backend::Backend::run). It computes on the current Rayon
    /// pool.
    ///
    /// # Errors
    ///
    /// Fails if the model has no such output, or if the runtime reports an error.
    fn run(&self, images: Images, outputs: &[&str]) -> Result<Vec<NamedTensors>, BackendError>;
}

/// Serves the model that `load` makes of the weights file in the first request.
///
/// # Errors
///
/// Returns only with an error, normally because the node has closed the socket.
pub fn serve_model<M: Model>(
    server: Server,
    options: &RunnerOptions,
    load: impl Fn(&[u8]) -> Result<M, BackendError>,
) -> io::Result<()> {
    // The thread that receives a request also computes, which saves two wake-ups per round.
    let pool = rayon::ThreadPoolBuilder::new().num_threads(options.threads).use_current_thread();
    pool.thread_name(|index| format!("compute-{index}"))
        .build_global()
        .map_err(io::Error::other)?;
    let mut loaded = None;
    server.serve::<BackendError>(|Request { message, shared }| {
        let Some(model) = &loaded else {
            loaded = Some(load(&message)?);
            return Ok(Vec::new());
        };
        let round: Round =
            dlc_protocol::decode(&message).map_err(|_| SandboxError::MalformedMessage)?;
        let area: usize = round.sizes.iter().map(|[height, width]| height * width).sum();
        let pixels = &cast_slice(shared)[..area * options.input.channels as usize];
        let images = Images { pixels, sizes: &round.sizes };
        let outputs: Vec<&str> = round.outputs.iter().map(String::as_str).collect();
        Ok(tensors::encode(&M::run(model, images, &outputs)?, &outputs))
    })
}
