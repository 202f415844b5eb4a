//! `classify` on one node, compared with a Python script that runs the same model on the same
//! images.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use test_support::measurements::{env_number, median, record};
use test_support::{Cluster, models, root, sample_images, upscale_to_camera_size};

const LARGE_COUNT: usize = 80;

/// Measures the end-to-end time of both sides in alternating runs.
pub fn measure(dir: &Path) {
    let Some(script) = PythonBaseline::find() else {
        return;
    };
    let small = sample_images(500);
    if small.is_empty() {
        return println!("photographs: SKIPPED, data/flowers is missing; `make data` fetches it");
    }
    let Some(model) = models::resnet18_onnx() else {
        return;
    };
    let cluster = Cluster::with_nodes(&dir.join("photographs"), 1);
    // Publish the model first, so that no round includes that cost.
    let first = small[0].to_string_lossy();
    cluster.ok("n1", &["classify", "--model", &model.to_string_lossy(), &first]);
    for (size, count) in [("small", small.len()), ("camera", LARGE_COUNT)] {
        let image_dir = cluster.dir.join(size);
        std::fs::create_dir(&image_dir).expect("create the directory");
        let read = |path: &PathBuf| std::fs::read(path).expect("read the file");
        let files: Vec<Vec<u8>> = match count {
            LARGE_COUNT => small.iter().take(8).map(|path| upscale_to_camera_size(path)).collect(),
            _ => small.iter().map(read).collect(),
        };
        for (number, bytes) in files.iter().cycle().take(count).enumerate() {
            // Trailing bytes give each file a distinct digest.
            let bytes = [&bytes[..], number.to_string().as_bytes()].concat();
            std::fs::write(image_dir.join(format!("{number}.jpg")), bytes).expect("write the file");
        }
        let round = |_| {
            // Clear the result cache, or nothing would be recomputed.
            let _ = std::fs::remove_dir_all(cluster.dir.join("cache"));
            let start = Instant::now();
            cluster.ok("n1", &["classify", "--model", "resnet18", size]);
            let ours = start.elapsed().as_secs_f64();
            let start = Instant::now();
            script.run(&model, 224, 235, &image_dir);
            let baseline = start.elapsed().as_secs_f64();
            println!("  {ours:.1} {baseline:.1}");
            ours / baseline
        };
        let ratio = median((0..env_number("ROUNDS", 3)).map(round).collect());
        record(&format!("jobs.photographs.{size}.ratio"), ratio, "");
    }
}

/// The Python interpreter that runs the baseline scripts.
pub struct PythonBaseline(OsString);

impl PythonBaseline {
    /// Finds a Python with ONNX Runtime, or prints that the benchmark is skipped.
    pub fn find() -> Option<PythonBaseline> {
        let python = std::env::var_os("PEERS_PYTHON").filter(|path| !path.is_empty());
        if python.is_none() {
            println!("SKIPPED: set PEERS_PYTHON to a Python interpreter with ONNX Runtime");
        }
        python.map(PythonBaseline)
    }

    /// Classifies the images in `image_dir`. The shorter side of each is resized to `resize`
    /// pixels, and a square of `crop` pixels is the model's input.
    pub fn run(&self, model: &Path, crop: u32, resize: u32, image_dir: &Path) {
        let status = Command::new(&self.0)
            .arg("-B")
            .arg(root().join("tests/bench/jobs/baseline.py"))
            .arg(model)
            .args([crop.to_string(), resize.to_string()])
            .arg(image_dir)
            .stdout(Stdio::null())
            .status();
        assert!(status.expect("start the process").success());
    }
}
