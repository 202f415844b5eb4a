//! Three models in one job with `--also`, compared with a job for each model.
//!
//! The time is that from the command to the table, on a node that has loaded the models. `ROUNDS`
//! defaults to 3.

use std::fs;
use std::path::Path;
use std::time::Instant;

use serde_json::json;
use test_support::measurements::{env_number, median, record};
use test_support::{Cluster, dlc_command};

use crate::feed::{prepare_directory, write_images};

const HUB_MODELS: [&str; 3] =
    ["facebook/dinov2-small", "microsoft/resnet-50", "timm/resnet18.a1_in1k"];
const HUB_IMAGES: usize = 160;
const FREE_IMAGES: usize = 6_000;

/// Returns the seconds that one job of all these `models` takes.
fn time_job(cluster: &Cluster, models: &[&str], dataset: &Path) -> f64 {
    let arguments = ["infer", models[0], &dataset.to_string_lossy(), "--out", "rows.parquet"];
    let mut command = dlc_command(cluster.nodes["n1"].addr, &cluster.dir, &arguments);
    for (number, model) in models.iter().enumerate().skip(1) {
        command.arg(format!("--also=model_{number}={model}"));
    }
    let started = Instant::now();
    let output = command.output().expect("`dlc` starts");
    let seconds = started.elapsed().as_secs_f64();
    assert!(output.status.success(), "{output:?}");
    fs::remove_file(cluster.dir.join("rows.parquet")).expect("delete the table");
    seconds
}

/// Returns the time of one job, relative to the time of separate jobs.
fn compare(cluster: &Cluster, models: &[&str], dataset: &Path) -> f64 {
    time_job(cluster, models, &dataset.with_file_name("first"));
    let mut ratios = Vec::new();
    for _ in 0..env_number("ROUNDS", 3) {
        let separate: f64 = models.iter().map(|model| time_job(cluster, &[model], dataset)).sum();
        let together = time_job(cluster, models, dataset);
        println!("  {together:.1} s in one job, and {separate:.1} s in separate jobs");
        ratios.push(together / separate);
    }
    median(ratios)
}

/// Copies the model that costs nothing. With its own `mean`, the copy needs a runner of its own.
fn copy_free_model(share: &Path, mean: f64) -> String {
    let copy = share.join(format!("free-{mean}"));
    fs::create_dir(&copy).expect("create a directory");
    fs::copy(share.join("model/free.onnx"), copy.join("model.onnx")).expect("copy the model");
    let settings = json!({
        "size": { "shortest_edge": 235 },
        "crop_size": 224,
        "resample": 3,
        "image_mean": [mean, mean, mean],
        "image_std": [0.5, 0.5, 0.5],
    });
    fs::write(copy.join("preprocessor_config.json"), settings.to_string()).expect("written");
    copy.display().to_string()
}

pub fn measure(dir: &Path) {
    let share = dir.join("share");
    let Some(flowers) = prepare_directory(&share) else { return };
    write_images(&share.join("many"), &flowers, FREE_IMAGES);
    write_images(&share.join("few"), &flowers, HUB_IMAGES);
    let mut cluster = Cluster::without_models(&dir.join("cluster"));
    cluster.start_with("n1", &["--join", "--share", &share.to_string_lossy()]).expect("it starts");
    cluster.wait_for_members(1);

    let free = [0.4, 0.5, 0.6].map(|mean| copy_free_model(&share, mean));
    let free = free.each_ref().map(String::as_str);
    record("jobs.also.free", compare(&cluster, &free, &share.join("many")), "");
    record("jobs.also.hub", compare(&cluster, &HUB_MODELS, &share.join("few")), "");
}
