//! Decides whether bfloat16 is faster on this machine.
//!
//! A processor's flags cannot decide that. With AVX-512's bfloat16 instructions but without AMX,
//! ResNet-50 has been measured at 0.69 times its rate in float32.

use std::time::Duration;

use dlc_model::backend::{BackendError, Bfloat16Obstacle, Runtime};
use dlc_model::manifest::Manifest;
use dlc_os::compute_threads;
use dlc_os::processor::Bfloat16Support;

use crate::agreement::test_image;
use crate::device::DeviceError;
use crate::runner::Runner;

const POLICY_VARIABLE: &str = "DLC_BFLOAT16";
/// The smallest speedup that is worth a change of the rows, and that noise cannot explain.
const SPEEDUP_MIN: f64 = 1.25;
/// The most images per thread in one timed request.
const IMAGES_PER_THREAD_MAX: usize = 4;
/// The most input values per thread in one timed request, unless a single image has more.
const VALUES_PER_THREAD_MAX: usize = 640 << 10;
const TURNS_MAX: usize = 5;
/// No further turn begins once the timing has taken this much CPU time per thread.
const TIMING_BUDGET: Duration = Duration::from_secs(1);

/// When a node tries bfloat16 for a job with `--precision half`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bfloat16Policy {
    IfFaster,
    /// Even if it is slower, so that a processor without AMX can test the arithmetic.
    Always,
}

impl Bfloat16Policy {
    pub(crate) fn from_environment() -> Result<Bfloat16Policy, DeviceError> {
        match &*std::env::var_os(POLICY_VARIABLE).unwrap_or_default().to_string_lossy() {
            "" => Ok(Bfloat16Policy::IfFaster),
            "always" => Ok(Bfloat16Policy::Always),
            other => Err(DeviceError::Bfloat16Policy(other.into())),
        }
    }

    /// Fails if the processor alone rules out bfloat16 in `runtime`, so that nothing need be
    /// loaded.
    pub(crate) fn check_processor(self, runtime: Runtime) -> Result<(), Bfloat16Obstacle> {
        let support = Bfloat16Support::of_this_machine();
        if self == Bfloat16Policy::IfFaster && support < Bfloat16Support::Vector {
            return Err(Bfloat16Obstacle::NoInstructions);
        }
        // libtorch emulates bfloat16 on any processor.
        let has_avx512 = cfg!(target_arch = "x86_64") && support >= Bfloat16Support::Emulated;
        if runtime == Runtime::OpenVino && !has_avx512 {
            return Err(Bfloat16Obstacle::NoAvx512);
        }
        Ok(())
    }

    /// Fails unless the runner `bfloat16` is fast enough. Returns its speedup, if that was
    /// measured.
    pub(crate) fn check_speed(
        self,
        float32: &Runner,
        bfloat16: &Runner,
        manifest: &Manifest,
    ) -> Result<Option<f64>, Bfloat16Obstacle> {
        if self == Bfloat16Policy::Always {
            return Ok(None);
        }
        match measure_speedup(float32, bfloat16, manifest)? {
            speedup if speedup >= SPEEDUP_MIN => Ok(Some(speedup)),
            speedup => Err(Bfloat16Obstacle::NotFaster(speedup)),
        }
    }
}

/// Runs the test image on both runners in turns, and returns the ratio of their best times. These
/// are CPU times, because another job may be using the cores, or even the runner `float32`.
fn measure_speedup(
    float32: &Runner,
    bfloat16: &Runner,
    manifest: &Manifest,
) -> Result<f64, BackendError> {
    let threads = compute_threads::count();
    let per_thread = (VALUES_PER_THREAD_MAX / manifest.input.len()).clamp(1, IMAGES_PER_THREAD_MAX);
    let image = test_image(&manifest.input);
    let images = vec![image.borrowed(); (per_thread * threads).min(float32.readiness.round_images)];
    // Both runtimes compute the whole graph anyway, and all outputs could take too much memory.
    let smallest = manifest.outputs.iter().min_by_key(|output| output.length().unwrap_or(u64::MAX));
    let names = [smallest.expect("a manifest has an output").name.as_str()];
    // The first request compiles kernels for its batch sizes.
    let mut spent = bfloat16.time(&images, &names)?;
    let mut best_times = [Duration::MAX; 2];
    for _ in 0..TURNS_MAX {
        for (runner, best) in [float32, bfloat16].into_iter().zip(&mut best_times) {
            let time = runner.time(&images, &names)?;
            *best = time.min(*best);
            spent = spent.saturating_add(time);
        }
        if spent >= TIMING_BUDGET * threads as u32 {
            break;
        }
    }
    Ok(best_times[0].div_duration_f64(best_times[1]))
}
