//! One machine, from the command to the table, with nothing running and an empty cache: `classify`
//! compared with a plain Python script and with Daft.

use std::path::Path;

use test_support::measurements::{env_number, median, verdict};
use test_support::{models, sample_images};

use crate::photographs::PythonBaseline;
use crate::zero_shot::{copy_files, run_standalone, seconds};

/// The preprocessing of ResNet-18, in pixels.
const CROP: u32 = 224;
const SHORTER_SIDE: u32 = 235;

/// Runs the three programs in turns.
pub fn measure(dir: &Path, python: &PythonBaseline) {
    let images = sample_images(env_number("PHOTOGRAPHS", 1_000));
    if images.is_empty() {
        return println!("peers: SKIPPED, data/flowers is missing; `make data` fetches it");
    }
    let Some(model) = models::resnet18_onnx() else {
        return;
    };
    let image_dir = dir.join("peers");
    copy_files(&images, &image_dir);
    println!("peers: seconds for {} images with ResNet-18, start included", images.len());
    let round = |_| {
        let cache = tempfile::tempdir().expect("create a temporary directory");
        let command = ["classify", "--model", &model.to_string_lossy(), "--out", "rows.csv"];
        let ours = seconds(|| run_standalone(cache.path(), &command, &image_dir));
        let script = seconds(|| python.run(&model, CROP, SHORTER_SIDE, &image_dir));
        let daft = seconds(|| python.run_daft(&model, CROP, SHORTER_SIDE, &image_dir));
        println!("  dlc {ours:.1}, script {script:.1}, Daft {daft:.1}");
        ours / script.min(daft)
    };
    let ratio = median((0..env_number("ROUNDS", 5)).map(round).collect());
    println!("{ratio:.2} times as long as the faster peer (at most 1): {}", verdict(ratio <= 1.0));
}
