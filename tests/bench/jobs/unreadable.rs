//! What dead inputs cost: the same job over MinIO, before and after a tenth of its objects are
//! deleted between the listing and the reads. `INPUTS` sizes it.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Instant;

use rayon::prelude::*;
use test_support::digits::{Split, read_digits};
use test_support::measurements::{env_number, record};
use test_support::minio::{self, BUCKET, Minio, SECRET_KEY};
use test_support::{Cluster, Process, TIMEOUT, wait_until};

const NODES: usize = 3;

pub fn measure(dir: &Path) {
    let inputs = env_number("INPUTS", 50_000);
    let Some(digits) = read_digits(Split::Test, 1_000) else { return };
    let data = tempfile::tempdir_in("/dev/shm").expect("create a temporary directory");
    let Some(store) = Minio::start(data.path(), Ipv4Addr::LOCALHOST.into()) else { return };
    let key = |index: usize| format!("digits/{index:07}.png");
    let put = |index| store.put(&key(index), &digits[index % digits.len()].1);
    (0..inputs).into_par_iter().for_each(put);
    let address = format!("s3://{BUCKET}/digits");
    let cluster = start_cluster(&dir.join("unreadable"), &store, &address);

    // Only the first objects can be read before the job is paused.
    let dead = (inputs / 5..inputs).step_by(8).map(key);
    for (id, dead) in [("none", Vec::new()), ("tenth", dead.collect())] {
        let job = cluster.json("n1", &["infer", "lenet", &address])["job"].to_string();
        cluster.ok("n1", &["pause", &job]);
        let stats = |field: &str| {
            let jobs = cluster.json("n1", &["job_stats"])["jobs"].take();
            jobs.as_array().and_then(|jobs| jobs.last()?[field].as_u64()).expect("a count") as usize
        };
        wait_until("all is listed", TIMEOUT, || stats("total") == inputs);
        dead.par_iter().for_each(|key| store.delete(key));
        let start = Instant::now();
        cluster.ok("n1", &["resume", &job]);
        cluster.wait_for_jobs("n1", 10 * TIMEOUT);
        record(&format!("jobs.unreadable.{id}"), start.elapsed().as_secs_f64(), "s");
        assert_eq!((stats("count"), stats("errors")), (inputs, dead.len()));
    }
}

fn start_cluster(dir: &Path, store: &Minio, share: &str) -> Cluster {
    let mut cluster = Cluster::new(dir);
    for name in (1..=NODES).map(|number| format!("n{number}")) {
        let mut command = cluster.node_command(&name, &["--join", "--share", share]);
        minio::configure(&mut command, store.addr, SECRET_KEY);
        let node = Process::start(command, &dir.join(format!("{name}.log"))).expect("it starts");
        cluster.nodes.insert(name, node);
    }
    cluster.wait_for_members(NODES);
    cluster
}
