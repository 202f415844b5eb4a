//! Simulated NVIDIA GPUs: builds `simulated_gpu.c` in place of the libraries of
//! `make gpu-libraries`.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::root;

const ONNX_RUNTIME: &str = "libonnxruntime.so";
const OTHER_LIBRARIES: [&str; 7] = [
    "libcuda.so",
    "libcuda.so.1",
    "libcudart.so.13",
    "libcublas.so.13",
    "libcurand.so.10",
    "libcudnn.so.9",
    "libonnxruntime_providers_cuda.so",
];

/// The GPUs of one machine.
#[derive(Clone, Copy)]
pub struct SimulatedGpus {
    /// The number of GPUs.
    pub count: usize,
    /// How many of the first GPUs have the compute capability 7.0, and run no kernel.
    pub old_count: usize,
    /// The newest CUDA that the driver supports, such as 13,000 for 13.0.
    pub driver_version: u32,
    /// The free memory that the driver reports for each GPU.
    pub free_bytes: u64,
    /// The seconds that a GPU takes per image in float32.
    pub image_seconds: f64,
    /// How many times as fast float16 is.
    pub half_speedup: f64,
    /// The largest batch that fits into a GPU's memory.
    pub batch_max: usize,
    /// The number of model runs in a process after which only a single image fits into GPU memory.
    pub roomy_runs: u32,
    /// The factor by which the last GPU multiplies the first output. Any value but 1 is wrong.
    pub factor: f32,
}

impl SimulatedGpus {
    /// A single GPU that gives correct results and adds no latency.
    pub const ONE: SimulatedGpus = SimulatedGpus {
        count: 1,
        old_count: 0,
        driver_version: 13_000,
        free_bytes: 80 << 30,
        image_seconds: 0.0,
        half_speedup: 4.0,
        batch_max: 1_024,
        roomy_runs: u32::MAX,
        factor: 1.0,
    };

    /// Builds the libraries in the new directory `dir`, and makes the node of `command` use them.
    pub fn attach(self, command: &mut Command, dir: &Path) {
        let libraries = dir.join("cuda");
        std::fs::create_dir_all(&libraries).expect("create the directory");
        let real = std::env::var_os("ONNXRUNTIME").expect(".cargo/config.toml sets ONNXRUNTIME");
        let real = PathBuf::from(real).join("lib").join(ONNX_RUNTIME);
        let mut compiler = Command::new("cc");
        compiler.args(["-std=gnu17", "-Wall", "-shared", "-fPIC", "-o"]);
        compiler
            .arg(libraries.join(ONNX_RUNTIME))
            .arg(root().join("tests/support/simulated_gpu.c"));
        compiler.args([
            format!("-DREAL_LIBRARY={real:?}"),
            format!("-DGPUS={}", self.count),
            format!("-DIMAGE_SECONDS={}", self.image_seconds),
            format!("-DOLD_GPUS={}", self.old_count),
            format!("-DDRIVER_VERSION={}", self.driver_version),
            format!("-DFREE_BYTES={}", self.free_bytes),
            format!("-DHALF_SPEEDUP={}", self.half_speedup),
            format!("-DBATCH_MAX={}", self.batch_max),
            format!("-DROOMY_RUNS={}", self.roomy_runs),
            format!("-DFACTOR={}", self.factor),
        ]);
        assert!(compiler.status().expect("`cc` is installed").success(), "{compiler:?}");
        for name in OTHER_LIBRARIES {
            symlink(ONNX_RUNTIME, libraries.join(name)).expect("create the link");
        }
        command.env("DLC_GPU_LIBRARIES", dir).env("DLC_DEVICE", "cuda");
    }
}
