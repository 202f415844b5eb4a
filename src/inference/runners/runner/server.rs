//! The request loop of a [runner](crate::runner).

use std::io;
use std::ops::Range;
use std::sync::OnceLock;
use std::time::Duration;

use dlc_image::{InputImage, Normalization};
use dlc_model::backend::BackendError;
use dlc_model::weights::{MappedWeights, WeightsFile};
use dlc_os::compute_threads;
use dlc_sandbox::{Request, SandboxError, Server, process_cpu_time};
use parking_lot::Mutex;

use super::{LoadRequest, OutputBatch, Readiness, Response, Round, RunnerOptions, outputs};
use crate::findings::Measurements;

/// The number of threads that a model's process leaves for its node, if the system limits threads.
const SPARE_THREADS: usize = 8;

/// The images of one request from the node to a model's process.
#[derive(Clone, Copy)]
pub struct Images<'a> {
    /// The preprocessed images. Their sizes differ only if the model's input has a variable size.
    pub list: &'a [InputImage<'a>],
    /// The conversion from pixel values to the model's input values.
    pub normalization: &'a Normalization,
}

impl Images<'_> {
    /// Returns the next batch: up to `count` images from `first` on, which all have the same size.
    pub(crate) fn batch(&self, first: usize, count: usize) -> Range<usize> {
        let size = |image: &InputImage| (image.layout.height, image.layout.width);
        let candidates = self.list[first..].iter().take(count);
        first..first + candidates.take_while(|image| size(image) == size(&self.list[first])).count()
    }

    /// Returns the input tensors of the images in `range`: one `[channels, height, width]` after
    /// the other.
    pub fn values(&self, range: Range<usize>) -> Vec<f32> {
        self.normalization.batch(&self.list[range])
    }
}

/// What a runner gets to load its model.
pub struct Load {
    pub(crate) weights: WeightsFile,
    /// What an earlier runner of the same model has measured on this kind of machine.
    pub(crate) measurements: Option<Measurements>,
}

impl Load {
    /// Maps the weights. The model must copy what it needs, so that later damage to the file cannot
    /// change its results.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be mapped.
    pub fn map(&self) -> Result<MappedWeights, BackendError> {
        self.weights.map().map_err(BackendError::unreadable)
    }
}

/// A model in the current process.
pub trait Model: Send + Sync {
    /// Runs the model on the current Rayon pool, and returns the tensors named in `outputs` for
    /// each batch, in the order of the images.
    ///
    /// # Errors
    ///
    /// Fails if the model has no such output, or if the runtime reports an error.
    fn run(&self, images: Images, outputs: &[&str]) -> Result<Vec<OutputBatch>, BackendError>;

    /// Runs the model, and returns the CPU time of all threads, or the time of the GPU.
    ///
    /// # Errors
    ///
    /// As for [`Model::run`].
    fn time(&self, images: Images, outputs: &[&str]) -> Result<Duration, BackendError> {
        let started = process_cpu_time();
        self.run(images, outputs)?;
        Ok(process_cpu_time() - started)
    }

    /// Returns what this process reports to the node after loading, such as the model's preferred
    /// number of images per request.
    fn readiness(&self) -> Readiness;

    /// Returns what the test passes have measured, if a later runner can start with that.
    fn measurements(&self) -> Option<Measurements> {
        None
    }
}

/// Serves the node's requests in a runner. At the first request, `load` turns the weights into a
/// model. Each later request runs that model on images.
///
/// # Errors
///
/// Returns only with an error, normally because the node has closed the socket.
pub fn serve_model<M: Model>(
    server: Server,
    options: &RunnerOptions,
    load: impl Fn(Load) -> Result<M, BackendError> + Sync,
) -> io::Result<()> {
    // The runtime starts one more thread per compute thread, and hangs if it cannot. So check how
    // many pairs of threads the system allows.
    let threads = compute_threads::startable(options.threads, 2, SPARE_THREADS);
    let pool = rayon::ThreadPoolBuilder::new().num_threads(threads);
    // On the CPU, the thread that receives a request also computes, which saves two wake-ups per
    // round.
    let pool = if options.gpu.is_some() { pool } else { pool.use_current_thread() };
    pool.thread_name(|index| format!("compute-{index}"))
        .build_global()
        .map_err(|error| io::Error::other(format!("cannot start its threads: {error}")))?;
    let file = Mutex::new(Some(server.receive_file()?));
    let loaded = OnceLock::new();
    let work = |request: Request| match loaded.get() {
        Some(model) => run_round(model, &options.normalization, request),
        None => {
            let LoadRequest { range, digest, measurements } =
                dlc_types::decode(&request.message).map_err(|_| SandboxError::MalformedMessage)?;
            let file = file.lock().take().expect("the node ends a runner whose load has failed");
            let weights = WeightsFile::new(file, range).with_digest(digest);
            let model = load(Load { weights, measurements })?;
            let model = loaded.get_or_init(|| model);
            Ok(dlc_types::encode(&(model.readiness(), model.measurements())))
        }
    };
    // While a GPU computes one request, the images of the next request are converted and
    // uploaded.
    if options.gpu.is_some() { server.serve_overlapping(work) } else { server.serve(work) }
}

fn run_round(
    model: &impl Model,
    normalization: &Normalization,
    Request { message, mut shared }: Request,
) -> Result<Vec<u8>, BackendError> {
    let round: Round = dlc_types::decode(&message).map_err(|_| SandboxError::MalformedMessage)?;
    let mut list = Vec::with_capacity(round.images.len());
    for &(layout, length) in &round.images {
        let bytes = shared.split_off(..length).ok_or(SandboxError::MalformedMessage)?;
        list.push(InputImage { layout, bytes: bytes.into() });
    }
    let images = Images { list: &list, normalization };
    let names: Vec<&str> = round.outputs.iter().map(String::as_str).collect();
    Ok(match round.response {
        Response::Tensors => outputs::encode(&model.run(images, &names)?),
        Response::Time => dlc_types::encode(&model.time(images, &names)?),
    })
}
