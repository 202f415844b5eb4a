//! The time from the start of a single node with many small files until it has served a `get`.
//!
//! `FILES` (default 100,000) is the number of files. `COLD=1` drops the whole machine's page cache
//! before each start, as after a reboot, and needs root. `ROUNDS` defaults to 3.

use std::path::Path;
use std::time::{Duration, Instant};

use test_support::measurements::{env_number, median, record};
use test_support::{Cluster, wait_until};

use crate::rounds;

const TIMEOUT: Duration = Duration::from_secs(3600);
const CONTENT: [u8; 300] = [7; 300];

pub fn measure(dir: &Path) {
    let files: usize = env_number("FILES", 100_000);
    let is_cold = env_number("COLD", 0) == 1;
    let mut cluster = Cluster::without_models(dir);
    cluster.start_nodes(1);
    std::fs::write(dir.join("digit0.png"), CONTENT).expect("write the file");
    test_support::repeat_files(&dir.join("digit.png"), 1, files);
    cluster.ok("n1", &["upload_data", "digit.png", &files.to_string()]);
    let last_file = format!("digit{}.png", files - 1);
    // On another port, the node would first spend seconds looking for a member at the old one.
    let addr = cluster.nodes["n1"].addr.to_string();
    let log = dir.join("n1.log");
    let mut started = Instant::now();
    let mut times = Vec::new();
    for _ in 0..rounds(3) {
        cluster.kill("n1");
        std::fs::remove_file(&log).expect("remove the node's log");
        if is_cold {
            rustix::fs::sync();
            std::fs::write("/proc/sys/vm/drop_caches", "3").expect("COLD=1 needs root");
        }
        started = Instant::now();
        cluster.start_with("n1", &["--join", "--listen", &addr]).expect("start the node");
        wait_until("the node serves a file", TIMEOUT, || {
            cluster.dlc("n1", &["get", &last_file, "got"]).status == 0
        });
        times.push(started.elapsed().as_secs_f64());
        assert_eq!(std::fs::read(dir.join("got")).expect("read the file"), CONTENT);
    }
    eprintln!("restart: {times:.2?}");
    record("sdfs.restart.first-get", median(times), "s");
    wait_until("the node has checked its replicas", TIMEOUT, || {
        std::fs::read_to_string(&log).is_ok_and(|log| log.contains("checked the trailers"))
    });
    record("sdfs.restart.trailers-checked", started.elapsed().as_secs_f64(), "s");
}
