//! The commands for a table of a million embeddings, compared with scripts.

use std::path::Path;
use std::process::Command;

/// Compares a search and five labels with pyarrow and NumPy.
pub fn measure(dir: &Path) {
    run_comparison("tests/bench/peers/embedding_tables.py", dir);
}

/// Compares `duplicates` with faiss.
pub fn measure_duplicates(dir: &Path) {
    run_comparison("tests/bench/peers/duplicates.py", dir);
}

/// The reference is in Python, so the `program` measures both sides.
fn run_comparison(program: &str, dir: &Path) {
    let script = r#"exec "$(tests/support/environment.sh data)/bin/python" -B -u "$@""#;
    let status = Command::new("sh")
        .args(["-c", script, "sh", program])
        .arg(dir)
        .env("PYTHONPATH", "tests/python:tests/bench/peers/programs")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
        .status();
    assert!(status.expect("the shell starts").success(), "the comparison has failed");
}
