//! `classify` while the world changes around it: shares stall and vanish, directories are swapped,
//! the model is removed, and the cache is damaged.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::UNIX_EPOCH;

use tempfile::TempDir;
use test_support::digits::{Split, write_digits};
use test_support::{Cluster, Output, TIMEOUT, dlc_command, wait_until};

const IMAGES: usize = 200;
const CLASSIFY: [&str; 4] = ["classify", "--model", "lenet", "share"];

/// A node, and digits in the directory `share`.
struct Lab {
    cluster: Cluster,
    dir: TempDir,
}

impl Lab {
    fn new() -> Option<Lab> {
        let dir = tempfile::tempdir().unwrap();
        write_digits(&dir.path().join("share"), Split::Test, IMAGES)?;
        std::fs::remove_file(dir.path().join("share/labels.csv")).unwrap();
        Some(Lab { cluster: Cluster::with_nodes(dir.path(), 1), dir })
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn rename(&self, old: &str, new: &str) {
        std::fs::rename(self.at(old), self.at(new)).unwrap();
    }

    fn classify(&self, options: &[&str]) -> Output {
        self.cluster.dlc("n1", &[&CLASSIFY, options].concat())
    }

    /// Starts `classify`, and returns once it is blocked on the first image. Until the [`Stall`] is
    /// dropped, it can open no other either.
    fn start_stalled(&self, options: &[&str]) -> (Child, Stall) {
        let stall =
            Stall::new((0..IMAGES).map(|number| self.at(&format!("share/digit{number}.png"))));
        let arguments = [&CLASSIFY, options].concat();
        let mut command = dlc_command(self.cluster.nodes["n1"].addr, self.dir.path(), &arguments);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        wait_until("the command opens the first file", TIMEOUT, || stall.is_reached());
        (child, stall)
    }
}

/// Write leases, which block whoever opens the files, as a hanging share does.
pub struct Stall(Vec<File>);

impl Stall {
    pub fn new(paths: impl Iterator<Item = PathBuf>) -> Stall {
        // SAFETY: no test handles this signal, which announces that a lease is wanted.
        unsafe { libc::signal(libc::SIGIO, libc::SIG_IGN) };
        let lease = |path| {
            let file = File::open(path).unwrap();
            // A child of another test may hold the file open between its `fork` and `exec`.
            wait_until("the lease is granted", TIMEOUT, || {
                fcntl(&file, libc::F_SETLEASE, libc::F_WRLCK) == 0
            });
            file
        };
        Stall(paths.map(lease).collect())
    }

    pub fn is_reached(&self) -> bool {
        fcntl(&self.0[0], libc::F_GETLEASE, 0) != libc::F_WRLCK
    }
}

fn fcntl(file: &File, command: i32, argument: i32) -> i32 {
    // SAFETY: the descriptor is open, and the lease commands take an integer.
    unsafe { libc::fcntl(file.as_raw_fd(), command, argument) }
}

/// Returns the file and the label of each row. Two runs may differ in the last digit of a
/// confidence, because libtorch's rounding depends on the batch size.
fn labels(output: &Output) -> Vec<Vec<String>> {
    assert_eq!(output.stdout.lines().count(), 1 + IMAGES, "{output:?}");
    let file_and_label = |row: &str| row.split(',').take(2).map(String::from).collect();
    output.stdout.lines().map(file_and_label).collect()
}

/// Waits until `path` is old enough for `classify` to trust its timestamps.
pub fn wait_for_fingerprint(path: &Path) {
    let changed = path.metadata().unwrap().ctime() as u64;
    wait_until("the file is old enough", TIMEOUT, || {
        UNIX_EPOCH.elapsed().unwrap().as_secs() >= changed + 3
    });
}

#[test]
fn a_stalled_file_is_named_and_the_run_keeps_its_model() {
    let Some(lab) = Lab::new() else { return };
    let (mut child, stall) = lab.start_stalled(&[]);
    lab.cluster.ok("n1", &["models", "remove", "lenet"]);
    let mut notices = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(notices.any(|line| line.contains("still waiting for share/digit0.png")));
    drop(stall);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{:?}", notices.collect::<Vec<_>>());
    assert_eq!(output.stdout.lines().count(), 1 + IMAGES);
}

#[test]
fn a_run_that_loses_its_directory_fails_and_keeps_the_earlier_table() {
    let Some(lab) = Lab::new() else { return };
    std::fs::create_dir(lab.at("share/mount point")).unwrap();
    let first = lab.classify(&["--out", "table.csv"]);
    assert!(first.status == 0 && first.stderr.contains("share/mount point"), "{first:?}");
    let table = std::fs::read(lab.at("table.csv")).unwrap();
    std::fs::remove_dir_all(lab.at("cache/dlc/results")).unwrap();
    let (child, stall) = lab.start_stalled(&["--out", "table.csv"]);
    lab.rename("share", "away");
    std::fs::create_dir(lab.at("share")).unwrap();
    drop(stall);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("directory share disappeared"));
    assert_eq!(std::fs::read(lab.at("table.csv")).unwrap(), table);
}

#[test]
fn a_swapped_directory_does_not_poison_the_cache() {
    let Some(lab) = Lab::new() else { return };
    std::fs::create_dir(lab.at("other")).unwrap();
    for number in 0..IMAGES {
        let other = lab.at(&format!("other/digit{number}.png"));
        std::fs::copy(lab.at("share/digit1.png"), other).unwrap();
    }
    let expected = labels(&lab.classify(&[]));
    std::fs::remove_dir_all(lab.at("cache")).unwrap();
    wait_for_fingerprint(&lab.at("other"));
    let (child, stall) = lab.start_stalled(&[]);
    lab.rename("share", "first");
    lab.rename("other", "share");
    drop(stall);
    child.wait_with_output().unwrap();
    lab.rename("share", "other");
    lab.rename("first", "share");
    assert_eq!(labels(&lab.classify(&[])), expected);
}

#[test]
fn only_a_damaged_result_is_computed_again() {
    let Some(lab) = Lab::new() else { return };
    let computed = || lab.cluster.json("n1", &["stats"])["images_classified"].take();
    wait_for_fingerprint(&lab.at("share"));
    let expected = labels(&lab.classify(&[]));
    let path = lab.at("cache/dlc/results/cache.sqlite");
    let mut bytes = std::fs::read(&path).unwrap();
    // Turn the best label of the last 7 into a 9.
    let label = dlc_protocol::encode(&dlc_table::Value::Text("7".into()));
    let start = bytes.windows(label.len()).rposition(|window| window == label).unwrap();
    bytes[start + label.len() - 1] = b'9';
    std::fs::write(&path, bytes).unwrap();
    for is_damaged in [true, false] {
        let output = lab.classify(&[]);
        assert_eq!(labels(&output), expected);
        assert_eq!(output.stderr.contains("damaged"), is_damaged, "{output:?}");
        assert_eq!(computed(), IMAGES + 1);
    }
}
