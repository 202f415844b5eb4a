//! The parts `in-place`, `busy` and `traffic` of the scaling benchmark.

use dlc_messages::Counter;
use test_support::measurements::record;

use crate::cores::{CORES, SHARE_GIGABITS, Work};
use crate::rig::{Hardware, Rig};
use crate::stand_ins::Photographs;

/// The most machines that any part uses.
pub const MACHINES_MAX: usize = 20;
/// The batch size, which gives each core four images.
const BATCH: &str = "32";
const EMBEDDINGS: [&str; 2] = ["--task", "embedding"];
const CAMERA_BYTES: u64 = 4_000_000;
const WEB_BYTES: u64 = 100_000;

/// Checks that files which are read in place keep the cores busy, until the share is the limit.
pub fn in_place() {
    println!("`infer` on photographs of 4 MB below a share of {SHARE_GIGABITS} Gbit/s");
    let image_seconds = Work::for_photographs(1, CAMERA_BYTES).total();
    for (machines, slowdown) in [(1, 1.0), (2, 1.0), (5, 1.0), (10, 2.0), (20, 2.0)] {
        let rig = Rig::start(Hardware { machines, gigabits: 1.0, slowdown });
        let count = 1_000 * machines.min(5);
        let photographs = rig.photographs("photos", count, CAMERA_BYTES);
        let timeline = rig.infer(&photographs, &[BATCH]);
        println!("    {count} images: {timeline}");
        let cores = timeline.steady_cores();
        let rate = cores / image_seconds;
        let gigabits = rate * CAMERA_BYTES as f64 * 8e-9;
        assert!(gigabits < 1.1 * SHARE_GIGABITS, "cores.c has not seen the reads from the share");
        let id = format!("scale.in-place.{machines}");
        record(&format!("{id}.steady"), rate, "images/s");
        record(&format!("{id}.busy"), 100.0 * cores / (machines * CORES) as f64, "%");
        record(&format!("{id}.share"), 100.0 * gigabits / SHARE_GIGABITS, "%");
    }
}

/// Checks that one job keeps a large cluster busy.
pub fn busy() {
    const MACHINES: usize = 20;
    const IMAGES: usize = 12_000;
    println!("`infer` on photographs of 100 KB");
    let rig = Rig::start(Hardware { machines: MACHINES, gigabits: 10.0, slowdown: 2.0 });
    let photographs = rig.photographs("photos", IMAGES, WEB_BYTES);
    let before = rig.counters();
    let timeline = rig.infer(&photographs, &EMBEDDINGS);
    let tasks = rig.counters().since(&before, Counter::Tasks);
    let percent = |cores: f64| 100.0 * cores / (MACHINES * CORES) as f64;
    println!("    {IMAGES} images: {timeline}");
    println!("    {:.1} images per task", IMAGES as f64 / tasks);
    record("scale.busy.steady", percent(timeline.steady_cores()), "%");
}

/// Checks that the log carries no bulk data.
pub fn traffic() {
    const MACHINES: usize = 8;
    const IMAGES: usize = 4_000;
    println!("Raft messages for {IMAGES} embeddings, in both directions and with heartbeats");
    let rig = Rig::start(Hardware { machines: MACHINES, gigabits: 1.0, slowdown: 1.0 });
    let photographs = rig.photographs("photos", IMAGES, Photographs::BYTES_MIN);
    let before = rig.counters();
    rig.infer(&photographs, &EMBEDDINGS);
    let bytes = rig.counters().since(&before, Counter::RaftBytesSent);
    // The coordinator sends nothing to itself.
    record("scale.traffic.embeddings.log", bytes / (IMAGES * (MACHINES - 1)) as f64, "bytes");
}
