//! Opens the data directory and the table of parts that each release has left in
//! `data/fixtures/formats`. `src/FORMATS.md` says how to add those of a new release.

use std::fs;
use std::path::Path;
use std::process::Command;

use dlc_client::Client;
use dlc_protocol::job::JobSpec;
use dlc_protocol::model::ModelKey;
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::types::{Digest, ModelName};
use image::{Rgb, RgbImage};
use serde_json::{Value, json};
use test_support::onnx::columns;
use test_support::{Cluster, TIMEOUT, keyring, root, wait_until};

const NODE: &str = "n1";
const IMAGES: u32 = 8;
/// The model's classes, which are the columns of an image.
const CLASSES: u32 = 4;

/// Returns the `file` of an image of the dataset. Its directory is its true label.
fn image_name(number: u32) -> String {
    format!("{}/{number}.png", number % CLASSES)
}

fn start(dir: &Path) -> Cluster {
    let mut cluster = Cluster::without_models(dir);
    let tables = dir.join("tables");
    fs::create_dir_all(&tables).unwrap();
    cluster.start_with(NODE, &["--join", "--writable", tables.to_str().unwrap()]).unwrap();
    cluster.wait_for_voters();
    cluster
}

/// Runs a command line whose arguments have no spaces.
#[track_caller]
fn run(cluster: &Cluster, line: &str) -> Value {
    cluster.json(NODE, &Vec::from_iter(line.split(' ')))
}

fn write_inputs(dir: &Path) {
    fs::write(dir.join("net.onnx"), columns(3, CLASSES.into())).unwrap();
    for number in 0..IMAGES {
        let path = dir.join("stripes").join(image_name(number));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let shade = |x| if x == number % CLASSES { 255 } else { number as u8 };
        RgbImage::from_fn(CLASSES, CLASSES, |x, _| Rgb([shade(x); 3])).save(path).unwrap();
    }
}

/// Fills the log with large requests that are refused, and so leave little in the snapshot.
fn force_snapshot(cluster: &Cluster) {
    let mut client = Client::new(cluster.nodes[NODE].addr, keyring());
    let model = ModelKey { name: ModelName::new("absent").unwrap(), digest: Digest::of(b"") };
    let spec = JobSpec { column: Some("x".repeat(200_000)), ..JobSpec::new(model, "stripes") };
    wait_until("the log is compacted", TIMEOUT, || {
        client.change(JobCommand::from(spec.clone())).unwrap_err();
        run(cluster, "stats")["log_snapshots"].as_u64() > Some(0)
    });
}

/// Leaves job 2 paused with all rows but one, by hiding the replica of one input meanwhile.
fn leave_unfinished_job(mut cluster: Cluster) {
    let image = fs::read(cluster.dir.join("stripes").join(image_name(0))).unwrap();
    let mut blobs = cluster.blobs(NODE).into_iter();
    let replica = blobs.find(|blob| fs::read(blob).unwrap().starts_with(&image)).unwrap();
    let hidden = cluster.dir.join("hidden");
    fs::rename(&replica, &hidden).unwrap();
    run(&cluster, "infer net stripes 2");
    let has_other_rows = || cluster.finished_queries(NODE)[2] == u64::from(IMAGES - 1);
    wait_until("the other images have rows", TIMEOUT, has_other_rows);
    run(&cluster, "pause 2");
    cluster.kill(NODE);
    fs::rename(hidden, replica).unwrap();
}

/// Creates what [`check`] expects. Some of it is in the snapshot, and some in later entries.
fn populate(dir: &Path) {
    write_inputs(dir);
    let cluster = start(dir);
    let put = |content: &str| {
        fs::write(dir.join("notes.txt"), content).unwrap();
        run(&cluster, "put notes.txt notes.txt");
    };
    put("first");
    run(&cluster, "upload_data stripes");
    run(&cluster, "infer net.onnx stripes --top 2 --embeddings --out rows.jsonl");
    force_snapshot(&cluster);
    put("second");
    run(&cluster, "infer net stripes --out tables/stripes/");
    leave_unfinished_job(cluster);
}

fn check_files(cluster: &Cluster) {
    let read = |name| fs::read_to_string(cluster.dir.join(name)).unwrap();
    run(cluster, "get-versions notes.txt 2 old.txt");
    assert_eq!([read("old_v0.txt"), read("old_v1.txt")], ["first", "second"]);
    assert_eq!(run(cluster, "put old_v0.txt notes.txt")["version"], 2);
    assert_eq!(run(cluster, "download_data stripes downloaded")["downloaded"], IMAGES);
    assert_eq!(run(cluster, "fsck")["corrupt"], 0);
}

fn check_jobs(cluster: &Cluster) {
    run(cluster, "results 0 again.jsonl");
    let read = |name| fs::read_to_string(cluster.dir.join(name)).unwrap();
    assert_eq!(read("again.jsonl"), read("rows.jsonl"));
    assert_eq!(run(cluster, "evaluate 0")["correct"], IMAGES);

    assert_eq!(run(cluster, "job_info")["jobs"][2]["status"], "PAUSED");
    assert_eq!(cluster.finished_queries(NODE)[2], u64::from(IMAGES - 1));
    run(cluster, "resume 2");
    run(cluster, "wait 2");
    let expected = |number| (image_name(number), Ok((number % CLASSES).to_string()));
    assert_eq!(cluster.result(NODE, 2), (0..IMAGES).map(expected).collect());
    assert_eq!(run(cluster, "stats")["images_classified"], 1);

    let rerun = run(cluster, "infer net stripes --out tables/stripes/");
    assert_eq!(
        [&rerun["job"], &rerun["rows"], &rerun["computed"]],
        [&json!(3), &json!(IMAGES), &json!(0)]
    );
}

fn check(dir: &Path) {
    let cluster = start(dir);
    check_files(&cluster);
    check_jobs(&cluster);
}

fn tar(dir: &Path, arguments: &[&str]) {
    assert!(Command::new("tar").current_dir(dir).args(arguments).status().unwrap().success());
}

#[test]
fn the_data_of_each_release_is_usable() {
    let formats = fs::read_dir(root().join("data/fixtures/formats")).unwrap();
    let paths = formats.map(|entry| entry.unwrap().path().to_str().unwrap().to_string());
    let archives = Vec::from_iter(paths.filter(|path| path.ends_with(".tar.gz")));
    assert!(!archives.is_empty());
    for archive in archives {
        let dir = tempfile::tempdir().unwrap();
        tar(dir.path(), &["--extract", "--no-same-owner", "--file", &archive]);
        check(dir.path());
    }
}

/// Release 0.1 had tiny models `siglip` and `backbone` in its model directory, and the probes
/// `dropped` and `kept` on them. It was killed after these jobs:
///
/// | in the snapshot | in the log | job |
/// |---|---|---|
/// | 0 to 2 | 6 | a finished `train` or `classify` |
/// | 3 | 8 | `infer` on a 12-bit image, with `kept` and with the user's `own/siglip.onnx` |
/// | | 7 | `infer siglip stripes --out rows.jsonl` |
/// | 4 | 9 | an unfinished `infer dropped` on a share, with one row |
/// | 5 | 10 | an unfinished `classify` |
#[test]
fn only_the_ephemeral_jobs_and_the_siglip_models_of_0_1_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let archive = root().join("data/fixtures/formats/0.1.0-classify.tgz");
    tar(dir.path(), &["--extract", "--no-same-owner", "--file", archive.to_str().unwrap()]);
    let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
    let mut jobs = vec![3, 4, 7, 8, 9];
    // The second start applies the old entries again, and the third has only a new snapshot.
    for next_job in 11..14 {
        let mut cluster = start(dir.path());
        let column = |command, table: &str, name: &str| {
            let output = run(&cluster, command);
            Vec::from_iter(output[table].as_array().unwrap().iter().map(|row| row[name].clone()))
        };
        assert_eq!(column("job_info", "jobs", "job"), jobs);
        assert_eq!(column("models", "models", "name"), ["backbone", "kept", "own"]);
        for job in ["3", "8"] {
            assert_eq!(cluster.json(NODE, &["wait", job])["warnings"], 1);
        }
        for job in ["4", "9"] {
            assert!(cluster.refused(NODE, &["wait", job]).contains("no built-in `siglip`"));
            run(&cluster, &format!("results {job} partial.csv --partial"));
            assert!(read("partial.csv").contains("deep.png"));
        }
        run(&cluster, "results 7 again.jsonl");
        assert_eq!(read("again.jsonl"), read("rows.jsonl"));
        assert_eq!(run(&cluster, "infer kept stripes --out kept.csv")["job"], next_job);
        assert_eq!(run(&cluster, &format!("evaluate {next_job}"))["correct"], 12);
        jobs.push(next_job);
        if next_job == 12 {
            for dropped in ["job 5", "job 10", "model `siglip`", "model `dropped`"] {
                assert!(read("n1.log").contains(&format!("{dropped} is dropped")), "{dropped}");
            }
            force_snapshot(&cluster);
        }
        cluster.kill(NODE);
    }
}

/// With `WRITE_FORMATS`, this also writes the archive of this version, unless that exists.
#[test]
fn the_data_of_this_version_is_usable() {
    let dir = tempfile::tempdir().unwrap();
    populate(dir.path());
    let archive = format!("data/fixtures/formats/{}.tar.gz", env!("CARGO_PKG_VERSION"));
    let archive = root().join(archive);
    if std::env::var_os("WRITE_FORMATS").is_some() && !archive.exists() {
        let options =
            ["--create", "--gzip", "--exclude=token", "--exclude=metrics-token", "--file"];
        let files = [archive.to_str().unwrap(), NODE, "tables", "rows.jsonl"];
        tar(dir.path(), &[&options[..], &files].concat());
    }
    check(dir.path());
}
