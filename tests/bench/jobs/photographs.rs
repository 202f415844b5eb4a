//! `classify` on one node, against a script that classifies the same photographs with the same network.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use test_support::measurements::{median, number, verdict};
use test_support::{Cluster, enlarged, models, photographs, root};

const LARGE: usize = 80;

/// Measures from the command to the end of the table. Both sides take turns.
pub fn measure(dir: &Path, script: &Script) {
    let small = photographs(500);
    if small.is_empty() {
        return println!("photographs: SKIPPED, data/flowers is missing; `make data` fetches it");
    }
    let Some(model) = models::resnet18_onnx() else {
        return;
    };
    let cluster = Cluster::with_nodes(&dir.join("photographs"), 1);
    // Publishes it, so that no round pays for that.
    let first = small[0].to_string_lossy();
    cluster.ok("n1", &["classify", "--model", &model.to_string_lossy(), &first]);
    println!(
        "photographs, seconds for the table of ResNet-18, against a script (median of the ratios; at most 1)"
    );
    for (what, count) in [("500 pixels", small.len()), ("12 megapixels", LARGE)] {
        let folder = cluster.dir.join(what);
        std::fs::create_dir(&folder).expect("made");
        let read = |path: &PathBuf| std::fs::read(path).expect("readable");
        let files: Vec<Vec<u8>> = match count {
            LARGE => small.iter().take(8).map(|path| enlarged(path)).collect(),
            _ => small.iter().map(read).collect(),
        };
        for (number, bytes) in files.iter().cycle().take(count).enumerate() {
            // Bytes after the image make a different file of it.
            let bytes = [&bytes[..], number.to_string().as_bytes()].concat();
            std::fs::write(folder.join(format!("{number}.jpg")), bytes).expect("written");
        }
        let round = |_| {
            // The answers are not computed again while this exists.
            let _ = std::fs::remove_dir_all(cluster.dir.join("cache"));
            let begun = Instant::now();
            cluster.ok("n1", &["classify", "--model", "resnet18", what]);
            let ours = begun.elapsed().as_secs_f64();
            let begun = Instant::now();
            script.run(&model, 224, 235, &folder);
            let theirs = begun.elapsed().as_secs_f64();
            println!("  {ours:.1} {theirs:.1}");
            ours / theirs
        };
        let ratio = median((0..number("ROUNDS", 5)).map(round).collect());
        println!("{count} of {what}: {ratio:.2} {}", verdict(ratio <= 1.0));
    }
}

/// `plain_classify.py`, and the Python that runs it.
pub struct Script(OsString);

impl Script {
    /// Says so if there is no Python with ONNX Runtime.
    pub fn find() -> Option<Script> {
        let python = std::env::var_os("PEERS_PYTHON").filter(|path| !path.is_empty());
        if python.is_none() {
            println!("SKIPPED: PEERS_PYTHON names no Python with ONNX Runtime");
        }
        python.map(Script)
    }

    /// Scales the shorter side of each photograph to `resize` pixels, and gives `side` of them to the network.
    pub fn run(&self, model: &Path, side: u32, resize: u32, folder: &Path) {
        let status = Command::new(&self.0)
            .arg(root().join("tests/bench/jobs/plain_classify.py"))
            .arg(model)
            .args([side.to_string(), resize.to_string()])
            .arg(folder)
            .stdout(Stdio::null())
            .status();
        assert!(status.expect("started").success());
    }
}
