//! Runs LeNet and ResNet-50 on libtorch, on the lanes of the CPU or on a GPU. Preprocessed images in, probabilities out.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Result, anyhow};
use dlc_model::backend::Network;
use dlc_model::manifest::{Architecture, Input, Manifest};
use dlc_util::process::LIBRARIES;
use rayon::prelude::*;
use tch::{Cuda, Device, Kind, TchError, Tensor};

use crate::error::torch_error;
use crate::layers::Layer;
use crate::lenet::LeNet;
use crate::resnet50::ResNet50;
use crate::weights::Weights;

/// Images that keep a GPU busy.
const GPU_IMAGES: u16 = 32;

/// The layers of a network.
pub(super) trait Module: Send {
    /// Computes the embeddings of a batch: the inputs of the last layer.
    ///
    /// *Shape*: `[images, channels, height, width]` to `[images, dimensions]`, in the number type
    /// of the weights.
    ///
    /// *Errors*: the batch does not fit into memory.
    fn embed(&self, images: &Tensor) -> Result<Tensor, TchError>;

    /// The last layer, which turns embeddings into logits.
    fn head(&self) -> &Layer;

    /// Computes the logits of a batch, `[images, labels]`.
    fn forward(&self, images: &Tensor) -> Result<Tensor, TchError> {
        self.head().linear(&self.embed(images)?)
    }

    /// Images that a lane computes together, at most. They share the fixed cost of each operator, but their maps
    /// should fit into the cache.
    fn images_together(&self) -> usize;
}

#[derive(Clone, Copy)]
enum Output {
    Probabilities,
    Embeddings,
}

pub(super) struct Engine {
    input: Input,
    /// The number type and the device of the weights.
    target: (Kind, Device),
    module: Box<dyn Module>,
}

// SAFETY: a loaded network is only read, and libtorch allows several threads to read the same tensors.
unsafe impl Sync for Engine {}

impl Engine {
    /// Loads LeNet or ResNet-50 from a safetensors file. A GPU computes in 16-bit floats.
    pub(super) fn start(manifest: &Manifest, file: &[u8], device: Device) -> Result<Engine> {
        keep_freed_memory();
        let kind = if device.is_cuda() { Kind::Half } else { Kind::Float };
        Engine::load(manifest, file, (kind, device))
    }

    fn load(manifest: &Manifest, file: &[u8], target: (Kind, Device)) -> Result<Engine> {
        let mut weights = Weights::read(file, target)?;
        let module: Box<dyn Module> = if manifest.architecture == Architecture::Lenet {
            let layer = |name: &str, shape: &[i64]| Layer::take(&mut weights, name, shape);
            Box::new(LeNet::new(layer)?)
        } else {
            Box::new(ResNet50::take(&mut weights)?)
        };
        weights.finish()?;
        Ok(Engine { input: manifest.input, target, module })
    }

    /// Each lane computes parts of the batch with one thread, because that is faster than to compute each operator
    /// with several threads. If there are fewer images than lanes, the operators use all of them.
    fn compute_on_lanes(
        &self,
        pixels: &[f32],
        count: usize,
        output: Output,
    ) -> Result<Vec<Vec<f32>>, TchError> {
        let (lanes, (_, device)) = (lanes(), self.target);
        if count < lanes || device.is_cuda() {
            return self.compute(pixels, lanes, output);
        }
        // The parts are about equal, and each lane gets as many, so that all lanes end together.
        let parts = count.div_ceil(self.module.images_together()).next_multiple_of(lanes);
        let start = |part: usize| part * count / parts * self.input.len();
        // One by one, so that a slow core leaves parts to the others.
        let parts = (0..parts).into_par_iter().with_max_len(1);
        let answers =
            parts.map(|part| self.compute(&pixels[start(part)..start(part + 1)], 1, output));
        Ok(answers.collect::<Result<Vec<_>, _>>()?.concat())
    }

    /// Computes a batch on the calling thread. libtorch's operators may use `threads` threads.
    fn compute(
        &self,
        pixels: &[f32],
        threads: usize,
        output: Output,
    ) -> Result<Vec<Vec<f32>>, TchError> {
        use_threads(threads);
        let Input { channels, height, width, .. } = self.input;
        let shape = [-1, channels.into(), height.into(), width.into()];
        let images = Tensor::f_from_slice(pixels)?.f_view(shape)?;
        let images = images.f_to_dtype_layout(self.target, false, false)?;
        let rows = match output {
            Output::Probabilities => self.module.forward(&images)?.f_softmax(1, Kind::Float)?,
            Output::Embeddings => self.module.embed(&images)?.f_to_kind(Kind::Float)?,
        };
        Vec::try_from(rows.f_to_device(Device::Cpu)?)
    }
}

impl Network for Engine {
    fn classify(&self, pixels: &[f32], count: usize) -> Result<Vec<Vec<f32>>, String> {
        let answers = self.compute_on_lanes(pixels, count, Output::Probabilities);
        answers.map_err(|error| torch_error(error).to_string())
    }

    fn features(&self, pixels: &[f32], count: usize) -> Result<Vec<Vec<f32>>, String> {
        let embeddings = self.compute_on_lanes(pixels, count, Output::Embeddings);
        embeddings.map_err(|error| torch_error(error).to_string())
    }
}

/// Images that a machine with this device computes at once.
pub(super) fn images_at_once(device: Device) -> u16 {
    if device.is_cuda() { GPU_IMAGES } else { lanes().try_into().unwrap_or(u16::MAX) }
}

/// How many threads may compute at once.
pub(super) fn lanes() -> usize {
    rayon::current_num_threads()
}

/// Parses the option `--device auto|cpu|cuda:N`. `auto` is the first GPU that libtorch
/// can use, or the CPU if there is none.
pub(super) fn device(text: &str) -> Result<Device> {
    let unknown = || {
        anyhow!(
            "device {text:?} does not exist: use auto, cpu, or cuda:N with the number of a GPU that libtorch can use"
        )
    };
    match text {
        "cpu" => Ok(Device::Cpu),
        "auto" => {
            let device = Device::cuda_if_available();
            if !device.is_cuda() {
                log::info!("libtorch finds no usable GPU: networks run on the CPU");
            }
            Ok(device)
        }
        _ => {
            let number = text.strip_prefix("cuda:").ok_or_else(unknown)?;
            let number: usize = number.parse().map_err(|_| unknown())?;
            if !Cuda::is_available() || number as i64 >= Cuda::device_count() {
                return Err(unknown());
            }
            Ok(Device::Cuda(number))
        }
    }
}

/// Lets libtorch's operators use `threads` threads, at least 1, if this thread calls them.
pub(super) fn use_threads(threads: usize) {
    let threads = i32::try_from(threads.max(1)).unwrap_or(i32::MAX);
    if tch::get_num_threads() != threads {
        tch::set_num_threads(threads);
    }
}

/// Restarts this process with [`LIBRARIES`], unless the environment has these settings. It executes the
/// same program again, in the same process. Call this first in `main`.
///
/// *Errors*: the program could not be executed again. The process can continue, but is slower.
pub fn restart_with_settings() -> io::Result<()> {
    let is_set = |name: &str| std::env::var_os(name).is_some();
    if LIBRARIES.iter().all(|(name, _)| is_set(name)) {
        return Ok(());
    }
    let mut arguments = std::env::args_os();
    let mut command = Command::new(std::env::current_exe()?);
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    command.args(arguments);
    command.envs(LIBRARIES.into_iter().filter(|(name, _)| !is_set(name)));
    Err(command.exec())
}

/// Makes the allocator keep up to 256 MiB of freed memory for the next batch. Returning
/// it to the system after each batch costs a network of ordinary operators up to a sixth
/// of its speed.
fn keep_freed_memory() {
    #[cfg(target_env = "gnu")]
    {
        const MIB: libc::c_int = 1 << 20;
        // SAFETY: `mallopt` takes two integers, and may be called at any time from any
        // thread.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, 32 * MIB);
            libc::mallopt(libc::M_TRIM_THRESHOLD, 256 * MIB);
            // Other threads than the first have heaps of 64 MiB, and return an empty one in any case without this.
            libc::mallopt(libc::M_TOP_PAD, 64 * MIB);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
