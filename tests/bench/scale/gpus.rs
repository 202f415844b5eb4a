//! One job that writes embeddings from tar shards, on workers with simulated GPUs.
//!
//! The coordinator computes nothing, and holds the table lease. All processes share the real cores
//! and loopback, so the images are tiny. Each embedding has 768 values.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use test_support::embeddings::{self, destination_of_first_node, writer_thread};
use test_support::measurements::{env_number, record};
use test_support::onnx::save_model;
use test_support::simulated_gpu::SimulatedGpus;
use test_support::{Cluster, Process, dlc_command};

/// The coordinator's name, which sorts before the names of the workers.
const COORDINATOR: &str = "n1";
const WORKERS: usize = 20;
/// The number of images per shard. A real job reads about this many photographs from a shard at a
/// time, so the log records as many splits (ranges of inputs) as for a real job.
const SHARD_ROWS: usize = 600;
/// The GPUs together have this share of the rate that the real cores reach with GPUs that cost
/// nothing. At a higher rate, the benchmark would measure how 40 processes queue for those cores.
const LOAD: f64 = 0.6;
/// The time that the GPUs need for the job that measures the speedup.
const JOB_SECONDS: f64 = 60.0;

struct GpuCluster {
    cluster: Cluster,
    share: PathBuf,
    workers: usize,
}

/// The measurements of one job.
struct Measurements {
    /// Rows per second, from the command to the complete table.
    rate: f64,
    /// Rows per second, from the submission to the last row. After that, all workers encode their
    /// last parts at once. That takes a real machine a second, but here they queue for the same
    /// cores.
    job_rate: f64,
    /// The CPU time of the coordinator's process, in microseconds per row.
    coordinator_micros: f64,
}

impl GpuCluster {
    /// Starts the nodes in the new directory `dir`. Each GPU takes `image_seconds` for one image.
    fn start(dir: &Path, workers: usize, image_seconds: f64) -> GpuCluster {
        let share = dir.join("share");
        let images = embeddings::write_images(&share.join("images"), SHARD_ROWS);
        fs::write(share.join("shard"), embeddings::tar_of(images.iter())).expect("write the shard");
        let mut cluster = Cluster::without_models(&dir.join("cluster"));
        save_model(cluster.dir.join("wide.onnx"), embeddings::model());
        let path = share.to_string_lossy().into_owned();
        cluster.start_with(COORDINATOR, &["--join", "--writable", &path]).expect("it starts");
        for number in 1..=workers {
            let name = format!("w{number}");
            let options = ["--join", "--worker", "--share", &path, "--writable", &path];
            let mut command = cluster.node_command(&name, &options);
            command.env_remove("DLC_LOW_PRIORITY");
            SimulatedGpus { image_seconds, ..SimulatedGpus::ONE }
                .attach(&mut command, &dir.join(&name));
            let node = Process::start(command, &dir.join(format!("{name}.log")));
            cluster.nodes.insert(name, node.expect("it starts"));
        }
        cluster.wait_for_members(workers + 1);
        let gpus = GpuCluster { cluster, share, workers };
        gpus.run("warm-up", 2 * workers * SHARD_ROWS);
        gpus
    }

    /// Runs a job over about this many `rows`, in a directory with this `name`.
    fn run(&self, name: &str, rows: usize) -> Measurements {
        let directory = self.share.join(name);
        fs::create_dir(&directory).expect("create the directory");
        let shards = rows / SHARD_ROWS;
        for number in 0..shards {
            symlink("../shard", directory.join(format!("{number}.tar"))).expect("create the link");
        }
        let path = directory.to_string_lossy();
        let out = destination_of_first_node(&path, self.workers as u8 + 1);
        let dataset = format!("{path}/*.tar");
        let arguments = ["infer", "wide.onnx", &dataset, "--task", "embedding", "--out", &out];
        let coordinator = &self.cluster.nodes[COORDINATOR];

        let time_before = coordinator.cpu_time();
        let started = Instant::now();
        let job = dlc_command(coordinator.addr, &self.cluster.dir, &arguments).spawn();
        let mut job = job.expect("`dlc` starts");
        let mut has_held_lease = false;
        while !has_held_lease && job.try_wait().expect("it was started").is_none() {
            has_held_lease = writer_thread(coordinator).is_some();
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(job.wait().expect("it was started").success() && has_held_lease);
        let rows = (shards * SHARD_ROWS) as f64;
        let seconds = started.elapsed().as_secs_f64();
        let mut stats = self.cluster.json(COORDINATOR, &["job_stats"]);
        let stats = stats["jobs"].as_array_mut().and_then(Vec::pop).expect("a job");
        let run = Measurements {
            rate: rows / seconds,
            job_rate: stats["rate_total"].as_f64().expect("a rate"),
            coordinator_micros: (coordinator.cpu_time() - time_before).as_secs_f64() * 1e6 / rows,
        };
        fs::remove_dir_all(out).expect("delete the table");
        run
    }
}

/// Measures what a row costs the coordinator, and how much faster 20 workers are than one.
pub fn measure(_: &Path) {
    // Real machines have a disk each, but these nodes would contend for one.
    let dir = tempfile::tempdir_in("/dev/shm").expect("create a temporary directory");
    println!("{WORKERS} workers whose GPUs cost nothing");
    let free = GpuCluster::start(&dir.path().join("free"), WORKERS, 0.0)
        .run("job", env_number("ROWS", 600_000));
    record("scale.gpus.free.rate", free.rate, "rows/s");
    record("scale.gpus.coordinator", free.coordinator_micros, "µs");

    let gpu_rate = env_number("LOAD", LOAD) * free.rate / WORKERS as f64;
    for workers in [WORKERS, 1] {
        println!("{workers} x {gpu_rate:.0} images/s");
        let gpus =
            GpuCluster::start(&dir.path().join(workers.to_string()), workers, 1.0 / gpu_rate);
        let run = gpus.run("job", (JOB_SECONDS * gpu_rate) as usize * workers);
        record(&format!("scale.gpus.{workers}.rate"), run.rate, "rows/s");
        record(&format!("scale.gpus.{workers}.job_rate"), run.job_rate, "rows/s");
    }
}
