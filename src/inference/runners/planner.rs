//! Decides how a model may run on a machine: on which processor, in which arithmetic, with which
//! graph, and in which batches.
//!
//! The planner only proposes. [`starter`](crate::starter) times a candidate, and the crate
//! `dlc_predictor` checks its rows. The reference, float32 on the CPU, follows the last candidate.

use dlc_model::backend::{Execution, GraphForm, Obstacle, Processor, Runtime};
use dlc_model::manifest::Architecture;
use dlc_os::processor::Bfloat16Support;
use dlc_types::model::precision::{Arithmetic, Precision};

/// The largest batch on a GPU. No model is more than a few percent faster with a larger one.
const BATCH_IMAGES_MAX: usize = 256;
/// The most pixels in a batch on a GPU, which bounds the memory of its activations.
const BATCH_PIXELS_MAX: usize = BATCH_IMAGES_MAX * 224 * 224;
/// The work of a batch for each multiprocessor of a GPU, as pixels times bytes of weights. That
/// gives CLIP ViT-L/14 batches of 128 on an H200, and of 32 on a T4.
const WORK_PER_MULTIPROCESSOR: u64 = 1 << 46;

/// What the planner knows about a machine.
#[derive(Clone, Copy)]
pub(crate) struct Hardware {
    /// The number of multiprocessors of the smallest GPU. `None` if the model can use no GPU.
    pub(crate) gpu_multiprocessors: Option<u32>,
    pub(crate) bfloat16: Bfloat16Support,
    /// Whether `DLC_BFLOAT16=always` asks for bfloat16 even if it is slower.
    pub(crate) forces_bfloat16: bool,
}

/// What the planner knows about a model.
#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) architecture: Architecture,
    pub(crate) weights_bytes: u64,
    /// The number of pixels in the largest input.
    pub(crate) pixels: usize,
}

/// A candidate, and why the machine cannot run it if that is certain.
pub(crate) type Proposal = (Execution, Option<Obstacle>);

/// Lists the candidates, best first.
pub(crate) fn plan(hardware: Hardware, workload: Workload, precision: Precision) -> Vec<Proposal> {
    match (hardware.gpu_multiprocessors, precision) {
        (Some(multiprocessors), _) => plan_for_gpus(multiprocessors, workload, precision),
        (None, Precision::Full) => Vec::new(),
        (None, Precision::Half) => {
            let execution = Execution { arithmetic: Arithmetic::Bfloat16, ..Execution::REFERENCE };
            vec![(execution, bfloat16_obstacle(hardware, workload.architecture))]
        }
    }
}

fn plan_for_gpus(multiprocessors: u32, workload: Workload, precision: Precision) -> Vec<Proposal> {
    let batch_size = Some(batch_size(multiprocessors, workload));
    let on_gpu = |arithmetic, graph| {
        (Execution { processor: Processor::Gpu, arithmetic, graph, batch_size }, None)
    };
    let graphs = match workload.architecture {
        Architecture::Onnx => &[GraphForm::Rewritten, GraphForm::Original][..],
        _ => &[GraphForm::Original],
    };
    let mut proposals = Vec::new();
    if precision == Precision::Half {
        proposals.push(on_gpu(Arithmetic::Float16, graphs[0]));
    }
    proposals.extend(graphs.iter().map(|graph| on_gpu(Arithmetic::Float32, *graph)));
    proposals
}

/// Returns a power of two that fills the GPU, and keeps a batch short. The size is not searched
/// for, because cuDNN plans all its kernels again for each size.
fn batch_size(multiprocessors: u32, Workload { weights_bytes, pixels, .. }: Workload) -> usize {
    let work_per_image = weights_bytes.saturating_mul(pixels as u64).max(1);
    let by_work = WORK_PER_MULTIPROCESSOR * u64::from(multiprocessors) / work_per_image;
    let size = (by_work as usize).min(BATCH_PIXELS_MAX / pixels).clamp(1, BATCH_IMAGES_MAX);
    1 << size.ilog2()
}

/// A processor's flags can only rule bfloat16 out. With AVX-512's bfloat16 instructions but without
/// AMX, ResNet-50 has been measured at 0.69 times its rate in float32.
fn bfloat16_obstacle(hardware: Hardware, architecture: Architecture) -> Option<Obstacle> {
    if !hardware.forces_bfloat16 && hardware.bfloat16 < Bfloat16Support::Vector {
        return Some(Obstacle::NoInstructions);
    }
    // libtorch emulates bfloat16 on any processor.
    let needs_avx512 = Runtime::of(architecture, Arithmetic::Bfloat16) == Runtime::OpenVino;
    let has_avx512 = cfg!(target_arch = "x86_64") && hardware.bfloat16 >= Bfloat16Support::Emulated;
    (needs_avx512 && !has_avx512).then_some(Obstacle::NoAvx512)
}

#[cfg(test)]
mod tests;
