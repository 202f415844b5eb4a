//! One very large job over a share on three nodes, with a model that costs nothing. Checks every
//! row, and that neither the memory nor the rate depends on the size of the job.
//!
//! `LABELS` and `EMBEDDINGS` set the numbers of inputs, in multiples of 1,000.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Instant;

use dlc_client::{Client, jobs};
use dlc_model::postprocess::{classification, embedding};
use dlc_protocol::results::Row;
use dlc_protocol::types::JobId;
use image::{Rgb, RgbImage};
use test_support::Cluster;
use test_support::measurements::{env_number, memory_kib, record};
use test_support::onnx::{columns, file, graph, node, value};

/// The number of distinct images. Every directory of a job links to all of them.
pub const IMAGES: usize = 1_000;
/// Their width and height in pixels. With three channels, that makes an embedding of 768 values.
const SIDE: u32 = 16;
const BASELINE_INPUTS: usize = 100_000;
const BATCH: &str = "1000";

/// What a job computes.
struct Output {
    name: &'static str,
    model: &'static str,
    options: &'static [&'static str],
    /// Returns whether a row belongs to the image with this number.
    is_right: fn(&Row, usize) -> bool,
}

const LABELS: Output = Output {
    name: "labels",
    model: "columns.onnx",
    options: &[],
    is_right: |row, image| {
        let best = classification::prediction(&row.outcome).ok().flatten();
        best.is_some_and(|(label, _)| label == column(image).to_string())
    },
};

const EMBEDDINGS: Output = Output {
    name: "embeddings",
    model: "pixels.onnx",
    options: &["--embeddings"],
    is_right: |row, image| {
        let Ok(embedding) = embedding::of_row(&row.outcome) else { return false };
        let brightest = embedding.into_iter().enumerate().max_by(|a, b| a.1.total_cmp(&b.1));
        brightest.is_some_and(|(position, _)| position == image % (3 * SIDE * SIDE) as usize)
    },
};

pub fn measure(dir: &Path) {
    let share = dir.join("share");
    write_images(&share.join("images"));
    let mut cluster = Cluster::without_models(&dir.join("large"));
    write_models(&cluster.dir);
    for name in ["n1", "n2", "n3"] {
        let arguments = ["--join", "--share", &share.to_string_lossy()];
        cluster.start_with(name, &arguments).expect("start the node");
    }
    cluster.wait_for_voters();
    let sizes = [env_number("LABELS", 10_000_000), env_number("EMBEDDINGS", 500_000)];
    for (output, inputs) in [LABELS, EMBEDDINGS].iter().zip(sizes) {
        // The first job loads the model.
        let [_, baseline, rate] = [10 * IMAGES, BASELINE_INPUTS, inputs]
            .map(|inputs| run_job(&cluster, output, &link_images(&share, inputs), inputs));
        let id = format!("jobs.large.{}", output.name);
        record(&format!("{id}.rate"), rate, "images/s");
        record(&format!("{id}.baseline"), baseline, "images/s");
        let peak = |node: &test_support::Process| memory_kib(&node.child.id().to_string(), "VmHWM");
        let megabytes = cluster.nodes.values().map(peak).max().unwrap_or(0) * 1_024 / 1_000_000;
        record(&format!("{id}.memory"), megabytes as f64, "MB");
    }
    println!("this process has read all rows with {} MB", memory_kib("self", "VmHWM") / 1_000);
}

/// Runs a job and checks its rows. Returns its rate from the submission to the end, in inputs/s.
fn run_job(cluster: &Cluster, output: &Output, root: &Path, inputs: usize) -> f64 {
    let mut client = Client::new(cluster.nodes["n1"].addr, test_support::keyring());
    let command = ["infer", output.model, &root.to_string_lossy(), BATCH];
    let submitted = cluster.json("n1", &[&command, output.options].concat());
    let job = JobId(submitted["job"].as_u64().expect("a job id"));
    let started = Instant::now();
    jobs::wait(&mut client, job).expect("the job ends");
    let rate = inputs as f64 / started.elapsed().as_secs_f64();
    let started = Instant::now();
    let mut count = 0;
    for row in jobs::results(&mut client, job).expect("the job has results").rows {
        let row = row.expect("a row");
        let image = count % IMAGES;
        assert_eq!(row.file, format!("{}/{image}.png", count / IMAGES));
        assert!((output.is_right)(&row, image), "{row:?}");
        count += 1;
    }
    assert_eq!(count, inputs);
    let seconds = started.elapsed().as_secs_f64();
    println!("{inputs} {}: {rate:.0} inputs/s; all rows read in {seconds:.1} s", output.name);
    rate
}

/// Returns the brightest column of the image with this number.
fn column(image: usize) -> u32 {
    image as u32 % SIDE
}

/// Writes images with a single bright value, whose position and level make them distinct.
pub fn write_images(dir: &Path) {
    std::fs::create_dir_all(dir).expect("create the directory");
    let values = 3 * SIDE * SIDE;
    for number in 0..IMAGES as u32 {
        let position = number % values;
        let mut color = [0; 3];
        color[(position / (SIDE * SIDE)) as usize] = 255 - (number / values) as u8;
        let mut image = RgbImage::new(SIDE, SIDE);
        image.put_pixel(column(number as usize), position / SIDE % SIDE, Rgb(color));
        image.save(dir.join(format!("{number}.png"))).expect("write the image");
    }
}

/// Writes a model whose label is the brightest column, and one whose embedding is the pixels.
pub fn write_models(dir: &Path) {
    let side = i64::from(SIDE);
    let pixels = graph(
        &[node("Flatten", &["image"], &["features"], &[])],
        &[],
        &[value("image", 1, &[-1, 3, side, side])],
        &[value("features", 1, &[-1, 3 * side * side])],
    );
    std::fs::write(dir.join(LABELS.model), columns(3, side)).expect("write the model");
    std::fs::write(dir.join(EMBEDDINGS.model), file(pixels)).expect("write the model");
    let settings = format!(r#"{{"size": {SIDE}, "do_normalize": false}}"#);
    std::fs::write(dir.join("preprocessor_config.json"), settings).expect("write the settings");
}

/// Returns a directory with `inputs` images, in subdirectories that are links.
pub fn link_images(share: &Path, inputs: usize) -> PathBuf {
    let root = share.join(inputs.to_string());
    if std::fs::create_dir(&root).is_ok() {
        for number in 0..inputs / IMAGES {
            symlink("../images", root.join(number.to_string())).expect("create the link");
        }
    }
    root
}
