//! The result cache: a second question over cached images, and one new image beside a million
//! cached ones. The cached embeddings are synthetic, because computing them would take days.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use dlc_client::Client;
use dlc_client::images::cache::{Cache, ResultCache};
use dlc_client::registry::{self, DEFAULT_MODEL};
use dlc_model::postprocess::embedding;
use dlc_model::vector::normalize;
use dlc_protocol::job::OutputSpec;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::types::{Digest, Rng};
use dlc_table::Floats;
use test_support::measurements::{max, median, record};
use test_support::models::EMBEDDING_DIM;
use test_support::{Cluster, dlc_command, sample_images};

use crate::zero_shot::{classify, run_standalone, seconds};

const LARGE_CACHE_IMAGES: u32 = 1_000_000;
/// Seeding commits after this many images.
const COMMIT_IMAGES: u32 = 20_000;
const ROUNDS: usize = 9;
/// The queries over cached images. `ROUND` stands for a new prompt.
const COMMANDS: [&[&str]; 3] =
    [&["classify"], &["classify", "--labels", "ROUND, tulip"], &["find", "ROUND"]];

/// Measures the latency of the slowest command over images whose embeddings are cached.
pub fn time_warm_cache(dir: &Path) {
    let cluster = Cluster::with_nodes(&dir.join("second"), 1);
    let cache = cluster.dir.join("cache");
    if classify(&cluster, &["--labels", "rose"], &sample_images(1)).is_empty() {
        return;
    }
    for count in [10_000, 100_000] {
        let image_dir = cluster.dir.join(count.to_string());
        seed_cache(&cluster, &image_dir, count);
        // Files get a fingerprint once they are two seconds old. Later runs need not read them.
        std::thread::sleep(Duration::from_secs(2));
        classify(&cluster, &[], std::slice::from_ref(&image_dir));
        let time_command = |command: &[&str], round: usize, is_running: bool| {
            // Use a new prompt each time, so that its embedding is not cached.
            let prompt = format!("rose {count} {round} {is_running} {}", command.len());
            let args: Vec<String> =
                command.iter().map(|argument| argument.replace("ROUND", &prompt)).collect();
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            let path = image_dir.display().to_string();
            seconds(|| match is_running {
                true => drop(cluster.ok("n1", &[&args[..], &[&path]].concat())),
                false => run_standalone(&cache, &args, &image_dir),
            })
        };
        for (node, is_running) in [("running", true), ("temporary", false)] {
            let times = COMMANDS.map(|command| {
                median((0..5).map(|round| time_command(command, round, is_running)).collect())
            });
            record(&format!("jobs.warm-cache.{count}.{node}"), max(&times), "s");
        }
    }
}

/// Measures `classify` of one new photograph with a million cached images, and with hardly any.
pub fn time_large_cache(dir: &Path) {
    let cluster = Cluster::with_nodes(&dir.join("large"), 1);
    let samples = sample_images(1);
    if classify(&cluster, &[], &samples).is_empty() {
        return;
    }
    let Seeder { cache, results, embedding } = Seeder::new(&cluster);
    let seeding = seconds(|| {
        for number in 1..=LARGE_CACHE_IMAGES {
            let image = Digest::of(&number.to_le_bytes());
            results.insert(&image, &embedding);
            results.insert_file(&Digest::of(&image.0), &image);
            if number % COMMIT_IMAGES == 0 {
                cache.commit();
            }
        }
    });
    println!("{LARGE_CACHE_IMAGES} images cached in {seeding:.0} s");
    let photograph = std::fs::read(&samples[0]).expect("read the file");
    let mut number = 0u32;
    let mut command = |cache: &str| {
        // Trailing bytes give the file a new digest.
        number += 1;
        let bytes = [&photograph[..], &number.to_le_bytes()].concat();
        std::fs::write(cluster.dir.join("new.jpg"), bytes).expect("write the file");
        let addr = cluster.nodes["n1"].addr;
        let mut command = dlc_command(addr, &cluster.dir, &["classify", "new.jpg"]);
        command.env("XDG_CACHE_HOME", cluster.dir.join(cache)).stdout(Stdio::null());
        command
    };
    let time = |mut command: Command| seconds(|| assert!(command.status().expect("run").success()));
    let rounds = (0..ROUNDS).map(|_| (time(command("cache")), time(command("empty"))));
    let (large, empty): (Vec<f64>, Vec<f64>) = rounds.unzip();
    record("jobs.large-cache.seconds", median(large), "s");
    record("jobs.large-cache.slowest-empty", max(&empty), "s");
    let megabytes = peak_memory_kib(command("cache")) * 1024 / 1_000_000;
    record("jobs.large-cache.memory", megabytes as f64, "MB");
}

/// Runs `command`, and samples its high-water mark every millisecond. `getrusage` would count the
/// memory of this process too, which the child has until its `exec`.
fn peak_memory_kib(mut command: Command) -> u64 {
    let mut child = command.spawn().expect("start the process");
    let path = format!("/proc/{}/status", child.id());
    let sample = || {
        let status = std::fs::read_to_string(&path).ok()?;
        status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()
    };
    let mut peak = None;
    while let Some(kib) = sample() {
        peak = Some(kib);
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(child.wait().expect("wait for the process").success());
    peak.expect("at least one sample")
}

/// Fills the cache that a cluster's commands use.
struct Seeder {
    cache: Cache,
    /// Of the default model.
    results: ResultCache,
    embedding: Outcome,
}

impl Seeder {
    fn new(cluster: &Cluster) -> Seeder {
        let mut client = Client::new(cluster.nodes["n1"].addr, test_support::keyring());
        let model = registry::find(&mut client, DEFAULT_MODEL).expect("the default model").model;
        let cache = Cache::in_directory(cluster.dir.join("cache/dlc/results"), u64::MAX);
        let results = cache.results(&model, &OutputSpec::embedding());
        let mut rng = Rng::new(1);
        let mut embedding: Vec<f32> = (0..EMBEDDING_DIM).map(|_| rng.next_f32() - 0.5).collect();
        normalize(&mut embedding);
        Seeder { cache, results, embedding: embedding::row(Floats::new(&embedding)) }
    }
}

/// Writes `count` distinct fake images, and caches an embedding for each.
fn seed_cache(cluster: &Cluster, image_dir: &Path, count: usize) {
    let Seeder { cache, results, embedding } = Seeder::new(cluster);
    for number in 0..count {
        let bytes = [b"\xff\xd8\xff\xe0", format!("{count} {number:64}").as_bytes()].concat();
        let album = image_dir.join(format!("album {}", number / 500));
        std::fs::create_dir_all(&album).expect("create the directory");
        std::fs::write(album.join(format!("IMG_{number}.jpg")), &bytes).expect("write the file");
        results.insert(&Digest::of(&bytes), &embedding);
    }
    cache.commit();
}
