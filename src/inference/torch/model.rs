//! Runs LeNet or ResNet-50, on the CPU's compute threads or on a GPU.

use std::ffi::c_void;

use dlc_model::backend::BackendError;
use dlc_model::manifest::{Architecture, InputSpec};
use dlc_model::tensor;
use dlc_model::tensor::{EMBEDDING, PROBABILITIES};
use dlc_runners::runner::{Images, Model, OutputBatch, Readiness};
use dlc_types::model::precision::Arithmetic;
use rayon::prelude::*;
use tch::{Cuda, Device, Kind, TchError, Tensor};

use crate::layers::Layer;
use crate::lenet::LeNet;
use crate::module::Module;
use crate::resnet50::ResNet50;
use crate::torch_error;
use crate::weights::Weights;

/// Minimum number of images per thread in a round, which is the batch that all threads compute
/// together. The threads wait for each other at the end of a round, so short rounds waste time.
const ROUND_IMAGES_PER_THREAD_MIN: usize = 8;
const GPU_BATCH_SIZE: usize = 32;
const OUTPUTS: [&str; 2] = [PROBABILITIES, EMBEDDING];

/// A model that runs on libtorch in this process.
pub struct TorchModel {
    input: InputSpec,
    /// The data type and the device of the weights.
    target: (Kind, Device),
    module: Box<dyn Module>,
}

// SAFETY: the weights are never modified after loading, and libtorch allows concurrent reads of a
// tensor.
unsafe impl Sync for TorchModel {}

impl TorchModel {
    /// Loads LeNet or ResNet-50 from a safetensors file, onto the CPU or the `gpu` with this index.
    ///
    /// # Errors
    ///
    /// Fails if the file does not hold exactly the tensors of the architecture.
    pub fn new(
        architecture: Architecture,
        input: InputSpec,
        file: &[u8],
        gpu: Option<u8>,
        arithmetic: Arithmetic,
    ) -> Result<TorchModel, BackendError> {
        retain_freed_memory();
        set_onednn_enabled(architecture != Architecture::Lenet);
        let kind = match arithmetic {
            Arithmetic::Float32 => Kind::Float,
            Arithmetic::Bfloat16 => Kind::BFloat16,
            Arithmetic::Float16 => Kind::Half,
        };
        let device = gpu.map_or(Device::Cpu, |index| Device::Cuda(index.into()));
        TorchModel::load(architecture, input, file, (kind, device))
    }

    fn load(
        architecture: Architecture,
        input: InputSpec,
        file: &[u8],
        target: (Kind, Device),
    ) -> Result<TorchModel, BackendError> {
        let mut weights = Weights::read(file, target)?;
        let module: Box<dyn Module> = if architecture == Architecture::Lenet {
            let layer = |name: &str, shape: &[i64]| Layer::load(&mut weights, name, shape);
            Box::new(LeNet::new(layer)?)
        } else {
            Box::new(ResNet50::load(&mut weights)?)
        };
        weights.finish()?;
        Ok(TorchModel { input, target, module })
    }

    /// Splits a batch across the compute threads, which is faster than intra-op parallelism. Falls
    /// back to the latter if there are fewer images than threads.
    fn compute_parallel(
        &self,
        images: Images,
        outputs: &[&str],
    ) -> Result<Vec<OutputBatch>, TchError> {
        let count = images.list.len();
        let threads = self.module.useful_threads(count).min(rayon::current_num_threads());
        let (_, device) = self.target;
        if count < threads || device.is_cuda() {
            return Ok(vec![self.compute(&images.values(0..count), threads, outputs)?]);
        }
        // Give each thread the same number of near-equal chunks, so that all finish together.
        let chunks = count.div_ceil(self.module.batch_size_max()).next_multiple_of(threads);
        let start = |chunk: usize| chunk * count / chunks;
        // One Rayon job per chunk, so that idle threads can steal work from a slow core.
        let chunks = (0..chunks).into_par_iter().with_max_len(1);
        let chunks = chunks
            .map(|chunk| self.compute(&images.values(start(chunk)..start(chunk + 1)), 1, outputs));
        chunks.collect()
    }

    /// Runs a batch on the calling thread, with up to `threads` intra-op threads.
    fn compute(
        &self,
        pixels: &[f32],
        threads: usize,
        outputs: &[&str],
    ) -> Result<OutputBatch, TchError> {
        set_intra_op_threads(threads);
        let InputSpec { channels, height, width, .. } = self.input;
        let shape = [-1, channels.into(), height.into(), width.into()];
        let batch = Tensor::f_from_slice(pixels)?.f_view(shape)?;
        let batch = batch.f_to_dtype_layout(self.target, false, false)?;
        let embeddings = self.module.embed(&batch)?;
        let count = pixels.len() / self.input.len();
        let mut tensors = Vec::new();
        for name in outputs {
            let output = match *name {
                PROBABILITIES => {
                    self.module.head().linear(&embeddings)?.f_softmax(1, Kind::Float)?
                }
                _ => embeddings.f_to_kind(Kind::Float)?,
            };
            let values = Vec::<f32>::try_from(output.f_to_device(Device::Cpu)?.f_flatten(0, -1)?)?;
            tensors.push(tensor::Tensor::new(vec![count, values.len() / count], values));
        }
        Ok(OutputBatch::new(tensors, count, count).expect("each tensor has a row per image"))
    }
}

impl Model for TorchModel {
    fn run(&self, images: Images, outputs: &[&str]) -> Result<Vec<OutputBatch>, BackendError> {
        if let Some(name) = outputs.iter().find(|name| !OUTPUTS.contains(name)) {
            let known = OUTPUTS.map(String::from).into();
            return Err(BackendError::UnknownOutput { name: name.to_string(), known });
        }
        self.compute_parallel(images, outputs).map_err(torch_error)
    }

    fn readiness(&self) -> Readiness {
        let per_thread = self.module.batch_size_max().max(ROUND_IMAGES_PER_THREAD_MIN);
        let on_cpu = per_thread * rayon::current_num_threads();
        let round_images = if self.target.1.is_cuda() { GPU_BATCH_SIZE } else { on_cpu };
        Readiness { round_images, operators: None }
    }
}

/// Returns the number of GPUs that libtorch can use. This initializes their driver.
pub fn count_gpus() -> u8 {
    Cuda::device_count().try_into().unwrap_or(u8::MAX)
}

/// Sets the number of intra-op threads (at least 1) for operators called from this thread.
pub(super) fn set_intra_op_threads(threads: usize) {
    let threads = i32::try_from(threads.max(1)).unwrap_or(i32::MAX);
    if tch::get_num_threads() != threads {
        tch::set_num_threads(threads);
    }
}

/// Enables or disables oneDNN like `torch.backends.mkldnn.enabled`, which `tch` lacks. oneDNN takes
/// longer to plan one of LeNet's convolutions than libtorch's own code takes to compute it.
fn set_onednn_enabled(is_enabled: bool) {
    unsafe extern "C" {
        #[link_name = "_ZN2at13globalContextEv"]
        fn global_context() -> *mut c_void;
        #[link_name = "_ZN2at7Context20setUserEnabledMkldnnEb"]
        fn set_user_enabled_mkldnn(context: *mut c_void, is_enabled: bool);
    }
    // SAFETY: these are `at::globalContext()` and a method of its result that only stores the flag.
    unsafe { set_user_enabled_mkldnn(global_context(), is_enabled) }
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
