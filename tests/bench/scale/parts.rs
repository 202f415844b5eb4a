//! The measurements.

use std::process::Command;
use std::time::Duration;

use dlc_model::postprocess::{self, classification};
use dlc_protocol::job::OutputSpec;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::{Counter, encode};
use dlc_table::Floats;
use rayon::prelude::*;
use serde_json::Value;
use test_support::measurements::{env_number, record};
use test_support::minio::{self, BUCKET, Minio, SECRET_KEY};
use test_support::models::EMBEDDING_DIM;
use test_support::namespaces::HUB_ADDR;

use crate::cores::{CORES, INFERENCE_SECONDS, SHARE, SHARE_GIGABITS, Work};
use crate::recovery::Recovery;
use crate::rig::{BATCH, Counters, Hardware, Rig};
use crate::stand_ins::{EMBEDDER, Photographs, RANKER};

/// The most machines that any part uses.
pub const MACHINES_MAX: usize = 30;
const CAMERA_BYTES: u64 = 4_000_000;
const WEB_BYTES: u64 = 100_000;

/// Checks that more machines are faster although the originals would saturate the client's link.
/// Six are more than the client can decode for.
pub fn camera() {
    println!("`classify` on photographs of 4 MB");
    let image_seconds = Work::for_photographs(1, CAMERA_BYTES).total();
    for machines in [1, 2, 4, 6] {
        let rig = Rig::start(Hardware { machines, gigabits: 1.0, slowdown: 1.0 });
        rig.warm_up(EMBEDDER);
        // Each run takes about the same time.
        let count = 500 * machines.min(4);
        let photographs = rig.photographs("photos", count, CAMERA_BYTES);
        let timeline = rig.classify(EMBEDDER, &photographs).timeline;
        println!("    {count} images: {timeline}");
        let id = format!("scale.camera.{machines}");
        record(&format!("{id}.steady"), timeline.steady_cores() / image_seconds, "images/s");
        record(&format!("{id}.overall"), timeline.overall_cores() / image_seconds, "images/s");
    }
}

/// Checks that files which are read in place keep the cores busy, until the share is the limit.
pub fn in_place() {
    println!("`infer` on photographs of 4 MB below a share of {SHARE_GIGABITS} Gbit/s");
    let image_seconds = Work::for_photographs(1, CAMERA_BYTES).total();
    for (machines, slowdown) in [(1, 1.0), (2, 1.0), (5, 1.0), (10, 2.0), (20, 2.0)] {
        let rig = Rig::start(Hardware { machines, gigabits: 1.0, slowdown });
        rig.warm_up(RANKER);
        let count = 1_000 * machines.min(5);
        let photographs = rig.photographs(&format!("{SHARE}/photos"), count, CAMERA_BYTES);
        let before = rig.client_machine_bytes();
        let timeline = rig.infer(RANKER, &photographs.dir.to_string_lossy(), &photographs);
        let sent = (rig.client_machine_bytes() - before) / (count as f64 * CAMERA_BYTES as f64);
        println!("    {count} images: {timeline}");
        let cores = timeline.steady_cores();
        let rate = cores / image_seconds;
        let gigabits = rate * CAMERA_BYTES as f64 * 8e-9;
        let id = format!("scale.in-place.{machines}");
        record(&format!("{id}.steady"), rate, "images/s");
        record(&format!("{id}.busy"), 100.0 * cores / (machines * CORES) as f64, "%");
        record(&format!("{id}.share"), 100.0 * gigabits / SHARE_GIGABITS, "%");
        record(&format!("{id}.client"), 100.0 * sent, "%");
    }
}

/// Checks that prefetching hides the latency of a real S3 server. `LATENCY_MS` overrides it.
pub fn bucket() {
    const IMAGES: usize = 20_000;
    const IMAGES_PER_SECOND: f64 = 300.0;
    let latency = Duration::from_millis(env_number("LATENCY_MS", 30));
    println!(
        "`infer` on {IMAGES} objects of 10 KB in MinIO, with {latency:?} added to each request"
    );
    let data = tempfile::tempdir_in("/dev/shm").expect("create a temporary directory");
    let Some(store) = Minio::start(data.path(), HUB_ADDR.into()) else { return };
    let endpoint = minio::add_latency(store.addr, latency);
    let address = format!("s3://{BUCKET}/photos");
    let share_bucket = |node: &mut Command| {
        minio::configure(node.args(["--share", &address]), endpoint, SECRET_KEY);
    };
    let slowdown = CORES as f64 / INFERENCE_SECONDS / IMAGES_PER_SECOND;
    let rig = Rig::start_with(Hardware { machines: 1, gigabits: 1.0, slowdown }, share_bucket);
    rig.warm_up(RANKER);
    let photographs = rig.photographs(&format!("{SHARE}/photos"), IMAGES, Photographs::BYTES_MIN);
    (0..IMAGES).into_par_iter().for_each(|index| {
        let name = format!("photo{index}.jpg");
        let content = std::fs::read(photographs.dir.join(&name)).expect("read the file");
        store.put(&format!("photos/{name}"), &content);
    });
    let rate = |dataset: &str| {
        let timeline = rig.infer_in_batches(RANKER, dataset, &photographs, None);
        let rate = IMAGES as f64 / (timeline.seconds() * slowdown);
        println!("    {rate:.0} images/s in real time from {dataset}\n      {timeline}");
        rate
    };
    record("scale.bucket.directory", rate(&photographs.dir.to_string_lossy()), "images/s");
    record("scale.bucket.rate", rate(&address), "images/s");
}

/// Checks that one client keeps a large cluster busy.
pub fn busy() {
    const MACHINES: usize = 20;
    const IMAGES: usize = 12_000;
    println!("`classify` on photographs of 100 KB");
    let rig = Rig::start(Hardware { machines: MACHINES, gigabits: 10.0, slowdown: 2.0 });
    rig.warm_up(EMBEDDER);
    let photographs = rig.photographs("photos", IMAGES, WEB_BYTES);
    let before = rig.counters();
    let timeline = rig.classify(EMBEDDER, &photographs).timeline;
    let tasks = rig.counters().since(&before, Counter::Tasks);
    let percent = |cores: f64| 100.0 * cores / (MACHINES * CORES) as f64;
    println!("    {IMAGES} images: {timeline}");
    println!("    {:.1} images per task", IMAGES as f64 / tasks);
    record("scale.busy.steady", percent(timeline.steady_cores()), "%");
    record("scale.busy.overall", percent(timeline.overall_cores()), "%");
}

/// Checks that most inputs run on a node that holds a replica. The nodes have loaded the model
/// before, so its bytes are not counted.
pub fn locality() {
    const IMAGES: usize = 12_000;
    println!("`infer` on stored photographs of 10 KB");
    let rig = Rig::start(Hardware { machines: MACHINES_MAX, gigabits: 10.0, slowdown: 2.0 });
    rig.warm_up(RANKER);
    let photographs = rig.photographs("photos", IMAGES, Photographs::BYTES_MIN);
    rig.upload(&photographs);
    let before = rig.counters();
    let timeline = rig.infer(RANKER, "photo.jpg", &photographs);
    let reads = rig.counters().since(&before, Counter::BlobBytesRead) / photographs.bytes as f64;
    println!("    {IMAGES} images in batches of up to {BATCH}: {timeline}");
    record("scale.locality.remote-reads", reads / IMAGES as f64, "");
}

/// Repeats `make bench-takeover PARTS=killed` on cores whose speed does not vary. Tasks are short,
/// so that none bridges the election.
pub fn takeover() {
    println!("The coordinator is killed during ten jobs on stored photographs of 10 KB");
    let round = |_| {
        let rig = Rig::start(Hardware { machines: 7, gigabits: 1.0, slowdown: 1.0 });
        rig.warm_up(RANKER);
        rig.upload(&rig.photographs("photos", 5_000, Photographs::BYTES_MIN));
        rig.kill_coordinator_during(10, &[RANKER, "photo.jpg", "2"])
    };
    let rounds: Vec<Recovery> = (0..env_number("ROUNDS", 12)).map(round).collect();
    Recovery::record("scale.takeover", &rounds);
}

/// Checks that the log carries no bulk data, and that each row reaches the client once.
pub fn traffic() {
    const MACHINES: usize = 8;
    const IMAGES: usize = 4_000;
    println!("Traffic of {IMAGES} images, in frames without encryption and TCP/IP headers");
    println!("  log: all Raft messages in both directions, heartbeats included");
    println!("  client: all replies of its node, relative to each row encoded once");
    let rig = Rig::start(Hardware { machines: MACHINES, gigabits: 1.0, slowdown: 1.0 });
    let photographs = rig.photographs("photos", IMAGES, Photographs::BYTES_MIN);
    let report_log = |output: &str, before: &Counters, after: &Counters| {
        // The coordinator sends nothing to itself.
        let bytes = after.since(before, Counter::RaftBytesSent) / (IMAGES * (MACHINES - 1)) as f64;
        record(&format!("scale.traffic.{output}.log"), bytes, "bytes");
    };
    let report_classify = |output: &str, model: &str, outcome_of: fn(&Value) -> Outcome| {
        rig.warm_up(model);
        let before = rig.counters();
        let rows = rig.classify(model, &photographs).rows;
        let after = rig.counters();
        report_log(output, &before, &after);
        // A row is an input's index and its outcome.
        let row_bytes: usize = rows.iter().map(|row| encode(&(0u32, outcome_of(row))).len()).sum();
        let ratio = after.since(&before, Counter::ReplyBytesSent) / row_bytes as f64;
        record(&format!("scale.traffic.{output}.client"), ratio, "");
    };
    report_classify("embeddings", EMBEDDER, embedding);
    report_classify("rankings", RANKER, ranking);
    // The rows of `infer` go into a result file instead of to a client.
    rig.upload(&photographs);
    let before = rig.counters();
    rig.infer(RANKER, "photo.jpg", &photographs);
    report_log("labels", &before, &rig.counters());
}

/// Returns an outcome of the same size as the one that became `_row`.
fn embedding(_row: &Value) -> Outcome {
    postprocess::embedding::row(Floats::new(&[1.0; EMBEDDING_DIM]))
}

/// Returns an outcome of the same size as the one that became `row`.
fn ranking(row: &Value) -> Outcome {
    let labels = row["top"].as_array().expect("a list of labels").iter();
    let label = |entry: &Value| (entry["label"].as_str().expect("a label").into(), 0.0);
    let output = OutputSpec { top: Some(classification::USUAL_TOP), ..OutputSpec::default() };
    classification::row(&output, labels.map(label).collect(), None)
}
