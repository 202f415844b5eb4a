//! How busy one node of 96 simulated cores keeps 8 simulated GPUs, from a bucket with latency.
//!
//! The images are tiny, so that two real cores can decode them. All simulated times are multiplied
//! by `SLOWDOWN`, 8 by default.

use std::io::Cursor;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use test_support::measurements::{env_number, median, record};
use test_support::onnx::{columns, save_model};
use test_support::simulated_gpu::SimulatedGpus;
use test_support::{Cluster, Process, root};

use crate::slow_bucket;
use crate::thread_times::ThreadTimes;

const CORES: usize = 96;
const GPUS: usize = 8;
/// The throughput of each simulated GPU, in images/s.
const GPU_RATE: f64 = 2_500.0;
/// One full batch for each GPU.
const ROUND: usize = GPUS * 256;
const LATENCY: Duration = Duration::from_millis(30);
/// The sizes of a short and a long job. The difference of their times excludes startup and
/// completion.
const IMAGES: [usize; 2] = [5 * ROUND, 25 * ROUND];

fn start_node(dir: &Path, slowdown: f64) -> Cluster {
    let mut png = Cursor::new(Vec::new());
    image::RgbImage::new(4, 4).write_to(&mut png, image::ImageFormat::Png).expect("encoded");
    let cores = dir.join("many_cores.so");
    let mut compiler = Command::new("cc");
    compiler.args(["-Wall", "-shared", "-fPIC", &format!("-DCORES={CORES}"), "-o"]).arg(&cores);
    compiler.arg(root().join("tests/bench/jobs/many_cores.c"));
    assert!(compiler.status().expect("`cc` is installed").success(), "{compiler:?}");

    let mut cluster = Cluster::without_models(dir);
    let mut command = cluster.node_command("n1", &["--join", "--share", "s3://images"]);
    command.env("LD_PRELOAD", cores).env_remove("DLC_LOW_PRIORITY").env_remove("DLC_THREADS");
    slow_bucket::attach(&mut command, png.into_inner(), LATENCY.mul_f64(slowdown));
    let gpus =
        SimulatedGpus { count: GPUS, image_seconds: slowdown / GPU_RATE, ..SimulatedGpus::ONE };
    gpus.attach(&mut command, &dir.join("libraries"));
    let node = Process::start(command, &dir.join("n1.log")).expect("it starts");
    cluster.nodes.insert("n1".into(), node);
    cluster.wait_for_members(1);
    cluster
}

/// Returns the seconds that a job over this many images takes.
fn run_job(cluster: &Cluster, images: usize) -> f64 {
    let started = Instant::now();
    let job = cluster.json("n1", &["infer", "net.onnx", &format!("s3://images/{images}/")]);
    let ended = cluster.json("n1", &["wait", &job["job"].to_string()]);
    assert_eq!((&ended["count"], &ended["errors"]), (&images.into(), &0.into()), "{ended}");
    started.elapsed().as_secs_f64()
}

pub fn measure(dir: &Path) {
    let slowdown = env_number("SLOWDOWN", 8.0);
    save_model(dir.join("net.onnx"), columns(3, 4));
    let cluster = start_node(dir, slowdown);
    run_job(&cluster, 1_000);
    let busy_share = |_| {
        let [short, long] = IMAGES.map(|images| run_job(&cluster, images));
        let rate = (IMAGES[1] - IMAGES[0]) as f64 / (long - short);
        println!("  {rate:.0} images/s");
        rate * slowdown / (GPUS as f64 * GPU_RATE)
    };
    let shares = Vec::from_iter((0..env_number("ROUNDS", 3)).map(busy_share));
    record("jobs.large-node.busy", 100.0 * median(shares), "%");
    let times = ThreadTimes::measure(cluster.nodes["n1"].child.id(), || {
        run_job(&cluster, IMAGES[1]);
    });
    let (thread, time) = times.busiest();
    println!("  the busiest thread is `{thread}`");
    record("jobs.large-node.thread", 1e6 * time.as_secs_f64() / IMAGES[1] as f64, "µs");
}
