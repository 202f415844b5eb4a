//! The CPU time that the holder of a table lease, the writer, needs for each embedding of 768
//! values.
//!
//! The coordinator, the lease holder and two workers are separate processes. `ROWS` sets the size
//! of the job, in multiples of 10,000.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use test_support::embeddings::{self, destination_of_first_node, tar_of, writer_thread};
use test_support::measurements::{env_number, record};
use test_support::onnx::save_model;
use test_support::{Cluster, dlc_command};

const SHARD_ROWS: usize = 10_000;
/// How often the CPU time of the `writer` thread is read. The thread ends with its job, so its time
/// cannot be read afterwards.
const SAMPLING_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the CPU time of the thread with this directory in `/proc`.
fn thread_time(thread: &Path) -> Option<Duration> {
    let fields = fs::read_to_string(thread.join("schedstat")).ok()?;
    Some(Duration::from_nanos(fields.split(' ').next()?.parse().ok()?))
}

pub fn measure(dir: &Path) {
    let rows: usize = env_number("ROWS", 500_000);
    let share = dir.join("share");
    let images = embeddings::write_images(&share.join("images"), SHARD_ROWS);
    fs::write(share.join("shard"), tar_of(images.iter())).expect("write the shard");
    for number in 0..rows / SHARD_ROWS {
        symlink("shard", share.join(format!("{number}.tar"))).expect("create the link");
    }
    let path = share.to_string_lossy();
    let mut cluster = Cluster::without_models(&dir.join("cluster"));
    save_model(cluster.dir.join("wide.onnx"), embeddings::model());
    cluster.start_with("n1", &["--join"]).expect("it starts");
    cluster.start_with("holder", &["--join", "--worker", "--writable", &path]).expect("it starts");
    for name in ["w1", "w2"] {
        let options = ["--join", "--worker", "--share", &path, "--writable", &path];
        cluster.start_with(name, &options).expect("it starts");
    }
    cluster.wait_for_members(4);

    let before = ["holder", "n1"].map(|name| cluster.nodes[name].cpu_time());
    let out = destination_of_first_node(&path, 3);
    let dataset = format!("{path}/*.tar");
    let arguments = ["infer", "wide.onnx", &dataset, "--task", "embedding", "--out", &out];
    let mut command = dlc_command(cluster.nodes["n1"].addr, &cluster.dir, &arguments);
    let mut job = command.spawn().expect("`dlc` starts");
    let mut thread = None;
    let mut writer = None;
    while job.try_wait().expect("it was started").is_none() {
        thread = thread.or_else(|| writer_thread(&cluster.nodes["holder"]));
        writer = thread.as_deref().and_then(thread_time).or(writer);
        std::thread::sleep(SAMPLING_INTERVAL);
    }
    assert!(job.wait().expect("it has ended").success());

    for (id, time) in [
        ("jobs.lease_holder.writer", writer.expect("`holder` has held the lease")),
        ("jobs.lease_holder.process", cluster.nodes["holder"].cpu_time() - before[0]),
        ("jobs.lease_holder.coordinator", cluster.nodes["n1"].cpu_time() - before[1]),
    ] {
        record(id, time.as_secs_f64() * 1e6 / rows as f64, "µs");
    }
}
