//! Upload and download throughput for 10,000 small files with four replicas each.

use std::path::Path;

use test_support::measurements::{median, verdict};

use crate::{limits, rounds, start_cluster, time};

const FILES: usize = 10_000;
/// Required upload throughput in files per second.
const LEAST_RATE: f64 = 2_000.0;

pub fn measure(dir: &Path) {
    let cluster = start_cluster(dir);
    for number in 0..100 {
        let content = vec![number as u8; 300];
        std::fs::write(dir.join(format!("digit{number}.png")), content).expect("write the file");
    }
    let (mut uploads, mut upload_limits) = (Vec::new(), Vec::new());
    let (mut downloads, mut download_limits) = (Vec::new(), Vec::new());
    for _ in 0..rounds(5) {
        let folder = dir.join("limits");
        std::fs::create_dir_all(&folder).expect("create the directory");
        let seconds = limits::small_files(&folder, FILES, 300, 4).as_secs_f64();
        upload_limits.push(FILES as f64 / seconds);
        limits::clear(&folder);
        let count = FILES.to_string();
        let seconds = time(|| drop(cluster.ok("n1", &["upload_data", "digit.png", &count])));
        uploads.push(FILES as f64 / seconds);
        let seconds = time(|| drop(cluster.ok("n1", &["download_data", "digit.png", "got"])));
        downloads.push(FILES as f64 / seconds);
        let got = dir.join("got");
        assert_eq!(std::fs::read_dir(&got).expect("list the directory").count(), FILES);
        download_limits.push(FILES as f64 / limits::copy_folder(dir, &got));
        limits::clear(dir);
        std::fs::remove_dir_all(&got).expect("remove the directory");
        // Otherwise the next round would skip them.
        cluster.ok("n1", &["delete", "--dataset", "digit.png"]);
    }
    let (rate, limit) = (median(uploads), median(upload_limits));
    println!(
        "upload of {FILES} small files, four replicas: {rate:.0} files/s (plain files and one \
         syncfs: {limit:.0}), at least {LEAST_RATE}: {}",
        verdict(rate >= LEAST_RATE)
    );
    let (rate, limit) = (median(downloads), median(download_limits));
    println!(
        "download of {FILES} small files: {rate:.0} files/s (warm copy and hash of the files, one by \
         one: {limit:.0})"
    );
}
