//! Large files: the time of `put`, `get` and `get-versions`.

use std::path::Path;
use std::time::Duration;

use test_support::Cluster;
use test_support::measurements::{median, record};

use crate::{baseline, rounds, start_cluster, time};

const SMALL: usize = 25_000_000;
const LARGE: usize = 500_000_000;
/// Pause before each measurement.
///
/// A virtual machine returns free memory to its host within this time. Faulting it back in takes
/// longer than copying the file, so every measurement must start from that same state.
const SETTLE_TIME: Duration = Duration::from_secs(4);

pub fn measure(dir: &Path) {
    let cluster = start_cluster(dir);
    for (bytes, size) in [(SMALL, "25mb"), (LARGE, "500mb")] {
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
        eprintln!("{size}: puts {puts:.3?}, baselines {put_baselines:.3?}");
        eprintln!("{size}: gets {gets:.3?}, baselines {get_baselines:.3?}");
        record(&format!("sdfs.put.{size}.seconds"), median(puts), "s");
        record(&format!("sdfs.put.{size}.baseline"), median(put_baselines), "s");
        record(&format!("sdfs.get.{size}.seconds"), median(gets), "s");
        record(&format!("sdfs.get.{size}.baseline"), median(get_baselines), "s");
    }
    measure_versions(&cluster, dir);
}

fn measure_versions(cluster: &Cluster, dir: &Path) {
    const VERSIONS: usize = 5;
    let source = dir.join("source");
    for version in 0..VERSIONS {
        write_random(&source, SMALL + version);
        cluster.ok("n1", &["put", source.to_str().expect("a UTF-8 path"), "versions"]);
    }
    let times = (0..rounds(5)).map(|_| {
        let args = ["get-versions", "versions", &VERSIONS.to_string(), "got"];
        let seconds = time(|| drop(cluster.ok("n1", &args)));
        // Otherwise the next round would also measure the removal of the old files.
        for version in 0..VERSIONS {
            let _ = std::fs::remove_file(dir.join(format!("got_v{version}")));
        }
        seconds
    });
    record("sdfs.get-versions.seconds", median(times.collect()), "s");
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
