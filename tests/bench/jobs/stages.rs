//! The CPU time per image of each stage of a job, and of the busiest thread.
//!
//! Listing, reading, decoding and resizing run alone, on one thread of this process. The later
//! stages have threads of their own in a node, whose simulated GPU takes no time. Tiny images let
//! that node reach the rate at which a single thread would limit it.

use std::fs;
use std::io::Cursor;
use std::path::Path;
use std::time::Duration;

use dlc_datasets::{Listing, Source};
use dlc_image::{InputSpec, prepare};
use dlc_types::Rng;
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;
use test_support::measurements::record;
use test_support::onnx::{file, graph, integers, node, value};
use test_support::simulated_gpu::SimulatedGpus;
use test_support::{Cluster, Process};

use crate::feed::{input_spec, photographs, write_images};
use crate::slow_bucket;
use crate::thread_times::ThreadTimes;

const PHOTOGRAPHS: usize = 4_000;
const TINY_IMAGES: usize = 60_000;
/// The pixels of a tiny image are an embedding of 768 values.
const TINY_SIDE: u32 = 16;
const SHARDS: usize = 6;
const LATENCY: Duration = Duration::from_millis(5);

fn record_stage(stage: &str, time: Duration, images: usize) {
    record(&format!("jobs.stages.{stage}"), 1e6 * time.as_secs_f64() / images as f64, "µs");
}

/// Returns the CPU time that `work` takes on this thread.
fn cpu_time(work: impl FnOnce()) -> Duration {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("positive");
    let started = now();
    work();
    now() - started
}

fn measure_storage(dir: &Path) {
    let source = Source::local(dir, Default::default()).expect("a directory");
    let mut locators = Vec::new();
    let listing = cpu_time(|| {
        let mut listing = Listing::new(source.clone(), Default::default()).expect("readable");
        while locators.len() < PHOTOGRAPHS {
            let files = listing.next_page().expect("readable").files;
            locators.extend(files.into_iter().map(|file| file.locator.expect("an image")));
        }
    });
    record_stage("listing", listing, PHOTOGRAPHS);
    let reading = cpu_time(|| {
        for chunk in locators.chunks(8) {
            assert!(source.read(chunk).iter().all(Result::is_ok));
        }
    });
    record_stage("reading", reading, PHOTOGRAPHS);
}

fn measure_pixels(photographs: &[Vec<u8>]) {
    let whole = input_spec(235, 224);
    // This crop has the same pixels of a photograph, and needs no resizing.
    let unresized = input_spec(375, 358);
    // At an eighth of the scale, each block is one pixel. Little but entropy decoding is left.
    let eighth = InputSpec { prefers_reduced_scale: true, ..input_spec(8, 1) };
    let mut times = [Duration::ZERO; 3];
    for file in photographs {
        for (time, input) in times.iter_mut().zip([&whole, &unresized, &eighth]) {
            *time += cpu_time(|| drop(prepare(file, input).expect("an image")));
        }
    }
    let [both, decoding, entropy] = times;
    record_stage("decoding", decoding, photographs.len());
    record_stage("entropy", entropy, photographs.len());
    record_stage("resizing", both - decoding, photographs.len());
}

/// Writes a model that takes images with this `side`, and returns 768 of their values.
fn write_model(dir: &Path, side: u32) {
    let stride = (side / TINY_SIDE).into();
    let grid = [integers("kernel_shape", &[1, 1]), integers("strides", &[stride; 2])];
    let nodes = [
        node("MaxPool", &["image"], &["grid"], &grid),
        node("Flatten", &["grid"], &["embedding"], &[]),
    ];
    let input = value("image", 1, &[-1, 3, side.into(), side.into()]);
    let model = file(graph(&nodes, &[], &[input], &[value("embedding", 1, &[-1, 768])]));
    let settings = json!({ "size": side, "image_mean": [0, 0, 0], "image_std": [1, 1, 1] });
    fs::create_dir_all(dir).expect("create a directory");
    fs::write(dir.join("model.onnx"), model).expect("write the model");
    fs::write(dir.join("preprocessor_config.json"), settings.to_string()).expect("written");
}

fn tiny_image(seed: u64) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    let noise = |_, _| image::Rgb([(); 3].map(|()| rng.below(256) as u8));
    let mut png = Cursor::new(Vec::new());
    let image = image::RgbImage::from_fn(TINY_SIDE, TINY_SIDE, noise);
    image.write_to(&mut png, image::ImageFormat::Png).expect("encoded");
    png.into_inner()
}

/// Writes the tiny images into the directory `files`, and as tar archives into `shards`.
fn write_tiny_images(share: &Path) {
    let images = Vec::from_iter((0..1_000).map(tiny_image));
    fs::create_dir(share.join("shards")).expect("create a directory");
    for shard in 0..SHARDS {
        let files = share.join(format!("files/{shard}"));
        write_images(&files, &images, TINY_IMAGES / SHARDS);
        let archive = fs::File::create(share.join(format!("shards/{shard}.tar"))).expect("created");
        let mut builder = tar::Builder::new(std::io::BufWriter::new(archive));
        builder.append_dir_all(shard.to_string(), files).expect("write the shard");
    }
}

fn start_node(dir: &Path, share: &str) -> Cluster {
    let mut cluster = Cluster::without_models(dir);
    let options = ["--join", "--share", share, "--writable", share, "--share", "s3://images"];
    let mut command = cluster.node_command("n1", &options);
    slow_bucket::attach(&mut command, tiny_image(0), LATENCY);
    SimulatedGpus::ONE.attach(&mut command, &dir.join("libraries"));
    let node = Process::start(command, &dir.join("n1.log")).expect("it starts");
    cluster.nodes.insert("n1".into(), node);
    cluster.wait_for_members(1);
    cluster
}

pub fn measure(dir: &Path) {
    let Some(photographs) = photographs() else { return };
    let share = dir.join("stages");
    write_images(&share.join("photographs"), &photographs, PHOTOGRAPHS);
    write_images(&share.join("first"), &photographs, 16);
    write_tiny_images(&share);
    write_model(&share.join("large"), 224);
    write_model(&share.join("tiny"), TINY_SIDE);
    rustix::fs::sync();
    measure_storage(&share.join("photographs"));
    measure_pixels(&photographs);

    let share = share.to_str().expect("UTF-8");
    let cluster = start_node(&dir.join("stages-cluster"), share);
    let run = |model: &str, dataset: &str, table: &str| {
        let model = format!("{share}/{model}/model.onnx");
        let out = format!("{share}/tables/{table}/");
        ThreadTimes::measure(cluster.nodes["n1"].child.id(), || {
            cluster.ok("n1", &["infer", &model, dataset, "--task", "embedding", "--out", &out]);
        })
    };
    // These jobs load the models.
    run("large", &format!("{share}/first"), "first-large");
    run("tiny", &format!("{share}/first"), "first-tiny");
    let record_busiest = |name: &str, times: &ThreadTimes, images| {
        let (thread, time) = times.busiest();
        println!("  the busiest thread is `{thread}`");
        record_stage(&format!("busiest.{name}"), time, images);
    };
    let files = run("tiny", &format!("{share}/files"), "files");
    record_busiest("directory", &files, TINY_IMAGES);
    record_busiest("shards", &run("tiny", &format!("{share}/shards/*.tar"), "shards"), TINY_IMAGES);
    let bucket = run("tiny", &format!("s3://images/{TINY_IMAGES}/"), "bucket");
    record_busiest("bucket", &bucket, TINY_IMAGES);
    let large = run("large", &format!("{share}/photographs"), "photographs");
    record_busiest("photographs", &large, PHOTOGRAPHS);

    // The `infer` threads copy and postprocess, and a tiny image leaves nothing to copy.
    let postprocessing = files.total("infer") / TINY_IMAGES as u32;
    record_stage("copying", large.total("infer") / PHOTOGRAPHS as u32 - postprocessing, 1);
    record_stage("postprocessing", postprocessing, 1);
    record_stage("writing", files.total("part"), TINY_IMAGES);
}
