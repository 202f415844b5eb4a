//! Compares a candidate's speed with its baseline's speed on the same processor.

use std::time::Duration;

use dlc_model::backend::{BackendError, Execution, Obstacle, Processor, Timing};
use dlc_model::manifest::Manifest;
use dlc_os::compute_threads;

use crate::runner::Runner;
use crate::test_image::test_image;

/// The smallest speedup of 16 bits that is worth a change of the rows, and that noise cannot
/// explain.
const HALF_SPEEDUP_MIN: f64 = 1.25;
/// A rewritten graph in float32 is used unless it is clearly slower.
const FLOAT32_SPEEDUP_MIN: f64 = 0.9;
/// The most images per thread in one timed request on the CPU.
const IMAGES_PER_THREAD_MAX: usize = 4;
/// The most input values per thread in one timed request, unless a single image has more.
const VALUES_PER_THREAD_MAX: usize = 640 << 10;
const TURNS_MAX: usize = 5;
/// No further turn begins once the timing has taken this long, on each thread or on the GPU.
const TIMING_BUDGET: Duration = Duration::from_millis(700);

/// Runs the test image on both runners in turns, and compares their best times. On the CPU these
/// are CPU times, because another job may be using the cores, or even the runner `baseline`.
pub(crate) fn measure(
    baseline: &Runner,
    candidate: &Runner,
    manifest: &Manifest,
) -> Result<Timing, BackendError> {
    let threads = compute_threads::count();
    let per_thread = (VALUES_PER_THREAD_MAX / manifest.input.len()).clamp(1, IMAGES_PER_THREAD_MAX);
    let (images_max, budget) = match candidate.execution.processor {
        Processor::Cpu => (per_thread * threads, TIMING_BUDGET * threads as u32),
        Processor::Gpu => (usize::MAX, TIMING_BUDGET),
    };
    let image = test_image(&manifest.input);
    // Both runtimes compute the whole graph anyway, and all outputs could take too much memory.
    let smallest = manifest.outputs.iter().min_by_key(|output| output.length().unwrap_or(u64::MAX));
    let names = [smallest.expect("a manifest has an output").name.as_str()];
    // On a GPU, only one of the two may have found room for the planner's batch.
    let count = |runner: &Runner| runner.readiness.round_images.min(images_max);
    let time = |runner: &Runner| runner.time(&vec![image.borrowed(); count(runner)], &names);
    // The first request compiles kernels for its batch sizes.
    let mut spent = time(candidate)?;
    let mut best_rates = [0.0; 2];
    for _ in 0..TURNS_MAX {
        for (runner, best) in [baseline, candidate].into_iter().zip(&mut best_rates) {
            let time = time(runner)?.max(Duration::from_nanos(1));
            *best = f64::max(*best, count(runner) as f64 / time.as_secs_f64());
            spent = spent.saturating_add(time);
        }
        if spent >= budget {
            break;
        }
    }
    let [baseline_rate, images_per_second] = best_rates;
    Ok(Timing { speedup: images_per_second / baseline_rate, images_per_second })
}

/// Fails unless `timing` shows that the candidate `execution` is worth using.
pub(crate) fn check(execution: Execution, timing: Timing) -> Result<Timing, Obstacle> {
    let speedup_min = if execution.is_half() { HALF_SPEEDUP_MIN } else { FLOAT32_SPEEDUP_MIN };
    if timing.speedup < speedup_min {
        return Err(Obstacle::NotFaster(execution, timing.speedup));
    }
    Ok(timing)
}
