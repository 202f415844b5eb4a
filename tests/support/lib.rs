//! What the programs under `tests` share: clusters of real processes, network namespaces, and
//! the figures of the benchmarks.

mod attackers;
mod browser;
mod cluster;
pub mod digits;
mod disk;
pub mod forge;
pub mod measurements;
pub mod models;
pub mod namespaces;
pub mod onnx;
mod photographs;
mod process;
pub mod synthetic_flowers;
mod terminal;

use std::fs::{OpenOptions, create_dir_all};
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_protocol::WireError;
use dlc_transport::secure::{Channel, Key, Keyring};

/// The key of all clusters that the tests start.
pub const KEY: [u8; 32] = *b"a key that is not secret at all!";

/// The key file in `dir`, which is written unless it is there.
pub(crate) fn key_file(dir: &Path) -> PathBuf {
    let path = dir.join("cluster.key");
    create_dir_all(dir).expect("made");
    let mut options = OpenOptions::new();
    if let Ok(mut file) = options.write(true).create_new(true).mode(0o600).open(&path) {
        file.write_all(&KEY).expect("written");
    }
    path
}

pub use self::attackers::Strangers;
pub use self::browser::Browser;
pub use self::cluster::{
    Cluster, Failure, Output, dlc, dlc_command, introducer_command, node_names,
};
pub use self::disk::{Disk, Frozen};
pub use self::photographs::{enlarged, flowers, photographs, test_photographs, write_examples};
pub use self::process::{Process, TIMEOUT, executable, own_session, root, wait_until};
pub use self::terminal::Terminal;

/// `ALL_TESTS=1` allows a skip whose reason names one of these: nobody can install IPv6, a network or another
/// file system, and the comparisons with Python need gigabytes of packages.
const OPTIONAL: [&str; 4] = ["IPv6", "REFERENCE_PYTHON", "no network", "copies take no room"];

/// Says that a test is skipped. Cargo hides what tests print, unless they fail; it does not hide this.
///
/// # Panics
/// With `ALL_TESTS=1`, unless `why` names something in [`OPTIONAL`].
pub fn skipped(why: &str) {
    let is_required = std::env::var_os("ALL_TESTS").is_some_and(|value| value == "1");
    let is_optional = OPTIONAL.iter().any(|word| why.contains(word));
    assert!(is_optional || !is_required, "ALL_TESTS=1 forbids to skip this test: {why}");
    writeln!(std::io::stderr(), "SKIPPED: {why}").expect("there is an error output");
}

/// Returns the keyring of every cluster that the tests start.
pub fn keyring() -> Keyring {
    Keyring::new(Path::new("cluster.key"), vec![Key::new(KEY)])
}

/// Performs the server side of the handshake on `stream`.
pub fn accept(stream: TcpStream, keyring: &Keyring) -> Result<Channel, WireError> {
    Channel::accept(&Arc::new(stream), keyring, TIMEOUT)
}
