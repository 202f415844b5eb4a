//! Tar shards in MinIO, behind 30 ms of latency, compared with the same images in a directory.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use test_support::digits::{Split, read_digits};
use test_support::measurements::{env_number, median, record};
use test_support::minio::{self, BUCKET, Minio, SECRET_KEY};
use test_support::sample_images;
use test_support::{Cluster, Process, TIMEOUT};

const NODES: usize = 3;
const SHARDS: usize = 6;
const LATENCY: Duration = Duration::from_millis(30);

struct Workload {
    name: &'static str,
    model: &'static str,
    extension: &'static str,
    /// The distinct image files, which are repeated to fill each shard.
    images: Vec<Vec<u8>>,
    shard_images: usize,
}

pub fn measure(dir: &Path) {
    let Some(digits) = read_digits(Split::Test, 1_000) else { return };
    let digits = digits.into_iter().map(|(_, image)| image).collect();
    let flowers =
        sample_images(100).into_iter().map(|path| fs::read(path).expect("readable")).collect();
    let data = tempfile::tempdir_in("/dev/shm").expect("create a temporary directory");
    let Some(store) = Minio::start(&data.path().join("minio"), Ipv4Addr::LOCALHOST.into()) else {
        return;
    };
    let endpoint = minio::add_latency(store.addr, LATENCY);
    let mut cluster = Cluster::new(&dir.join("shards"));
    let directory = data.path().to_str().expect("UTF-8");
    for name in (1..=NODES).map(|number| format!("n{number}")) {
        let options = ["--join", "--share", directory, "--share", &format!("s3://{BUCKET}")];
        let mut command = cluster.node_command(&name, &options);
        minio::configure(&mut command, endpoint, SECRET_KEY);
        let log = dir.join(format!("shards/{name}.log"));
        cluster.nodes.insert(name, Process::start(command, &log).expect("it starts"));
    }
    cluster.wait_for_members(NODES);
    for workload in [
        Workload {
            name: "digits",
            model: "lenet",
            extension: "png",
            images: digits,
            shard_images: 15_000,
        },
        Workload {
            name: "flowers",
            model: "resnet50",
            extension: "jpg",
            images: flowers,
            shard_images: 60,
        },
    ] {
        let bytes = workload.write(data.path(), &store);
        workload.compare(&cluster, directory, bytes);
    }
}

impl Workload {
    /// Writes the images below `directory` and into `store`. Returns the size of the shards.
    fn write(&self, directory: &Path, store: &Minio) -> usize {
        let write_shard = |shard| {
            let directory = directory.join(format!("{}/{shard}", self.name));
            fs::create_dir_all(&directory).expect("create a directory");
            for (number, image) in self.images.iter().cycle().take(self.shard_images).enumerate() {
                let path = directory.join(format!("{number}.{}", self.extension));
                fs::write(path, image).expect("write an image");
            }
            let mut builder = tar::Builder::new(Vec::new());
            builder.append_dir_all(".", &directory).expect("read the directory");
            let archive = builder.into_inner().expect("it is in memory");
            store.put(&format!("{}/{shard}.tar", self.name), &archive);
            archive.len()
        };
        (0..SHARDS).map(write_shard).sum()
    }

    fn compare(&self, cluster: &Cluster, directory: &str, shard_bytes: usize) {
        let Workload { name, model, .. } = self;
        let time = |dataset: &str| {
            let start = Instant::now();
            cluster.ok("n1", &["infer", model, dataset]);
            cluster.wait_for_jobs("n1", 10 * TIMEOUT);
            let seconds = start.elapsed().as_secs_f64();
            let rows = cluster.finished_queries("n1").pop();
            assert_eq!(rows, Some((SHARDS * self.shard_images) as u64));
            seconds
        };
        // This loads the model.
        let local = format!("{directory}/{name}");
        time(&local);
        let rounds = env_number("ROUNDS", 3);
        let bytes_before = minio::proxied_bytes();
        let ratios =
            (0..rounds).map(|_| time(&local) / time(&format!("s3://{BUCKET}/{name}/*.tar")));
        record(&format!("jobs.shards.{name}.rate"), median(ratios.collect()), "");
        let bytes = (minio::proxied_bytes() - bytes_before) as f64;
        record(&format!("jobs.shards.{name}.bytes"), bytes / (rounds * shard_bytes) as f64, "");
    }
}
