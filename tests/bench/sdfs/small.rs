//! Upload and download throughput for 10,000 small files with four replicas each.

use std::path::Path;

use test_support::measurements::{median, record};

use crate::{baseline, rounds, start_cluster, time};

const FILES: usize = 10_000;

pub fn measure(dir: &Path) {
    let cluster = start_cluster(dir);
    for number in 0..100 {
        let content = vec![number as u8; 300];
        std::fs::write(dir.join(format!("digit{number}.png")), content).expect("write the file");
    }
    test_support::repeat_files(&dir.join("digit.png"), 100, FILES);
    let mut uploads = Vec::new();
    let mut upload_baselines = Vec::new();
    let mut downloads = Vec::new();
    let mut download_baselines = Vec::new();
    for _ in 0..rounds(3) {
        let baseline_dir = dir.join("limits");
        std::fs::create_dir_all(&baseline_dir).expect("create the directory");
        let seconds = baseline::write_small_files(&baseline_dir, FILES, 300, 4).as_secs_f64();
        upload_baselines.push(FILES as f64 / seconds);
        baseline::clear(&baseline_dir);
        let count = FILES.to_string();
        let seconds = time(|| drop(cluster.ok("n1", &["upload_data", "digit.png", &count])));
        uploads.push(FILES as f64 / seconds);
        let seconds = time(|| drop(cluster.ok("n1", &["download_data", "digit.png", "got"])));
        downloads.push(FILES as f64 / seconds);
        let download_dir = dir.join("got");
        assert_eq!(std::fs::read_dir(&download_dir).expect("list the directory").count(), FILES);
        download_baselines.push(FILES as f64 / baseline::copy_directory(dir, &download_dir));
        baseline::clear(dir);
        std::fs::remove_dir_all(&download_dir).expect("remove the directory");
        // Otherwise the next round would skip them.
        cluster.ok("n1", &["delete", "--dataset", "digit.png"]);
    }
    record("sdfs.small.upload.rate", median(uploads), "files/s");
    record("sdfs.small.upload.baseline", median(upload_baselines), "files/s");
    record("sdfs.small.download.rate", median(downloads), "files/s");
    record("sdfs.small.download.baseline", median(download_baselines), "files/s");
}
