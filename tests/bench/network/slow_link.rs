//! `put` of 1 MB while one of five machines is behind a link of 1 Mbit/s (guarantee P17).

use std::path::Path;

use test_support::measurements::{env_number, max, median, record};
use test_support::namespaces::{cluster, set_qdisc};
use test_support::wait_until;

use crate::{MEGABYTE, TIMEOUT, random_file, time};

const NODES: usize = 5;

pub fn measure(dir: &Path) {
    let cluster = cluster(dir, NODES);
    random_file(&dir.join("small"), MEGABYTE);
    let mut count = 0;
    let mut put = || {
        count += 1;
        time(1, dir, &["put", "small", &format!("small{count}")])
    };
    let rounds = env_number("ROUNDS", 21);
    record("network.slow-link.baseline", median((0..rounds).map(|_| put()).collect()), "s");
    let slow = if cluster.wait_for_coordinator("n1") == "n5" { 4 } else { 5 };
    set_qdisc(slow, "tbf rate 1mbit burst 8kb latency 200ms");
    let mut unreported = Vec::new();
    wait_until("the slow node is reported", TIMEOUT, || {
        unreported.push(put());
        cluster.json("n1", &["under"])["slow"][0] == format!("n{slow}")
    });
    record("network.slow-link.unreported", max(&unreported), "s");
    record("network.slow-link.reported", median((0..rounds).map(|_| put()).collect()), "s");
}
