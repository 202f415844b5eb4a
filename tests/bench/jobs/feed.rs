//! How well a node feeds a fast model.
//!
//! The model takes 224 x 224 pixels and costs nothing. The photographs have 500 x 375 pixels.
//! `ROUNDS` defaults to 3.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use dlc_image::prepare;
use dlc_model::manifest::{Filter, InputSpec, Resize};
use image::imageops::FilterType;
use jpeg_encoder::{ColorType, Encoder, SamplingFactor};
use rayon::prelude::*;
use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::measurements::{env_number, median, record};
use test_support::onnx::{file, graph, integers, node, value};
use test_support::simulated_gpu::SimulatedGpus;
use test_support::{Cluster, Process, TIMEOUT, sample_images, wait_until};

const IMAGES: usize = 9_216;
const SHORT_IMAGES: usize = 1_024;
/// The combined throughput of the simulated GPUs, relative to the node's throughput without them.
const GPU_RATE: f64 = 0.7;
const SLOW_NODE_FACTOR: f64 = 30.0;

/// A directory with `free.onnx` and its preprocessing, and the nodes that share it.
struct Rig {
    dir: PathBuf,
    cluster: Cluster,
    /// The directory with the nodes' data.
    _temporary: TempDir,
}

type Setup<'a> = &'a dyn Fn(&mut Command, &Path);

impl Rig {
    /// Starts a new cluster with one node for each of `setups`, and loads the model on all.
    fn start(dir: &Path, setups: &[Setup]) -> Rig {
        let temporary = tempfile::tempdir().expect("create a directory");
        let home = temporary.path();
        let mut cluster = Cluster::without_models(home);
        for (number, setup) in (1..).zip(setups) {
            let name = format!("n{number}");
            let mut command = cluster.node_command(&name, &["--join"]);
            command.arg("--share").arg(dir).env_remove("DLC_LOW_PRIORITY");
            setup(&mut command, &home.join(format!("{name}-libraries")));
            let node = Process::start(command, &home.join(format!("{name}.log")));
            cluster.nodes.insert(name, node.expect("it starts"));
        }
        cluster.wait_for_members(setups.len());
        let rig = Rig { dir: dir.into(), cluster, _temporary: temporary };
        wait_until("all nodes have the model", TIMEOUT, || {
            rig.run("first");
            rig.cluster.json("n1", &["status"])["devices"][setups.len() - 1].is_object()
        });
        rig
    }

    /// Starts a job over a subdirectory, and returns its id.
    fn submit(&self, dataset: &str) -> String {
        let model = self.dir.join("model/free.onnx").display().to_string();
        let path = self.dir.join(dataset).display().to_string();
        self.cluster.json("n1", &["infer", &model, &path])["job"].to_string()
    }

    /// Runs a job over a subdirectory, and returns its statistics.
    fn run(&self, dataset: &str) -> Value {
        let summary = self.cluster.ok("n1", &["wait", &self.submit(dataset)]);
        let mut stats = self.cluster.json("n1", &["job_stats"]);
        let stats = stats["jobs"].as_array_mut().and_then(Vec::pop).expect("a job");
        let sentence = summary.lines().last().unwrap_or_default();
        println!("  {dataset}: {:.0} images/s. {sentence}", rate(&stats));
        stats
    }

    /// Returns the median seconds of a job over the subdirectory `dataset`.
    fn seconds(&self, dataset: &str) -> f64 {
        let seconds = |stats: Value| stats["count"].as_f64().expect("a count") / rate(&stats);
        median((0..env_number("ROUNDS", 3)).map(|_| seconds(self.run(dataset))).collect())
    }

    /// Returns the steady rate in images/s, and the seconds of a long job. The rate comes from the
    /// difference between the long job and a short job, which excludes the startup time.
    fn steady_rate(&self) -> (f64, f64) {
        let long = self.seconds("all");
        ((IMAGES - SHORT_IMAGES) as f64 / (long - self.seconds("short")), long)
    }

    /// Returns the steady rate of two concurrent jobs together, in images/s.
    fn steady_rate_of_two_jobs(&self) -> f64 {
        let [long, short] = ["all", "short"].map(|dataset| {
            let started = Instant::now();
            for job in [self.submit(dataset), self.submit(dataset)] {
                self.cluster.ok("n1", &["wait", &job]);
            }
            started.elapsed().as_secs_f64()
        });
        2.0 * (IMAGES - SHORT_IMAGES) as f64 / (long - short)
    }
}

fn rate(stats: &Value) -> f64 {
    stats["rate_total"].as_f64().expect("a rate")
}

pub fn write_images(dir: &Path, images: &[Vec<u8>], count: usize) {
    fs::create_dir_all(dir).expect("create a directory");
    for (number, image) in (0..count).zip(images.iter().cycle()) {
        fs::write(dir.join(format!("{number}.jpg")), image).expect("write an image");
    }
}

/// Writes the model and the directory `first`, and returns some flower photographs, or `None` if
/// that dataset is missing.
pub fn prepare_directory(dir: &Path) -> Option<Vec<Vec<u8>>> {
    let paths = Some(sample_images(1_000)).filter(|paths| !paths.is_empty())?;
    let flowers = Vec::from_iter(paths.iter().map(|path| fs::read(path).expect("readable")));
    write_images(&dir.join("first"), &flowers, 2);
    let grid = [integers("kernel_shape", &[1, 1]), integers("strides", &[56, 56])];
    let nodes = [
        node("MaxPool", &["image"], &["grid"], &grid),
        node("Flatten", &["grid"], &["logits"], &[]),
    ];
    let input = value("image", 1, &[-1, 3, 224, 224]);
    let model = file(graph(&nodes, &[], &[input], &[value("logits", 1, &[-1, 48])]));
    let settings = json!({
        "size": { "shortest_edge": 235 },
        "crop_size": 224,
        "resample": 3,
        "image_mean": [0.5, 0.5, 0.5],
        "image_std": [0.5, 0.5, 0.5],
    });
    fs::create_dir_all(dir.join("model")).expect("create a directory");
    fs::write(dir.join("model/free.onnx"), model).expect("write the model");
    fs::write(dir.join("model/preprocessor_config.json"), settings.to_string()).expect("written");
    Some(flowers)
}

/// Returns the large flower photographs as JPEGs of 500 x 375 pixels and quality 95, or `None` if
/// that dataset is missing.
pub fn photographs() -> Option<Vec<Vec<u8>>> {
    let convert = |path: PathBuf| {
        let original = image::open(path).expect("an image");
        if original.width() < 500 {
            return None;
        }
        let pixels = original.resize_exact(500, 375, FilterType::CatmullRom).into_rgb8();
        let mut file = Vec::new();
        let mut encoder = Encoder::new(&mut file, 95);
        encoder.set_sampling_factor(SamplingFactor::F_2_2);
        encoder.encode(&pixels, 500, 375, ColorType::Rgb).expect("encoded");
        Some(file)
    };
    let files: Vec<_> = sample_images(1_000).into_par_iter().filter_map(convert).collect();
    Some(files).filter(|files| !files.is_empty())
}

/// Returns the preprocessing that resizes the `shorter` side, and crops a square with this `side`.
pub fn input_spec(shorter: u32, side: u32) -> InputSpec {
    InputSpec {
        channels: 3,
        height: side,
        width: side,
        resize: Some(Resize::Shorter(shorter)),
        filter: Filter::Bicubic,
        ..InputSpec::default()
    }
}

/// Returns the images per second that all cores decode and resize from memory.
fn decoding_rate(images: &[Vec<u8>]) -> f64 {
    let input = input_spec(235, 224);
    let started = Instant::now();
    let decode =
        |number: usize| drop(prepare(&images[number % images.len()], &input).expect("an image"));
    (0..IMAGES).into_par_iter().for_each(decode);
    IMAGES as f64 / started.elapsed().as_secs_f64()
}

fn gpus(count: usize, rate: f64) -> impl Fn(&mut Command, &Path) {
    let gpus = SimulatedGpus { count, image_seconds: count as f64 / rate, ..SimulatedGpus::ONE };
    move |command, dir| gpus.attach(command, dir)
}

pub fn measure(dir: &Path) {
    let Some(files) = prepare_directory(dir).and(photographs()) else { return };
    write_images(&dir.join("all"), &files, IMAGES);
    write_images(&dir.join("short"), &files, SHORT_IMAGES);
    rustix::fs::sync();
    record("jobs.feed.decoding", decoding_rate(&files), "images/s");
    let (node_rate, _) = Rig::start(dir, &[&|_, _| ()]).steady_rate();
    record("jobs.feed.rate", node_rate, "images/s");
    let gpu_rate = GPU_RATE * node_rate;
    let keep_busy = |count| {
        let (rate, seconds) = Rig::start(dir, &[&gpus(count, gpu_rate)]).steady_rate();
        record(&format!("jobs.feed.gpus-{count}.busy"), 100.0 * rate / gpu_rate, "%");
        seconds
    };
    keep_busy(4);
    let alone = keep_busy(1);
    let two_jobs = Rig::start(dir, &[&gpus(1, gpu_rate)]).steady_rate_of_two_jobs();
    record("jobs.feed.two-jobs.busy", 100.0 * two_jobs / gpu_rate, "%");
    let slow = gpus(1, gpu_rate / SLOW_NODE_FACTOR);
    let together = Rig::start(dir, &[&gpus(1, gpu_rate), &slow]).seconds("all");
    record("jobs.feed.slow-node", together / alone, "");
}
