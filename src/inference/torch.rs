//! The libtorch backend, which runs LeNet and ResNet-50 on the CPU's compute threads or on a GPU.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use dlc_model::backend::{Backend, BackendError, ImageOutput, InputTensor, ModelOutput};
use dlc_model::manifest::{Architecture, InputSpec, Manifest};
use dlc_util::process::LIBRARY_ENV;
use rayon::prelude::*;
use tch::{Cuda, Device, Kind, TchError, Tensor};

use crate::error::torch_error;
use crate::layers::Layer;
use crate::lenet::LeNet;
use crate::resnet50::ResNet50;
use crate::weights::Weights;

/// The batch size that saturates a GPU.
const GPU_BATCH_SIZE: u16 = 32;

/// A value of `--device` that names neither the CPU nor a usable GPU.
#[derive(Debug, thiserror::Error)]
#[error(
    "device {name:?} does not exist: use auto, cpu, or cuda:N, where N is the index of a GPU that \
     libtorch can use"
)]
pub struct UnknownDevice {
    /// The rejected value.
    pub(crate) name: String,
}

/// A model architecture: a backbone followed by a linear head.
pub(super) trait Module: Send {
    /// Computes the embeddings of a batch, which are the input of the head.
    ///
    /// Maps `[batch, channels, height, width]` to `[batch, dimensions]`, in the data type of the
    /// weights.
    ///
    /// # Errors
    ///
    /// Fails if the batch does not fit in memory.
    fn embed(&self, images: &Tensor) -> Result<Tensor, TchError>;

    /// Returns the last layer, which maps embeddings to logits.
    fn head(&self) -> &Layer;

    /// Computes the logits of a batch, with the shape `[batch, classes]`.
    fn forward(&self, images: &Tensor) -> Result<Tensor, TchError> {
        self.head().linear(&self.embed(images)?)
    }

    /// Returns the maximum batch size per compute thread. Larger batches amortize the overhead of
    /// each operator, but their activations should fit in the CPU cache.
    fn batch_size_max(&self) -> usize;
}

/// A model that runs on libtorch in this process.
pub(super) struct TorchBackend {
    input: InputSpec,
    /// The data type and the device of the weights.
    target: (Kind, Device),
    module: Box<dyn Module>,
}

// SAFETY: the weights are never modified after loading, and libtorch allows concurrent reads of a
// tensor.
unsafe impl Sync for TorchBackend {}

impl TorchBackend {
    /// Loads LeNet or ResNet-50 from a safetensors file. On a GPU, it uses half precision.
    pub(super) fn start(
        manifest: &Manifest,
        file: &[u8],
        device: Device,
    ) -> Result<TorchBackend, BackendError> {
        retain_freed_memory();
        let kind = if device.is_cuda() { Kind::Half } else { Kind::Float };
        TorchBackend::load(manifest, file, (kind, device))
    }

    fn load(
        manifest: &Manifest,
        file: &[u8],
        target: (Kind, Device),
    ) -> Result<TorchBackend, BackendError> {
        let mut weights = Weights::read(file, target)?;
        let module: Box<dyn Module> = if manifest.architecture == Architecture::Lenet {
            let layer = |name: &str, shape: &[i64]| Layer::load(&mut weights, name, shape);
            Box::new(LeNet::new(layer)?)
        } else {
            Box::new(ResNet50::load(&mut weights)?)
        };
        weights.finish()?;
        Ok(TorchBackend { input: manifest.input, target, module })
    }

    /// Splits a batch across the compute threads, which is faster than intra-op parallelism. Falls
    /// back to the latter if there are fewer images than threads.
    fn compute_parallel(
        &self,
        images: &[InputTensor],
        output: ModelOutput,
    ) -> Result<Vec<ImageOutput>, TchError> {
        let count = images.len();
        let threads = compute_threads();
        let (_, device) = self.target;
        if count < threads || device.is_cuda() {
            return self.compute(images, threads, output);
        }
        // Give each thread the same number of near-equal chunks, so that all finish together.
        let chunks = count.div_ceil(self.module.batch_size_max()).next_multiple_of(threads);
        let start = |chunk: usize| chunk * count / chunks;
        // One Rayon job per chunk, so that idle threads can steal work from a slow core.
        let chunks = (0..chunks).into_par_iter().with_max_len(1);
        let outputs =
            chunks.map(|chunk| self.compute(&images[start(chunk)..start(chunk + 1)], 1, output));
        Ok(outputs.collect::<Result<Vec<_>, _>>()?.concat())
    }

    /// Runs a batch on the calling thread, with up to `threads` intra-op threads.
    fn compute(
        &self,
        images: &[InputTensor],
        threads: usize,
        output: ModelOutput,
    ) -> Result<Vec<ImageOutput>, TchError> {
        set_intra_op_threads(threads);
        let InputSpec { channels, height, width, .. } = self.input;
        let shape = [-1, channels.into(), height.into(), width.into()];
        let batch = Tensor::f_from_slice(&images.concat())?.f_view(shape)?;
        let batch = batch.f_to_dtype_layout(self.target, false, false)?;
        let embeddings = self.module.embed(&batch)?;
        let rows = |tensor: Tensor| Vec::<Vec<f32>>::try_from(tensor.f_to_device(Device::Cpu)?);
        output.collect(
            images.len(),
            || rows(self.module.head().linear(&embeddings)?.f_softmax(1, Kind::Float)?),
            || rows(embeddings.f_to_kind(Kind::Float)?),
        )
    }
}

impl Backend for TorchBackend {
    fn run(
        &self,
        images: &[InputTensor],
        output: ModelOutput,
    ) -> Result<Vec<ImageOutput>, BackendError> {
        self.compute_parallel(images, output).map_err(torch_error)
    }
}

/// Returns the number of images that this machine processes in parallel on `device`.
pub(super) fn parallelism(device: Device) -> u16 {
    if device.is_cuda() { GPU_BATCH_SIZE } else { compute_threads().try_into().unwrap_or(u16::MAX) }
}

/// Returns the size of the current Rayon thread pool, which runs all inference.
pub(super) fn compute_threads() -> usize {
    rayon::current_num_threads()
}

/// Parses `--device auto|cpu|cuda:N`. `auto` selects the first GPU that libtorch can use, or else
/// the CPU.
pub(super) fn device(text: &str) -> Result<Device, UnknownDevice> {
    let unknown = || UnknownDevice { name: text.into() };
    match text {
        "cpu" => Ok(Device::Cpu),
        "auto" => {
            let device = Device::cuda_if_available();
            if !device.is_cuda() {
                log::info!("libtorch found no usable GPU: models will run on the CPU");
            }
            Ok(device)
        }
        _ => {
            let index = text.strip_prefix("cuda:").ok_or_else(unknown)?;
            let index: usize = index.parse().map_err(|_| unknown())?;
            if !Cuda::is_available() || index as i64 >= Cuda::device_count() {
                return Err(unknown());
            }
            Ok(Device::Cuda(index))
        }
    }
}

/// Sets the number of intra-op threads (at least 1) for operators called from this thread.
pub(super) fn set_intra_op_threads(threads: usize) {
    let threads = i32::try_from(threads.max(1)).unwrap_or(i32::MAX);
    if tch::get_num_threads() != threads {
        tch::set_num_threads(threads);
    }
}

/// Re-executes this program with the variables in [`LIBRARY_ENV`], unless they are all set already.
/// Call this early in `main`, before starting any thread.
///
/// # Errors
///
/// Fails if `exec` fails. The process can continue, but inference is slower.
pub fn reexec_with_library_env() -> io::Result<()> {
    let is_set = |name: &str| std::env::var_os(name).is_some();
    if LIBRARY_ENV.iter().all(|(name, _)| is_set(name)) {
        return Ok(());
    }
    let mut arguments = std::env::args_os();
    let mut command = Command::new(std::env::current_exe()?);
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    command.args(arguments);
    command.envs(LIBRARY_ENV.into_iter().filter(|(name, _)| !is_set(name)));
    Err(command.exec())
}

/// Makes glibc's allocator retain up to 256 MiB of freed memory for the next batch. Returning it to
/// the kernel after each batch costs up to a sixth of the throughput.
fn retain_freed_memory() {
    #[cfg(target_env = "gnu")]
    {
        const MIB: libc::c_int = 1 << 20;
        // SAFETY: `mallopt` takes two integers and is thread-safe.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, 32 * MIB);
            libc::mallopt(libc::M_TRIM_THRESHOLD, 256 * MIB);
            // Without this, threads other than the main one unmap each empty 64 MiB heap regardless
            // of the trim threshold.
            libc::mallopt(libc::M_TOP_PAD, 64 * MIB);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
