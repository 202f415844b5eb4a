//! A node's memory growth while a sparse file of 10 GiB streams through it.

use std::path::Path;

use test_support::Cluster;
use test_support::measurements::record;

use crate::{memory, memory_growth, time};

const BYTES: u64 = 10 << 30;

pub fn measure(dir: &Path) {
    let mut cluster = Cluster::without_models(dir);
    cluster.start_nodes(1);
    let before = memory(&cluster);
    let source = std::fs::File::create(dir.join("source")).expect("create the file");
    source.set_len(BYTES).expect("a sparse file");
    let mut receipt = serde_json::Value::Null;
    let put = time(|| receipt = cluster.json("n1", &["put", "source", "sparse"]));
    let mut download = serde_json::Value::Null;
    let get = time(|| download = cluster.json("n1", &["get", "sparse", "got"]));
    assert_eq!((&receipt["bytes"], &receipt["digest"]), (&BYTES.into(), &download["digest"]));
    let length = std::fs::metadata(dir.join("got")).expect("the downloaded file").len();
    assert_eq!(length, BYTES);
    println!("one replica: put {put:.1} s, get {get:.1} s");
    record("sdfs.memory-growth.10gib", memory_growth(&cluster, &before), "MiB");
}
