//! Zero-shot and few-shot classification: accuracy on the flowers dataset, and latency with a cold
//! and a warm embedding cache.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use dlc_protocol::types::{Digest, Rng};
use test_support::measurements::{median, memory, number, verdict};
use test_support::{Browser, Cluster, executable, flowers, photographs, root};

use crate::photographs::Script;

/// The directory and the label of each class in the flowers dataset.
const KINDS: [(&str, &str); 5] = [
    ("daisy", "daisy"),
    ("dandelion", "dandelion"),
    ("roses", "rose"),
    ("sunflowers", "sunflower"),
    ("tulips", "tulip"),
];
const WORDS: &str = "daisy, dandelion, rose, sunflower, tulip";

/// Measures zero-shot and linear probe accuracy on the flowers dataset.
pub fn judge(dir: &Path) {
    let Some(flowers) = flowers() else {
        return println!("zero-shot: SKIPPED, data/flowers is missing; `make data` fetches it");
    };
    let cluster = Cluster::with_nodes(&dir.join("zero-shot"), 1);
    // Embedding the whole dataset takes minutes, so keep the cache for the next run.
    let kept = root().join("target/bench-zero-shot");
    std::fs::create_dir_all(&kept).expect("create the directory");
    std::os::unix::fs::symlink(kept, cluster.dir.join("cache")).expect("create the symlink");
    let kinds = KINDS.map(|(folder, _)| files_in(&flowers.join(folder)));
    let answers = |options: &[&str], count| -> Vec<(&str, String)> {
        let of_kind = |(files, (_, word)): (&Vec<PathBuf>, (_, &'static str))| {
            let labels = labels(&cluster, options, &files[..files.len().min(count)]);
            labels.into_iter().map(move |label| (word, label))
        };
        kinds.iter().zip(KINDS).flat_map(of_kind).collect()
    };
    let own = answers(&["--labels", WORDS], usize::MAX);
    let right = percent(&own, |(word, label)| word == label);
    let wrong = percent(&own, |(word, label)| word != label && label != "not sure");
    let is_met = verdict(right >= 90.0 && wrong <= 1.0);
    println!("zero-shot, five labels: {right:.1} % correct, {wrong:.1} % wrong {is_met}");
    let everyday = answers(&[], 100);
    let right = percent(&everyday, |(word, label)| word == label);
    let folders = BTreeSet::from_iter(everyday.iter().map(|(_, label)| label)).len();
    let is_met = verdict(right >= 85.0 && folders <= 25);
    println!("default labels: {right:.1} % correct, {folders} distinct labels {is_met}");

    let ten = |shift: usize| (0..5).map(move |kind| (KINDS[(kind + shift) % 5].1, kind, 10));
    let named = teach(&cluster, &kinds, &ten(0).collect::<Vec<_>>(), 5);
    println!("linear probe, ten examples per class: {named:.1} % {}", verdict(named >= 97.0));
    let misnamed = teach(&cluster, &kinds, &ten(1).collect::<Vec<_>>(), 5);
    let is_met = verdict(misnamed >= named - 1.0);
    println!("the same with permuted class names: {misnamed:.1} % {is_met}");
    let few = teach(&cluster, &kinds, &[("tulip", 4, 8), ("rose", 2, 40)], 1);
    println!("imbalanced, 8 tulips and 40 roses: {few:.1} % {}", verdict(few >= 92.0));
}

/// Trains a linear probe on `classes`, each a name, an index into `class_files` and a number of
/// examples. Returns the accuracy in percent on the held-out images of the first `evaluated`
/// classes, averaged over several random splits.
fn teach(
    cluster: &Cluster,
    kinds: &[Vec<PathBuf>],
    classes: &[(&str, usize, usize)],
    judged: usize,
) -> f64 {
    let mut answers = Vec::new();
    for seed in 0..number("ROUNDS", 5) {
        let (mut random, folder) =
            (Rng::new(seed), tempfile::tempdir().expect("create a temporary directory"));
        let mut others = Vec::new();
        for (name, kind, count) in classes {
            let mut files = kinds[*kind].clone();
            files.sort_by_cached_key(|_| random.unit().to_bits());
            copy(&files[..*count], &folder.path().join(name));
            others.push((*name, files.split_off(*count)));
        }
        cluster.ok("n1", &["train", "probe", &folder.path().display().to_string()]);
        for (name, files) in &others[..judged] {
            let labels = labels(cluster, &["--model", "probe"], files);
            answers.extend(labels.iter().map(|label| label == name));
        }
    }
    percent(&answers, |is_right| *is_right)
}

/// Compares the end-to-end time from a cold start with the Python baseline. Then measures the
/// speedup of two nodes over one, and the peak memory of a node with many threads.
pub fn time_first_question(dir: &Path, script: &Script) {
    let folder = dir.join("first");
    copy(&photographs(number("PHOTOGRAPHS", 500)), &folder);
    let round = |_| {
        let cache = tempfile::tempdir().expect("create a temporary directory");
        let ours = seconds(|| alone(cache.path(), &["classify"], &folder));
        let theirs = seconds(|| {
            script.run(&test_support::root().join("models/siglip.onnx"), 224, 224, &folder)
        });
        println!("  {ours:.1} s, {theirs:.1} s");
        ours / theirs
    };
    let ratio = median((0..number("ROUNDS", 5)).map(round).collect());
    println!(
        "cold start, end to end: {ratio:.2} times as long as the Python baseline {}",
        verdict(ratio <= 1.1)
    );

    let on = |nodes: usize, threads: &str| {
        let mut cluster = Cluster::new(&dir.join(format!("first-{nodes}-{threads}")));
        for node in 1..=nodes {
            let options = ["--join", "--threads", threads];
            cluster.start_with(&format!("n{node}"), &options).expect("start the process");
        }
        cluster.wait_for_members(nodes);
        let time = seconds(|| drop(labels(&cluster, &[], std::slice::from_ref(&folder))));
        (time, memory(&cluster.nodes["n1"].child.id().to_string(), "VmHWM") >> 10)
    };
    let ratio = on(1, "1").0 / on(2, "1").0;
    println!(
        "two nodes with one thread each: {ratio:.2} times as fast as one {}",
        verdict(ratio >= 1.8)
    );
    let (_, megabytes) = on(1, "16");
    println!(
        "peak memory with --threads 16 (at most one compute thread per core): {megabytes} MiB {}",
        verdict(megabytes < 3800)
    );
}

/// Measures the latency of commands over images whose embeddings are cached.
pub fn time_second_question(dir: &Path) {
    let cluster = Cluster::with_nodes(&dir.join("second"), 1);
    let cache = cluster.dir.join("cache");
    if labels(&cluster, &["--labels", "rose"], &photographs(1)).is_empty() {
        return;
    }
    for (count, limits) in [(10_000, [1.0, 4.0]), (100_000, [1.5, 5.0])] {
        let folder = cluster.dir.join(count.to_string());
        pretend_to_know(&cache, &folder, count);
        for question in
            [&["classify"][..], &["classify", "--labels", "ROUND, tulip"], &["find", "ROUND"]]
        {
            let ask = |round: usize, is_running: bool| {
                // Use a new prompt each time, so that its embedding is not cached.
                let text = format!("rose {count} {round} {is_running} {}", question.len());
                let words: Vec<String> =
                    question.iter().map(|it| it.replace("ROUND", &text)).collect();
                let words: Vec<&str> = words.iter().map(String::as_str).collect();
                let path = folder.display().to_string();
                seconds(|| match is_running {
                    true => drop(cluster.ok("n1", &[&words[..], &[&path]].concat())),
                    false => alone(&cache, &words, &folder),
                })
            };
            let times = [true, false]
                .map(|is_running| median((0..5).map(|round| ask(round, is_running)).collect()));
            let is_met = verdict(times[0] < limits[0] && times[1] < limits[1]);
            println!(
                "{count} cached, {question:?}: {:.2} s, {:.2} s without a running node {is_met}",
                times[0], times[1]
            );
        }
    }
}

/// Measures reloading, scrolling and searching the sorter page with 10,000 cached images.
pub fn time_page(dir: &Path) {
    let mut cluster = Cluster::new(&dir.join("page"));
    cluster.start_with("n1", &["--join", "--http", "127.0.0.1:0"]).expect("start the process");
    cluster.wait_for_members(1);
    let photograph: Vec<PathBuf> =
        photographs(1).iter().take(1).flat_map(|it| it.canonicalize()).collect();
    if labels(&cluster, &[], &photograph).is_empty() {
        return;
    }
    let images = pretend_to_know(&cluster.dir.join("cache"), &cluster.dir.join("made-up"), 10_000);
    let here = cluster.json("n1", &["page", "off"])["here"].take();
    let Some(mut page) = Browser::open(here.as_str().expect("an address"), 1600) else {
        return test_support::skipped("chromium is not installed");
    };
    page.wait_for("typeof started === 'object' && started.then(() => true)");
    page.choose("#files", &photograph);
    page.wait_for("photographs.size === 1 && !$('table').disabled");
    page.evaluate(&format!(
        "copyOf(photographs.values().next().value).then(copy => {{ const [first] = photographs.values(), all = {images:?}.map((image, n) => ({{ ...first, copy, tile: null, id: `${{n}}`, key: `${{n}}`, image }}));
           all.forEach(it => photographs.set(it.key, it)); keep(all); keepCopies(all); return useWords('daisy, rose').then(() => kept.turn) }})"
    ));
    let is_done =
        "typeof photographs === 'object' && photographs.size > 10000 && !$('table').disabled";
    let reload = seconds(|| {
        page.reload();
        page.wait_for(is_done);
    });
    println!("reload with 10,000 images, until they are sorted: {reload:.1} s");
    let long = page.evaluate(
        "(async () => {
            const frame = () => new Promise(requestAnimationFrame), long = [];
            document.querySelector('.more').click();
            await frame(); await frame();
            new PerformanceObserver(list => long.push(...list.getEntries().map(it => it.duration))).observe({ type: 'longtask' });
            for (let step = 0; step < 600; step++) { scrollBy(0, step % 100 ? 100 : 20000); await frame(); }
            return long;
        })()",
    );
    println!(
        "tasks over 50 ms in 600 steps of scrolling: {long} {}",
        verdict(long == serde_json::json!([]))
    );
    let search = |number| {
        // Focus the field and type, as a user would.
        page.evaluate(&format!(
            "$('search').focus(); $('search').value = 'a white flower, {number}'"
        ));
        std::thread::sleep(std::time::Duration::from_secs(1));
        seconds(|| drop(page.evaluate("search().then(() => new Promise(requestAnimationFrame))")))
    };
    let times: Vec<f64> = (0..8).map(search).collect();
    println!("searches: {times:.2?} s {}", verdict(times[1..].iter().all(|it| *it < 0.3)));
}

/// Writes `count` distinct fake images and caches the embedding of one real image for each, because
/// computing them would take hours. Returns their digests.
fn pretend_to_know(cache: &Path, folder: &Path, count: usize) -> Vec<String> {
    let is_features = |path: &PathBuf| path.to_string_lossy().contains("/features-");
    let kept = files_in(&cache.join("dlc/answers"))
        .into_iter()
        .find(is_features)
        .expect("an embedding cache file");
    let record = std::fs::read(&kept).expect("read the file")[32..36 + 2 * 768].to_vec();
    let mut kept =
        std::fs::File::options().append(true).open(kept).expect("open the file for appending");
    let write = |number| {
        let bytes = [b"\xff\xd8\xff\xe0", format!("{count} {number:64}").as_bytes()].concat();
        let album = folder.join(format!("album {}", number / 500));
        std::fs::create_dir_all(&album).expect("create the directory");
        std::fs::write(album.join(format!("IMG_{number}.jpg")), &bytes).expect("write the file");
        kept.write_all(&[&Digest::of(&bytes).0[..], &record].concat()).expect("write the file");
        Digest::of(&bytes).to_string()
    };
    (0..count).map(write).collect()
}

/// Runs `dlc` without a running node, so that it starts a temporary one.
fn alone(cache: &Path, words: &[&str], folder: &Path) {
    let mut command = Command::new(executable("dlc"));
    command.args(words).arg(folder).current_dir(cache);
    let output = command.env("XDG_CACHE_HOME", cache).env("XDG_CONFIG_HOME", cache).output();
    assert!(output.as_ref().is_ok_and(|it| it.status.success()), "{output:?}");
}

fn labels(cluster: &Cluster, options: &[&str], paths: &[PathBuf]) -> Vec<String> {
    let paths = paths.iter().map(|path| path.to_str().expect("UTF-8"));
    let words: Vec<&str> = ["classify"].iter().chain(options).copied().chain(paths).collect();
    let rows = cluster.ok("n1", &words);
    rows.lines().skip(1).map(|row| row.rsplit(',').nth(2).expect("a label").into()).collect()
}

fn files_in(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).expect("list the directory").flatten();
    BTreeSet::from_iter(entries.map(|entry| entry.path())).into_iter().collect()
}

fn copy(files: &[PathBuf], folder: &Path) {
    std::fs::create_dir_all(folder).expect("create the directory");
    for (number, file) in files.iter().enumerate() {
        std::fs::copy(file, folder.join(format!("{number}.jpg"))).expect("copy the file");
    }
}

fn percent<T>(all: &[T], counts: impl Fn(&T) -> bool) -> f64 {
    100.0 * all.iter().filter(|it| counts(it)).count() as f64 / all.len() as f64
}

fn seconds(work: impl FnOnce()) -> f64 {
    let begun = Instant::now();
    work();
    begun.elapsed().as_secs_f64()
}
