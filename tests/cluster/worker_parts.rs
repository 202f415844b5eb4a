//! Workers hold their rows and write them as parts. These tests check what that costs, and what is
//! lost when a node stops.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;
use test_support::embeddings::{self, LENGTH, destination_of_first_node, writer_thread};
use test_support::minio::{self, BUCKET, Minio, SECRET_KEY};
use test_support::onnx::save_model;
use test_support::{Cluster, Process, TIMEOUT, wait_until};

use crate::parts::{counts, files, infer};
use crate::stall::Stall;

/// A model and its images. A test can block reads of the last image with a [`Stall`].
struct Dataset {
    path: String,
    images: Vec<PathBuf>,
}

impl Dataset {
    fn write(dir: &Path, count: usize) -> Dataset {
        save_model(dir.join("net.onnx"), embeddings::model());
        let images = embeddings::write_images(&dir.join("photos"), count);
        Dataset { path: dir.join("photos").to_str().unwrap().into(), images }
    }

    fn stall(&self) -> Stall {
        Stall::new(self.images.last().cloned().into_iter())
    }

    fn names(&self) -> Vec<&str> {
        self.images.iter().map(|path| path.file_name().unwrap().to_str().unwrap()).collect()
    }
}

fn wait_for_rows(cluster: &Cluster, job: usize, count: u64) {
    wait_until("the rows are computed", TIMEOUT, || cluster.finished_queries("n1")[job] >= count);
}

fn names_in_results(cluster: &Cluster, job: &str) -> Vec<String> {
    let lines = cluster.ok("n1", &["--json", "results", job, "-"]);
    let rows = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    rows.map(|row| row["file"].as_str().unwrap().into()).collect()
}

/// Returns the bytes that a node has read from files. Sockets do not count.
fn bytes_read(node: &Process) -> u64 {
    let counters = fs::read_to_string(format!("/proc/{}/io", node.child.id())).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
}

/// Returns the bytes that n1 has received on its lasting connections, and as replicas.
fn bytes_received(cluster: &Cluster) -> u64 {
    let filter = format!("src {}", cluster.nodes["n1"].addr);
    let sockets = Command::new("ss").args(["--tcp", "--info", &filter]).output().unwrap().stdout;
    let sockets = String::from_utf8(sockets).unwrap();
    let counters =
        sockets.split_whitespace().filter_map(|word| word.strip_prefix("bytes_received:"));
    let messages: u64 = counters.map(|bytes| bytes.parse::<u64>().unwrap()).sum();
    messages + cluster.json("n1", &["stats"])["blob_bytes_stored"].as_u64().unwrap()
}

#[test]
fn no_embedding_reaches_the_coordinator_or_the_lease_holder() {
    const ROWS: u64 = 3_000;
    if Command::new("ss").arg("--version").output().is_err() {
        return test_support::skipped("`ss` is not installed; Debian has it in iproute2");
    }
    let dir = tempfile::tempdir().unwrap();
    let dataset = Dataset::write(dir.path(), ROWS as usize);
    let tables = dir.path().join("tables").to_str().unwrap().to_string();
    fs::create_dir(&tables).unwrap();
    let mut cluster = Cluster::without_models(dir.path());
    // Without the share, n1 computes nothing.
    cluster.start_with("n1", &["--join", "--writable", &tables]).unwrap();
    for name in ["w1", "w2"] {
        let options = ["--join", "--worker", "--share", &dataset.path, "--writable", &tables];
        cluster.start_with(name, &options).unwrap();
    }
    cluster.wait_for_members(3);

    // Without a destination, n1 stores the parts. This control case shows that the byte counters
    // detect rows that pass through n1.
    let row_bytes = 4 * LENGTH as u64;
    cluster.ok("n1", &["infer", "net.onnx", &dataset.path, "50", "--task", "embedding"]);
    cluster.ok("n1", &["wait", "0"]);
    assert_eq!(names_in_results(&cluster, "0"), dataset.names(), "the order of the inputs");
    let received = bytes_received(&cluster);
    let read = bytes_read(&cluster.nodes["n1"]);
    assert!(received.min(read) > ROWS * row_bytes, "{received} bytes received, and {read} read");

    let out = destination_of_first_node(&tables, 3);
    let stall = dataset.stall();
    cluster.ok("n1", &infer(&dataset.path, &out, &["--detach"]));
    wait_until("n1 holds the lease", TIMEOUT, || writer_thread(&cluster.nodes["n1"]).is_some());
    drop(stall);
    assert_eq!(counts(&cluster.ok("n1", &["--json", "wait", "1"])), [ROWS, ROWS, 0, 0]);
    // What remains is the list of the inputs, and the index of each part.
    let received = (bytes_received(&cluster) - received) / ROWS;
    let read = (bytes_read(&cluster.nodes["n1"]) - read) / ROWS;
    println!(
        "per row, the coordinator receives {received} bytes, and the lease holder reads {read}"
    );
    assert!(received.max(read) < row_bytes / 6);
    assert_eq!(files(out.as_ref()), dataset.names());

    // The members of shards need no list either. Each worker also reports twice a second, which
    // must not count for much on a busy machine, so this job is larger.
    let images =
        Vec::from_iter(dataset.names().iter().map(|name| Path::new(&dataset.path).join(name)));
    let shard = test_support::embeddings::tar_of(images.iter());
    for number in 0..4 {
        fs::write(format!("{}/{number}.tar", dataset.path), &shard).unwrap();
    }
    let received = bytes_received(&cluster);
    cluster.ok("n1", &infer(&format!("{}/*.tar", dataset.path), &format!("{tables}/shards/"), &[]));
    let received = (bytes_received(&cluster) - received) / (4 * ROWS);
    assert!(received < 100, "the coordinator has received {received} bytes per embedding");
}

#[test]
fn held_rows_are_visible_at_once_and_are_stored_before_a_job_or_its_node_stops() {
    let dir = tempfile::tempdir().unwrap();
    let dataset = Dataset::write(dir.path(), 40);
    let tables = dir.path().join("tables");
    fs::create_dir(&tables).unwrap();
    let mut cluster = Cluster::without_models(dir.path());
    let options = ["--join", "--share", &dataset.path, "--writable", tables.to_str().unwrap()];
    cluster.start_with("n1", &options).unwrap();
    cluster.wait_for_members(1);
    for (job, stop) in ["pause", "cancel", "SIGTERM"].into_iter().enumerate() {
        let id = job.to_string();
        let stall = dataset.stall();
        cluster.ok("n1", &infer(&dataset.path, &format!("tables/{stop}/"), &["1", "--detach"]));
        wait_for_rows(&cluster, job, 39);
        assert_eq!(cluster.json("n1", &["tail", &id, "2"])["rows"][1]["file"], "00038.png");
        if stop == "SIGTERM" {
            let node = cluster.nodes.get_mut("n1").unwrap();
            node.signal(Signal::TERM);
            assert!(node.wait(TIMEOUT).unwrap().success());
        } else {
            cluster.ok("n1", &[stop, &id]);
        }
        assert_eq!(files(&tables.join(stop)), dataset.names()[..39], "after {stop}");
        drop(stall);
    }
}

#[test]
fn a_table_in_a_bucket_survives_the_loss_of_a_worker_and_of_the_lease_holder() {
    const ROWS: u64 = 400;
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(store) = Minio::start(&dir.join("minio"), Ipv4Addr::LOCALHOST.into()) else { return };
    let dataset = Dataset::write(dir, ROWS as usize);
    let bucket = format!("s3://{BUCKET}");
    let mut cluster = Cluster::without_models(dir);
    cluster.start_with("n1", &["--join"]).unwrap();
    let start_worker = |cluster: &mut Cluster, name: &str| {
        let options = ["--join", "--worker", "--share", &dataset.path, "--writable", &bucket];
        let mut command = cluster.node_command(name, &options);
        minio::configure(&mut command, store.addr, SECRET_KEY);
        let node = Process::start(command, &dir.join(format!("{name}.log"))).unwrap();
        cluster.nodes.insert(name.into(), node);
    };
    start_worker(&mut cluster, "w1");
    start_worker(&mut cluster, "w2");
    cluster.wait_for_members(3);

    let stall = dataset.stall();
    let out = format!("{bucket}/table/");
    cluster.ok("n1", &infer(&dataset.path, &out, &["1", "--detach"]));
    wait_for_rows(&cluster, 0, ROWS - 1);
    // This is what a worker leaves if it dies between its upload and its report.
    store.put("table/_staged-00001-1-999.tmp", b"PAR1");
    cluster.kill_all(&["w1", "w2"]);
    wait_until("the lost rows are subtracted", TIMEOUT, || {
        cluster.finished_queries("n1")[0] < ROWS - 1
    });
    drop(stall);
    start_worker(&mut cluster, "w3");
    start_worker(&mut cluster, "w4");

    assert_eq!(counts(&cluster.ok("n1", &["--json", "wait", "0"])), [ROWS, ROWS, 0, 0]);
    let mut names = names_in_results(&cluster, "0");
    names.sort();
    assert_eq!(names, dataset.names());
    let listing = store.listing();
    assert!(
        listing.contains("_manifest") && listing.contains("ListMultipartUploadsResult"),
        "{listing}"
    );
    assert!(!listing.contains("_staged") && !listing.contains("<Upload>"), "{listing}");
}
