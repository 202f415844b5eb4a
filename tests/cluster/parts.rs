//! `infer --out DIR/`: the cluster writes Parquet parts, and a second run computes what they lack.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::RowAccessor as _;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::minio::{self, BUCKET, Minio, SECRET_KEY};
use test_support::onnx::{columns, save_model};
use test_support::{Cluster, Disk, Process, dlc_command};

use crate::infer::{IMAGES, start_stalled, write_model_and_photos};
use crate::shards::{SHARD_IMAGES, png, tar_shard};
use crate::standalone::{dlc, text};

/// Returns the command line of a job that writes embeddings to `out`.
pub fn infer<'a>(dataset: &'a str, out: &'a str, options: &[&'a str]) -> Vec<&'a str> {
    let start = ["--json", "infer", "net.onnx", dataset, "--task", "embedding", "--out", out];
    [&start, options].concat()
}

/// Returns `rows`, `computed`, `errors` and `removed` of a command's output.
pub fn counts(stdout: &str) -> [u64; 4] {
    let json: Value = serde_json::from_str(stdout).unwrap_or_else(|_| panic!("{stdout:?}"));
    ["rows", "computed", "errors", "removed"].map(|key| json[key].as_u64().unwrap())
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.is_file())
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

/// Returns the sorted column `file` of all parts in `directory`.
pub fn files(directory: &Path) -> Vec<String> {
    let mut files = Vec::new();
    for path in contents(directory).keys().filter(|path| path.extension().unwrap() == "parquet") {
        let reader = SerializedFileReader::new(File::open(path).unwrap()).unwrap();
        let rows = reader.get_row_iter(None).unwrap();
        files.extend(rows.map(|row| row.unwrap().get_string(0).unwrap().clone()));
    }
    files.sort();
    files
}

#[test]
fn the_same_command_computes_only_new_changed_and_failed_inputs() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_model_and_photos(home);
    fs::write(home.join("photos/0.png"), b"\x89PNG\r\n\x1a\n").unwrap();
    let table = home.join("photos/table");
    let run = |options, status| {
        let output = dlc(home, &infer("photos", "photos/table/", options)).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        text(if status == 1 { &output.stderr } else { &output.stdout })
    };
    assert_eq!(counts(&run(&[], 3)), [20, 20, 1, 0]);
    let mut first = files(&table);

    fs::write(home.join("photos/0.png"), png(0)).unwrap();
    fs::write(home.join("photos/1.png"), png(1)).unwrap();
    fs::write(home.join("photos/new.png"), png(2)).unwrap();
    fs::remove_file(home.join("photos/2.png")).unwrap();
    // A run's own marker may outlast the start of its listing.
    let marker = table.join(".dlc-marker-1");
    fs::write(&marker, "").unwrap();
    let output = run(&[], 0);
    fs::remove_file(marker).unwrap();
    assert_eq!(counts(&output), [21, 3, 0, 0]);
    assert!(output.contains(r#""vanished":1"#), "{output}");
    assert!(output.contains(r#""skipped":0"#), "the table is listed as input: {output}");
    assert_eq!(counts(&run(&["--prune"], 0)), [20, 0, 0, 1]);
    first.retain(|file| file != "2.png");
    assert_eq!(files(&table), [first, vec!["new.png".into()]].concat());

    let before = contents(&table);
    assert!(run(&["--normalize"], 1).contains("no option --normalize"));
    assert_eq!(contents(&table), before);
    assert_eq!(counts(&run(&[], 0)), [20, 0, 0, 0]);
    let parts = |all: BTreeMap<PathBuf, _>| {
        all.into_iter().filter(|entry| entry.0.extension().unwrap() != "json")
    };
    assert!(parts(contents(&table)).eq(parts(before)));
    let inner = dlc(home, &infer("photos", "photos/table/inner/", &[])).output().unwrap();
    assert!(text(&inner.stderr).contains("inside the table"), "{inner:?}");
    let manifest = fs::read_to_string(table.join("_manifest.json")).unwrap();
    let later = manifest.replace(r#""version": 6"#, r#""version": 7"#);
    fs::write(table.join("_manifest.json"), later).unwrap();
    assert!(run(&[], 1).contains("its manifest has version 7"));
    let reader = dlc(home, &["evaluate", table.to_str().unwrap()]).output().unwrap();
    assert!(text(&reader.stderr).contains("its manifest has version 7"), "{reader:?}");
    fs::write(table.join("_manifest.json"), manifest).unwrap();
    fs::write(table.join("notes.txt"), "mine").unwrap();
    assert!(run(&[], 1).contains("contains notes.txt"));
}

#[test]
fn a_shard_that_loses_all_images_keeps_its_rows_until_it_is_deleted_and_pruned() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_model_and_photos(home);
    let empty = [0; 1_024];
    fs::create_dir(home.join("set")).unwrap();
    fs::write(home.join("set/0.tar"), tar_shard(0)).unwrap();
    fs::write(home.join("set/1.tar"), tar_shard(1)).unwrap();
    fs::write(home.join("set/2.tar"), empty).unwrap();
    let run = |options| {
        let output = dlc(home, &infer("set/*.tar", "table/", options)).output().unwrap();
        counts(&text(&output.stdout))
    };
    let images = SHARD_IMAGES as u64;
    assert_eq!(run(&[]), [2 * images, 2 * images, 0, 0]);
    fs::write(home.join("set/1.tar"), empty).unwrap();
    assert_eq!(run(&[]), [2 * images, 0, 0, 0]);
    assert_eq!(run(&["--prune"]), [2 * images, 0, 0, 0]);
    fs::remove_file(home.join("set/1.tar")).unwrap();
    assert_eq!(run(&["--prune"]), [images, 0, 0, images]);
    assert_eq!(run(&[]), [images, 0, 0, 0]);
}

#[test]
fn a_shard_with_a_wrong_checksum_keeps_its_earlier_results() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_model_and_photos(home);
    fs::create_dir(home.join("set")).unwrap();
    fs::write(home.join("set/0.tar"), tar_shard(0)).unwrap();
    fs::write(home.join("set/1.tar"), tar_shard(1)).unwrap();
    let run = |status| {
        let output = dlc(home, &infer("set/*.tar", "table/", &[])).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        counts(&text(&output.stdout))
    };
    let images = SHARD_IMAGES as u64;
    assert_eq!(run(0), [2 * images, 2 * images, 0, 0]);

    let intact =
        Command::new("gzip").arg("-c").arg(home.join("set/1.tar")).output().unwrap().stdout;
    let mut damaged = intact.clone();
    damaged[intact.len() - 8] ^= 1;
    fs::write(home.join("set/1.tar"), damaged).unwrap();
    assert_eq!(run(3), [2 * images, 0, 0, 0]);
    fs::write(home.join("set/1.tar"), intact).unwrap();
    assert_eq!(run(0), [2 * images, images, 0, 0]);
}

#[test]
fn an_interrupted_run_keeps_its_rows_and_releases_its_lease() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_model_and_photos(home);
    let infer = || dlc(home, &infer("photos", "table/", &["1"]));
    let (child, stall) = start_stalled(home, infer());
    // The stalled image is read at most two tasks early, so most rows are computed, and none is
    // stored.
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    drop(stall);
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    assert!(!home.join("table/_manifest.json").exists());
    let kept = files(&home.join("table")).len() as u64;
    assert!(kept >= 8, "only {kept} rows are kept");

    let output = infer().output().unwrap();
    assert!(!text(&output.stderr).contains("lease"), "{output:?}");
    assert_eq!(counts(&text(&output.stdout)), [IMAGES as u64, IMAGES as u64 - kept, 0, 0]);
}

#[test]
fn one_node_writes_the_rows_of_shards_to_a_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(store) = Minio::start(&dir.join("minio"), Ipv4Addr::LOCALHOST.into()) else { return };
    write_model_and_photos(dir);
    (0..3).for_each(|shard| store.put(&format!("set/{shard}.tar"), &tar_shard(shard)));
    let bucket = format!("s3://{BUCKET}");
    let mut cluster = Cluster::without_models(dir);
    for (name, option) in [("n1", "--share"), ("n2", "--share"), ("n3", "--writable")] {
        let mut command = cluster.node_command(name, &["--join", option, &bucket]);
        minio::configure(&mut command, store.addr, SECRET_KEY);
        let node = Process::start(command, &dir.join(format!("{name}.log"))).unwrap();
        cluster.nodes.insert(name.into(), node);
    }
    cluster.wait_for_members(3);
    let dataset = format!("{bucket}/set/*.tar");
    let out = format!("{bucket}/a table+/");
    let command = infer(&dataset, &out, &["--keep", "id", "--prune"]);
    let images = SHARD_IMAGES as u64;
    assert_eq!(counts(&cluster.ok("n1", &command)), [3 * images, 3 * images, 0, 0]);
    assert!(!cluster.ok("n1", &["store"]).contains("pending-"));
    let rows = |job| {
        let lines = cluster.ok("n1", &["--json", "results", job, "-"]);
        Vec::from_iter(lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()))
    };
    let first = rows("0");

    store.put("set/1.tar", &tar_shard(3));
    assert_eq!(counts(&cluster.ok("n1", &command)), [3 * images, images, 0, images]);
    let second = rows("1");
    let is_changed = |row: &&Value| row["file"].as_str().unwrap().starts_with("1.tar");
    let unchanged =
        |rows: &[Value]| Vec::from_iter(rows.iter().filter(|row| !is_changed(row)).cloned());
    assert_eq!(unchanged(&first), unchanged(&second));
    assert_eq!(second.iter().find(is_changed).unwrap()["id"], (3 * images).to_string());
    assert_eq!(
        cluster.json("n1", &["tail", "1", "1"])["rows"][0]["file"],
        second.last().unwrap()["file"]
    );
    let refusal = cluster.refused("n1", &["results", "0", "rows.jsonl"]);
    assert!(refusal.contains("a later run has replaced"), "{refusal}");
}

#[test]
fn a_list_keeps_its_results_while_its_store_is_down() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let Some(store) = Minio::start(&home.join("minio"), Ipv4Addr::LOCALHOST.into()) else { return };
    write_model_and_photos(home);
    store.put("0.png", &png(0));
    fs::write(home.join("list.txt"), format!("s3://{BUCKET}/0.png\n").repeat(100)).unwrap();
    let mut command = dlc(home, &infer("list.txt", "table/", &[]));
    minio::configure(&mut command, store.addr, SECRET_KEY);
    assert_eq!(counts(&text(&command.output().unwrap().stdout)), [100, 100, 0, 0]);
    drop(store);
    let output = command.env("RUST_LOG", "dlc_scheduler=debug").output().unwrap();
    assert_eq!((output.status.code(), counts(&text(&output.stdout))), (Some(3), [100, 0, 0, 0]));
    let notices = text(&output.stderr);
    assert!(notices.contains("100 stale rows") && !notices.contains("computes"), "{notices}");
}

#[test]
fn a_full_destination_makes_the_job_wait_and_links_lead_nowhere() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(disk) = Disk::tmpfs(&dir.join("out"), 1) else { return };
    write_model_and_photos(dir);
    fs::create_dir(dir.join("elsewhere")).unwrap();
    symlink("../elsewhere", dir.join("out/link")).unwrap();
    let mut cluster = Cluster::without_models(dir);
    let photos = dir.join("photos");
    let [share, writable] = [photos, disk.path()].map(|path| path.display().to_string());
    cluster.start_with("n1", &["--join", "--share", &share, "--writable", &writable]).unwrap();
    cluster.wait_for_members(1);
    let refusal = |out| cluster.refused("n1", &infer("photos", out, &["--detach"]));
    assert!(refusal("elsewhere/").contains("--writable"));
    assert!(refusal("out/link/table/").contains("outside the writable"));
    assert_eq!(fs::read_dir(dir.join("elsewhere")).unwrap().count(), 0);
    assert_eq!(counts(&cluster.ok("n1", &infer("photos", "out/table/", &[]))), [20, 20, 0, 0]);

    fs::write(dir.join("photos/1.png"), png(1)).unwrap();
    disk.fill();
    let output = cluster.dlc("n1", &infer("photos", "out/table/", &["--detach"]));
    assert!(output.status == 0 && output.stderr.contains("its disk is full"), "{output:?}");
    assert!(refusal("out/table/").contains("job 2 is writing to"));
    disk.clear();
    assert_eq!(counts(&cluster.ok("n1", &["--json", "wait", "2"])), [20, 1, 0, 0]);
}

#[test]
fn other_tools_write_the_shards_and_read_the_parts() {
    let python = test_support::Reference::Data.program("python");
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(store) = Minio::start(&dir.join("minio"), Ipv4Addr::LOCALHOST.into()) else { return };
    test_support::write_examples("roses", 12, &dir.join("site/photos"));
    save_model(dir.join("net.onnx"), columns(3, 8));
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let mut cluster = Cluster::without_models(dir);
    let mut node = cluster.node_command("n1", &["--join", "--share", "site", "--writable", "out"]);
    node.args(["--share", &format!("http://127.0.0.1:{port}/photos")]);
    node.args(["--writable", &format!("s3://{BUCKET}")]);
    minio::configure(node.current_dir(dir), store.addr, SECRET_KEY);
    cluster.nodes.insert("n1".into(), Process::start(node, &dir.join("n1.log")).unwrap());
    cluster.wait_for_members(1);

    let dlc = dlc_command(cluster.nodes["n1"].addr, dir, &[]);
    let mut script = Command::new(python);
    script.arg(test_support::root().join("tests/reference/shards.py")).current_dir(dir);
    script.arg(dlc.get_program()).args(dlc.get_args());
    script.envs(dlc.get_envs().filter_map(|(name, value)| Some((name, value?))));
    script.env("IMG2DATASET", test_support::Reference::Img2dataset.program("img2dataset"));
    script.env("PORT", port.to_string()).env("BUCKET", BUCKET).env("AWS_ALLOW_HTTP", "true");
    minio::configure(&mut script, store.addr, SECRET_KEY);
    assert!(script.status().unwrap().success());
}
