//! Runs one job at a time on a table in MinIO, each on a new cluster so that its peak memory is its
//! own. The coordinator, the writer and the worker are separate processes.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;
use tempfile::TempDir;
use test_support::embeddings::{self, destination_of_first_node};
use test_support::measurements::memory_kib;
use test_support::minio::{self, BUCKET, Minio, SECRET_KEY};
use test_support::onnx::save_model;
use test_support::{Cluster, Process, dlc_command};

use super::dataset::Dataset;
use super::proxy::Proxy;

pub(super) const COORDINATOR: &str = "coordinator";
/// The node that gets the table lease: it sorts before [`WORKER`], and is an ordinary node.
pub(super) const WRITER: &str = "holder";
const WORKER: &str = "worker";

/// Returns the address of the table, with a final slash.
fn destination() -> String {
    destination_of_first_node(&format!("s3://{BUCKET}"), 2)
}

/// Returns the key of the table's file `name`.
pub(super) fn key_of(name: &str) -> String {
    destination().replace(&format!("s3://{BUCKET}/"), "") + name
}

/// Returns the names of the table's parts, according to its manifest.
pub(super) fn part_names(store: &Minio) -> Vec<String> {
    let manifest = store.get(&key_of("_manifest.json"));
    let manifest: Value = serde_json::from_slice(&manifest).expect("JSON");
    let parts = manifest["parts"].as_array().expect("the table is complete");
    parts.iter().map(|part| part["name"].as_str().expect("a name").into()).collect()
}

/// A bucket behind a proxy, and a directory for a dataset.
pub(super) struct Rig {
    store: Minio,
    proxy: Arc<Proxy>,
    dir: TempDir,
}

impl Rig {
    /// Returns `None` if MinIO is not installed.
    pub(super) fn start(parent: &Path) -> Option<Rig> {
        let dir = tempfile::tempdir_in(parent).expect("create a temporary directory");
        let store = Minio::start(&dir.path().join("minio"), Ipv4Addr::LOCALHOST.into())?;
        Some(Rig { proxy: Proxy::start(store.addr), store, dir })
    }

    pub(super) fn store(&self) -> &Minio {
        &self.store
    }

    /// Returns the directory that the worker may read.
    pub(super) fn share(&self) -> PathBuf {
        self.dir.path().join("share")
    }

    /// Runs `infer` to its end, and prints its costs after `title`.
    pub(super) fn run(&self, dataset: &Dataset, title: &str) -> Run {
        let dir = tempfile::tempdir_in(&self.dir).expect("create a temporary directory");
        let cluster = self.start_cluster(dir.path());
        let requests_before = self.proxy.requests();
        let started = Instant::now();
        let summary = self.infer(&cluster, dataset);
        let seconds = started.elapsed().as_secs_f64();
        let peak_bytes = |name: &'static str| {
            (name, memory_kib(&cluster.nodes[name].child.id().to_string(), "VmHWM") * 1_024)
        };
        let run = Run {
            summary,
            seconds,
            requests: self.proxy.requests() - requests_before,
            peak_bytes: [COORDINATOR, WRITER].map(peak_bytes).into(),
            parts: part_names(&self.store).len(),
        };
        println!("    {title}: {run}");
        run
    }

    fn start_cluster(&self, dir: &Path) -> Cluster {
        let mut cluster = Cluster::without_models(dir);
        save_model(dir.join("wide.onnx"), embeddings::model());
        let bucket = format!("s3://{BUCKET}");
        let share = self.share().display().to_string();
        for (name, options) in [
            (COORDINATOR, &["--join"][..]),
            (WRITER, &["--join", "--writable", &bucket]),
            (WORKER, &["--join", "--worker", "--share", &share, "--writable", &bucket]),
        ] {
            let mut command = cluster.node_command(name, options);
            minio::configure(&mut command, self.proxy.address(), SECRET_KEY);
            let node = Process::start(command, &dir.join(format!("{name}.log")));
            cluster.nodes.insert(name.into(), node.expect("the node starts"));
            cluster.wait_for_members(cluster.nodes.len());
        }
        assert_eq!(cluster.wait_for_coordinator(WRITER), COORDINATOR);
        cluster
    }

    /// Returns the `--json` object of the command.
    fn infer(&self, cluster: &Cluster, dataset: &Dataset) -> Value {
        let job = ["--json", "infer", "wide.onnx", &dataset.argument(), "--task", "embedding"];
        // `--prune` needs a node that shares the dataset.
        let mut command = dlc_command(cluster.nodes[WORKER].addr, &cluster.dir, &job);
        command.args(["--out", &destination(), "--prune"]);
        minio::configure(&mut command, self.proxy.address(), SECRET_KEY);
        let output = command.output().expect("`dlc` starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).expect("JSON")
    }
}

/// The outcome and the costs of one job.
pub(super) struct Run {
    summary: Value,
    seconds: f64,
    requests: u64,
    peak_bytes: BTreeMap<&'static str, u64>,
    parts: usize,
}

impl Run {
    /// Returns a number from the command's `--json` object.
    pub(super) fn count(&self, key: &str) -> u64 {
        self.summary[key].as_u64().expect("a count")
    }

    /// Returns the duration of the whole command.
    pub(super) fn seconds(&self) -> f64 {
        self.seconds
    }

    /// Returns the number of requests to the bucket, by all processes.
    pub(super) fn requests(&self) -> u64 {
        self.requests
    }

    /// Returns the peak resident memory of `node`, without its subprocesses.
    pub(super) fn peak_bytes(&self, node: &str) -> f64 {
        self.peak_bytes[node] as f64
    }

    /// Returns the number of the table's parts after the job.
    pub(super) fn parts(&self) -> usize {
        self.parts
    }
}

impl std::fmt::Display for Run {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Run { seconds, requests, parts, .. } = self;
        write!(f, "{seconds:.1} s, {requests} requests, {parts} parts")?;
        for (node, bytes) in &self.peak_bytes {
            write!(f, ", {node} {} MB", bytes / 1_000_000)?;
        }
        Ok(())
    }
}
