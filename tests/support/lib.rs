//! Shared support for the integration tests, benchmarks and demo: clusters of real processes,
//! network namespaces, test data, and drivers for a browser and a terminal.

mod attackers;
pub mod bombs;
mod browser;
pub mod checkpoints;
mod cluster;
pub mod detectors;
pub mod digits;
mod disk;
pub mod embeddings;
pub mod forge;
pub mod measurements;
pub mod minio;
pub mod models;
pub mod namespaces;
mod numbered_files;
pub mod onnx;
pub mod parts;
mod photographs;
mod process;
mod reference;
pub mod simulated_gpu;
pub mod synthetic_flowers;
mod terminal;

use std::fs::{OpenOptions, create_dir_all};
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_messages::WireError;
use dlc_transport::secure::{Channel, Key, Keyring};

/// The cluster key of every test cluster.
pub const KEY: [u8; 32] = *b"a key that is not secret at all!";

/// Returns the path of the key file in `dir`, creating the file if necessary.
pub fn key_file(dir: &Path) -> PathBuf {
    let path = dir.join("cluster.key");
    create_dir_all(dir).expect("failed to create the directory");
    let mut options = OpenOptions::new();
    if let Ok(mut file) = options.write(true).create_new(true).mode(0o600).open(&path) {
        file.write_all(&KEY).expect("failed to write the key file");
    }
    path
}

pub use self::attackers::Attackers;
pub use self::browser::Browser;
pub use self::cluster::{
    Cluster, Failure, Output, dlc, dlc_command, introducer_command, node_names,
};
pub use self::disk::{Disk, FreezeGuard};
pub use self::numbered_files::repeat_files;
pub use self::photographs::{flowers_dir, sample_images, test_split, write_examples};
pub use self::process::{Process, TIMEOUT, executable, in_new_session, root, wait_until};
pub use self::reference::Reference;
pub use self::terminal::Terminal;

/// Skip reasons that are allowed even with `ALL_TESTS=1`. IPv6, a network and another file system
/// cannot simply be installed.
const OPTIONAL_SKIP_REASONS: [&str; 3] = ["IPv6", "no network", "copies take no room"];

/// Reports that a test is skipped, bypassing the test harness's output capture.
///
/// # Panics
///
/// Panics if `ALL_TESTS=1` is set, unless `reason` contains one of `OPTIONAL_SKIP_REASONS`.
pub fn skipped(reason: &str) {
    let is_required = std::env::var_os("ALL_TESTS").is_some_and(|value| value == "1");
    let is_optional = OPTIONAL_SKIP_REASONS.iter().any(|word| reason.contains(word));
    assert!(is_optional || !is_required, "ALL_TESTS=1 forbids skipping this test: {reason}");
    // The harness names each thread after its test. One write keeps the line whole for
    // tests/run.sh.
    let line = format!("SKIPPED {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    std::io::stderr().write_all(line.as_bytes()).expect("failed to write to stderr");
}

/// Returns the keyring of every cluster that the tests start.
pub fn keyring() -> Keyring {
    Keyring::new(Path::new("cluster.key"), vec![Key::new(KEY)])
}

/// Performs the server side of the handshake on `stream`.
pub fn accept(stream: TcpStream, keyring: &Keyring) -> Result<Channel, WireError> {
    Channel::accept(&Arc::new(stream), keyring, TIMEOUT)
}
