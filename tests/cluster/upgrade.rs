//! Opens the data directory and the table of parts that the previous release has left in
//! `data/fixtures/formats`, and refuses older data. `src/FORMATS.md` says how to add the data of a
//! new release.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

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
/// The number of the model's classes: one for each pixel column of an image.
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
    let model = ModelKey::new(ModelName::new("absent").unwrap(), Digest::of(b""));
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
    run(&cluster, "infer net.onnx stripes --top 2 --embeddings");
    run(&cluster, "wait 0");
    run(&cluster, "results 0 rows.jsonl");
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

    let rerun = run(cluster, "infer net stripes --out tables/stripes/");
    assert_eq!(
        [&rerun["job"], &rerun["rows"], &rerun["computed"]],
        [&json!(3), &json!(IMAGES), &json!(0)]
    );
}

fn check_job_resumes(cluster: &Cluster) {
    assert_eq!(run(cluster, "job_info")["jobs"][2]["status"], "PAUSED");
    assert_eq!(cluster.finished_queries(NODE)[2], u64::from(IMAGES - 1));
    run(cluster, "resume 2");
    run(cluster, "wait 2");
    let expected = |number| (image_name(number), Ok((number % CLASSES).to_string()));
    assert_eq!(cluster.result(NODE, 2), (0..IMAGES).map(expected).collect());
    assert_eq!(run(cluster, "stats")["images_classified"], 1);
}

/// Replaces one image, so that the table needs a new part beside a part of the earlier release.
fn check_table_continues(cluster: &Cluster) {
    write_inputs(&cluster.dir);
    RgbImage::new(CLASSES, CLASSES).save(cluster.dir.join("stripes").join(image_name(5))).unwrap();
    run(cluster, "upload_data stripes");
    let rerun = run(cluster, "infer net stripes --out tables/stripes/");
    assert_eq!([&rerun["rows"], &rerun["computed"]], [IMAGES, 1]);
}

fn check(dir: &Path) {
    let cluster = start(dir);
    check_files(&cluster);
    check_job_resumes(&cluster);
    check_jobs(&cluster);
    check_table_continues(&cluster);
}

fn tar(dir: &Path, arguments: &[&str]) {
    assert!(Command::new("tar").current_dir(dir).args(arguments).status().unwrap().success());
}

fn unpack(release: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = root().join(format!("data/fixtures/formats/{release}.tar.gz"));
    tar(dir.path(), &["--extract", "--no-same-owner", "--file", archive.to_str().unwrap()]);
    dir
}

/// Returns the content of every file below `dir`.
fn read_all(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(read_all(&path));
        } else {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

/// Starts a node that must refuse its data directory and leave it unchanged. Returns its message.
fn refusal_to_start(cluster: &Cluster) -> String {
    let before = read_all(&cluster.dir.join(NODE));
    let output = cluster.node_command(NODE, &["--join"]).stdin(Stdio::null()).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(read_all(&cluster.dir.join(NODE)) == before, "the data directory has changed");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn the_data_of_the_previous_release_is_usable() {
    check(unpack("0.3.0").path());
}

#[test]
fn a_data_directory_with_values_of_release_0_2_is_refused_and_unchanged() {
    let dir = unpack("0.2.0");
    let cluster = Cluster::without_models(dir.path());
    let refusal = refusal_to_start(&cluster);
    assert!(refusal.contains("each release up to 0.3"), "{refusal}");

    // Release 0.3 claims a directory at its start, and leaves the old entries in the log.
    fs::write(dir.path().join(NODE).join("format"), "dlc data directory, format 20\n").unwrap();
    let refusal = refusal_to_start(&cluster);
    assert!(refusal.contains("let it compact its log"), "{refusal}");

    // Here release 0.3 has compacted the log, and has then deleted the results of job 2.
    let dir = unpack("0.2.0-compacted-by-0.3.0");
    let refusal = refusal_to_start(&Cluster::without_models(dir.path()));
    assert!(refusal.contains("(jobs: 0, 1)") && refusal.contains("delete JOB.csv"), "{refusal}");
}

#[test]
fn a_table_of_release_0_2_is_continued() {
    let dir = unpack("0.2.0");
    fs::remove_dir_all(dir.path().join(NODE)).unwrap();
    write_inputs(dir.path());
    let cluster = start(dir.path());
    run(&cluster, "upload_data stripes");
    let rerun = run(&cluster, "infer net.onnx stripes --out tables/stripes/");
    assert_eq!([&rerun["rows"], &rerun["computed"]], [IMAGES, 0]);
    check_table_continues(&cluster);
}

/// Release 0.3 has recorded no digest of a footer, so the writer must parse the footer.
#[test]
fn a_part_of_release_0_3_with_a_damaged_footer_is_computed_again() {
    let dir = unpack("0.3.0");
    fs::remove_dir_all(dir.path().join(NODE)).unwrap();
    let mut files = read_all(&dir.path().join("tables/stripes")).into_iter();
    let (part, mut content) = files.find(|(_, content)| content.starts_with(b"PAR1")).unwrap();
    // The footer's length and the magic number stay intact.
    let end = content.len() - 8;
    content[end - 300..end].fill(0);
    fs::write(part, content).unwrap();
    write_inputs(dir.path());
    let cluster = start(dir.path());
    run(&cluster, "upload_data stripes");
    let rerun = run(&cluster, "infer net.onnx stripes --out tables/stripes/");
    assert_eq!([&rerun["rows"], &rerun["computed"]], [IMAGES, IMAGES]);
}

#[test]
fn a_table_of_release_0_1_is_refused_and_unchanged() {
    let dir = unpack("0.1.0");
    fs::remove_dir_all(dir.path().join(NODE)).unwrap();
    write_inputs(dir.path());
    let cluster = start(dir.path());
    run(&cluster, "upload_data stripes");
    let table = dir.path().join("tables/stripes");
    // A run that was killed has left no manifest.
    for has_manifest in [true, false] {
        if !has_manifest {
            fs::remove_file(table.join("_manifest.json")).unwrap();
        }
        let before = read_all(&table);
        let refusal =
            cluster.refused(NODE, &["infer", "net.onnx", "stripes", "--out", "tables/stripes/"]);
        assert!(refusal.contains("once with release 0.2"), "{refusal}");
        assert!(read_all(&table) == before, "the table has changed");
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
