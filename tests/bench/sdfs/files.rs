//! Large files: the time of `put`, `get` and `get-versions`, and the nodes' memory growth.

use std::path::Path;
use std::time::Duration;

use test_support::Cluster;
use test_support::measurements::{median, verdict};

use crate::{GROWTH_MAX, baseline, memory, memory_growth, report, rounds, start_cluster, time};

const SMALL: usize = 25_000_000;
const LARGE: usize = 500_000_000;
/// Seconds allowed for a `get` to start, look up the holders and connect.
const GET_OVERHEAD: f64 = 0.05;
/// Pause before each measurement.
///
/// A virtual machine returns free memory to its host within this time. Faulting it back in takes
/// longer than copying the file, so every measurement must start from that same state.
const SETTLE_TIME: Duration = Duration::from_secs(4);

pub fn measure(dir: &Path) {
    let cluster = start_cluster(dir);
    let before = memory(&cluster);
    let mut small_get_time = 0.0;
    for (bytes, description) in [(SMALL, "25 MB"), (LARGE, "500 MB")] {
        let source = dir.join("source");
        write_random(&source, bytes);
        let path = source.to_str().expect("a UTF-8 path");
        let mut puts = vec![];
        let mut put_baselines = vec![];
        let mut gets = vec![];
        let mut get_baselines = vec![];
        for round in 0..rounds(5) {
            let name = format!("{bytes}-{round}");
            put_baselines.push(baseline::write_four_copies(dir, &source));
            baseline::clear(dir);
            std::thread::sleep(SETTLE_TIME);
            puts.push(time(|| drop(cluster.ok("n1", &["put", path, &name]))));
            std::thread::sleep(SETTLE_TIME);
            get_baselines.push(baseline::copy_and_hash(dir, &source));
            baseline::clear(dir);
            std::thread::sleep(SETTLE_TIME);
            gets.push(time(|| drop(cluster.ok("n1", &["get", &name, "got"]))));
            assert_eq!(digest(&dir.join("got")), digest(&source), "the same bytes");
            cluster.ok("n1", &["delete", &name]);
            let _ = std::fs::remove_file(dir.join("got"));
            std::thread::sleep(SETTLE_TIME);
        }
        eprintln!("{description}: puts {puts:.3?}, baselines {put_baselines:.3?}");
        eprintln!("{description}: gets {gets:.3?}, baselines {get_baselines:.3?}");
        let put = median(puts);
        let baseline = median(put_baselines);
        report(
            &format!("put {description} (four replicas, synced)"),
            put,
            baseline,
            1.5 * baseline,
        );
        let get = median(gets);
        let baseline = median(get_baselines);
        report(
            &format!("get {description} (warm copy and hash)"),
            get,
            baseline,
            1.5 * baseline + GET_OVERHEAD,
        );
        if bytes == SMALL {
            small_get_time = get;
        }
    }
    let growth = memory_growth(&cluster, &before);
    println!(
        "memory of a node grew by {growth} MiB (at most {GROWTH_MAX}): {}",
        verdict(growth <= GROWTH_MAX)
    );
    measure_versions(&cluster, dir, small_get_time);
}

fn measure_versions(cluster: &Cluster, dir: &Path, small_get_time: f64) {
    let source = dir.join("source");
    let versions = rounds(5).max(5);
    for version in 0..versions {
        write_random(&source, SMALL + version);
        cluster.ok("n1", &["put", source.to_str().expect("a UTF-8 path"), "versions"]);
    }
    for count in 1..=5 {
        let times = (0..rounds(5)).map(|_| {
            let args = ["get-versions", "versions", &count.to_string(), "got"];
            let seconds = time(|| drop(cluster.ok("n1", &args)));
            // Otherwise the next round would also measure the removal of the old files.
            for version in 0..versions {
                let _ = std::fs::remove_file(dir.join(format!("got_v{version}")));
            }
            seconds
        });
        let median_time = median(times.collect());
        let description = format!("get-versions {count} x 25 MB (gets)");
        let baseline = f64::from(count) * small_get_time;
        report(&description, median_time, baseline, baseline.max(5.0 * small_get_time));
    }
}

fn digest(path: &Path) -> blake3::Hash {
    blake3::hash(&std::fs::read(path).expect("read the file"))
}

/// Writes pseudorandom bytes, which no file system can compress.
fn write_random(path: &Path, bytes: usize) {
    let mut content = vec![0; bytes];
    let mut output = blake3::Hasher::new_derive_key("bench-sdfs").finalize_xof();
    output.set_position(bytes as u64);
    output.fill(&mut content);
    std::fs::write(path, content).expect("write the file");
}
