//! A search and five labels for a table of a million embeddings, compared with pyarrow and NumPy.

use std::path::Path;
use std::process::Command;

/// The reference is in Python, so `peers/embedding_tables.py` measures both sides.
pub fn measure(dir: &Path) {
    let script = r#"exec "$(tests/support/environment.sh data)/bin/python" -B -u "$@""#;
    let status = Command::new("sh")
        .args(["-c", script, "sh", "tests/bench/peers/embedding_tables.py"])
        .arg(dir)
        .env("PYTHONPATH", "tests/python:tests/bench/peers/programs")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
        .status();
    assert!(status.expect("the shell starts").success(), "the comparison has failed");
}
