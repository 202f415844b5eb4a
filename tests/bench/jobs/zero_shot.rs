//! Zero-shot and few-shot classification: accuracy on the flowers dataset, and latency with a cold
//! embedding cache.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use dlc_protocol::types::Rng;
use test_support::measurements::{env_number, median, memory_kib, record};
use test_support::{Cluster, executable, flowers_dir, root, sample_images};

use crate::photographs::PythonBaseline;

/// The directory and the label of each class in the flowers dataset.
const CLASSES: [(&str, &str); 5] = [
    ("daisy", "daisy"),
    ("dandelion", "dandelion"),
    ("roses", "rose"),
    ("sunflowers", "sunflower"),
    ("tulips", "tulip"),
];
const LABELS: &str = "daisy, dandelion, rose, sunflower, tulip";

/// Measures zero-shot and linear probe accuracy on the flowers dataset.
pub fn measure_accuracy(dir: &Path) {
    let Some(flowers) = flowers_dir() else {
        return println!("zero-shot: SKIPPED, data/flowers is missing; `make data` fetches it");
    };
    let cluster = Cluster::with_nodes(&dir.join("zero-shot"), 1);
    // Embedding the whole dataset takes minutes, so keep the cache for the next run.
    let cache_dir = root().join("target/bench-zero-shot");
    std::fs::create_dir_all(&cache_dir).expect("create the directory");
    std::os::unix::fs::symlink(cache_dir, cluster.dir.join("cache")).expect("create the symlink");
    let class_files = CLASSES.map(|(image_dir, _)| files_in(&flowers.join(image_dir)));
    let predict = |options: &[&str], count| -> Vec<(&str, String)> {
        let of_class = |(files, (_, expected)): (&Vec<PathBuf>, (_, &'static str))| {
            let predicted = classify(&cluster, options, &files[..files.len().min(count)]);
            predicted.into_iter().map(move |label| (expected, label))
        };
        class_files.iter().zip(CLASSES).flat_map(of_class).collect()
    };
    let zero_shot = predict(&["--labels", LABELS], usize::MAX);
    let correct = percent(&zero_shot, |(expected, label)| expected == label);
    let wrong = percent(&zero_shot, |(expected, label)| expected != label && label != "not sure");
    record("accuracy.zero-shot.right", correct, "%");
    record("accuracy.zero-shot.wrong", wrong, "%");
    let with_default_labels = predict(&[], 100);
    let correct = percent(&with_default_labels, |(expected, label)| expected == label);
    let distinct_labels =
        BTreeSet::from_iter(with_default_labels.iter().map(|(_, label)| label)).len();
    record("accuracy.default-labels.right", correct, "%");
    record("accuracy.default-labels.distinct", distinct_labels as f64, "");

    let ten_shot =
        |shift: usize| (0..5).map(move |class| (CLASSES[(class + shift) % 5].1, class, 10));
    let accuracy = evaluate_probe(&cluster, &class_files, &ten_shot(0).collect::<Vec<_>>(), 5);
    record("accuracy.probe.balanced", accuracy, "%");
    let permuted = evaluate_probe(&cluster, &class_files, &ten_shot(1).collect::<Vec<_>>(), 5);
    record("accuracy.probe.permuted", permuted, "%");
    let imbalanced = evaluate_probe(&cluster, &class_files, &[("tulip", 4, 8), ("rose", 2, 40)], 1);
    record("accuracy.probe.imbalanced", imbalanced, "%");
}

/// Trains a linear probe on `classes`, each a name, an index into `class_files` and a number of
/// examples. Returns the accuracy in percent on the held-out images of the first `evaluated`
/// classes, averaged over several random splits.
fn evaluate_probe(
    cluster: &Cluster,
    class_files: &[Vec<PathBuf>],
    classes: &[(&str, usize, usize)],
    evaluated: usize,
) -> f64 {
    let mut results = Vec::new();
    for seed in 0..env_number("ROUNDS", 5) {
        let mut rng = Rng::new(seed);
        let image_dir = tempfile::tempdir().expect("create a temporary directory");
        let mut held_out = Vec::new();
        for (name, class, count) in classes {
            let mut files = class_files[*class].clone();
            files.sort_by_cached_key(|_| rng.next_f32().to_bits());
            copy_files(&files[..*count], &image_dir.path().join(name));
            held_out.push((*name, files.split_off(*count)));
        }
        cluster.ok("n1", &["train", "probe", &image_dir.path().display().to_string()]);
        for (name, files) in &held_out[..evaluated] {
            let predicted = classify(cluster, &["--model", "probe"], files);
            results.extend(predicted.iter().map(|label| label == name));
        }
    }
    percent(&results, |is_correct| *is_correct)
}

/// Compares the end-to-end time from a cold start with the Python baseline. Then measures the
/// speedup of two nodes over one, and the peak memory of a node with many threads.
pub fn time_cold_cache(dir: &Path) {
    let Some(script) = PythonBaseline::find() else {
        return;
    };
    let image_dir = dir.join("first");
    copy_files(&sample_images(env_number("PHOTOGRAPHS", 500)), &image_dir);
    let round = |_| {
        let cache = tempfile::tempdir().expect("create a temporary directory");
        let ours = seconds(|| run_standalone(cache.path(), &["classify"], &image_dir));
        let baseline = seconds(|| {
            script.run(&test_support::root().join("models/siglip.onnx"), 224, 224, &image_dir)
        });
        println!("  {ours:.1} s, {baseline:.1} s");
        ours / baseline
    };
    let ratio = median((0..env_number("ROUNDS", 3)).map(round).collect());
    record("jobs.cold-cache.ratio", ratio, "");

    let run_on = |nodes: usize, threads: &str| {
        let mut cluster = Cluster::new(&dir.join(format!("first-{nodes}-{threads}")));
        for node in 1..=nodes {
            let options = ["--join", "--threads", threads];
            cluster.start_with(&format!("n{node}"), &options).expect("start the process");
        }
        cluster.wait_for_members(nodes);
        let time = seconds(|| drop(classify(&cluster, &[], std::slice::from_ref(&image_dir))));
        let node = &cluster.nodes["n1"];
        let processes = [node.child.id()].into_iter().chain(node.subprocesses());
        (time, processes.map(|pid| memory_kib(&pid.to_string(), "VmHWM")).sum::<u64>() >> 10)
    };
    let ratio = run_on(1, "1").0 / run_on(2, "1").0;
    record("jobs.cold-cache.two-nodes", ratio, "");
    let (_, megabytes) = run_on(1, "16");
    record("jobs.cold-cache.memory", megabytes as f64, "MiB");
}

/// Runs `dlc` without a running node, so that it starts a temporary one.
pub fn run_standalone(cache: &Path, args: &[&str], image_dir: &Path) {
    let mut command = Command::new(executable("dlc"));
    command.args(args).arg(image_dir).current_dir(cache);
    let output = command.env("XDG_CACHE_HOME", cache).env("XDG_CONFIG_HOME", cache).output();
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
}

/// Runs `classify`, and returns the label of each row.
pub fn classify(cluster: &Cluster, options: &[&str], paths: &[PathBuf]) -> Vec<String> {
    let paths = paths.iter().map(|path| path.to_str().expect("UTF-8"));
    let args: Vec<&str> = ["classify"].iter().chain(options).copied().chain(paths).collect();
    let rows = cluster.ok("n1", &args);
    rows.lines().skip(1).map(|row| row.rsplit(',').nth(2).expect("a label").into()).collect()
}

pub fn files_in(image_dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(image_dir).expect("list the directory").flatten();
    BTreeSet::from_iter(entries.map(|entry| entry.path())).into_iter().collect()
}

pub fn copy_files(files: &[PathBuf], image_dir: &Path) {
    std::fs::create_dir_all(image_dir).expect("create the directory");
    for (number, file) in files.iter().enumerate() {
        std::fs::copy(file, image_dir.join(format!("{number}.jpg"))).expect("copy the file");
    }
}

fn percent<T>(all: &[T], predicate: impl Fn(&T) -> bool) -> f64 {
    100.0 * all.iter().filter(|row| predicate(row)).count() as f64 / all.len() as f64
}

/// Returns how long `work` takes.
pub fn seconds(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}
