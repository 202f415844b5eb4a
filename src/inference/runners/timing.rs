//! Compares the speed of an execution in 16 bits with that of float32 on the same processor.

use std::time::Duration;

use dlc_model::backend::{BackendError, Processor, Timing};
use dlc_model::manifest::Manifest;
use dlc_os::compute_threads;

use crate::runner::Runner;
use crate::test_image::test_image;

/// The smallest speedup that is worth a change of the rows, and that noise cannot explain.
pub(crate) const SPEEDUP_MIN: f64 = 1.25;
/// The most images per thread in one timed request on the CPU.
const IMAGES_PER_THREAD_MAX: usize = 4;
/// The most input values per thread in one timed request, unless a single image has more.
const VALUES_PER_THREAD_MAX: usize = 640 << 10;
const TURNS_MAX: usize = 5;
/// No further turn begins once the timing has taken this long, on each thread or on the GPU.
const TIMING_BUDGET: Duration = Duration::from_millis(700);

/// Runs the test image on both runners in turns, and compares their best times. On the CPU these
/// are CPU times, because another job may be using the cores, or even the runner `float32`.
pub(crate) fn measure(
    float32: &Runner,
    half: &Runner,
    manifest: &Manifest,
) -> Result<Timing, BackendError> {
    let threads = compute_threads::count();
    let per_thread = (VALUES_PER_THREAD_MAX / manifest.input.len()).clamp(1, IMAGES_PER_THREAD_MAX);
    let (count, budget) = match half.execution.processor {
        Processor::Cpu => (per_thread * threads, TIMING_BUDGET * threads as u32),
        Processor::Gpu => (half.readiness.round_images, TIMING_BUDGET),
    };
    let image = test_image(&manifest.input);
    let images = vec![image.borrowed(); count.min(float32.readiness.round_images)];
    // Both runtimes compute the whole graph anyway, and all outputs could take too much memory.
    let smallest = manifest.outputs.iter().min_by_key(|output| output.length().unwrap_or(u64::MAX));
    let names = [smallest.expect("a manifest has an output").name.as_str()];
    // The first request compiles kernels for its batch sizes.
    let mut spent = half.time(&images, &names)?;
    let mut best_times = [Duration::MAX; 2];
    for _ in 0..TURNS_MAX {
        for (runner, best) in [float32, half].into_iter().zip(&mut best_times) {
            let time = runner.time(&images, &names)?;
            *best = time.min(*best).max(Duration::from_nanos(1));
            spent = spent.saturating_add(time);
        }
        if spent >= budget {
            break;
        }
    }
    let [float32_time, half_time] = best_times;
    Ok(Timing {
        speedup: float32_time.div_duration_f64(half_time),
        images_per_second: images.len() as f64 / half_time.as_secs_f64(),
    })
}
