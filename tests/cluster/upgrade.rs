//! Opens the data directories and the tables that each release has left in `data/fixtures/formats`.
//! `src/FORMATS.md` says how to add the data of a new release.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use dlc_client::Client;
use dlc_messages::scheduler::JobCommand;
use dlc_types::job::JobSpec;
use dlc_types::model::ModelKey;
use dlc_types::{Digest, ModelName};
use image::{Rgb, RgbImage};
use serde_json::{Value, json};
use test_support::onnx::{columns, save_model};
use test_support::{Cluster, Process, TIMEOUT, dlc, keyring, root, skipped, wait_until};

/// Tables and jobs store the absolute paths of their datasets, so all archives belong here.
const DIRECTORY: &str = "/tmp/dlc-formats";
const RELEASES: [&str; 6] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0"];
const NODE: &str = "n1";
const IMAGES: u32 = 8;
/// The number of the model's classes: one for each pixel column of an image.
const CLASSES: u32 = 4;

/// Returns the `file` of an image of the dataset. Its directory is its true label.
fn image_name(number: u32) -> String {
    format!("{}/{number}.png", number % CLASSES)
}

/// The exclusive use of [`DIRECTORY`], which is empty at first and is removed at the end.
struct Workspace {
    _lock: File,
}

impl Workspace {
    fn new() -> Workspace {
        // Other tests may run in other processes. A lock on the parent leaves no file behind.
        let lock = File::open(Path::new(DIRECTORY).parent().unwrap()).unwrap();
        lock.lock().unwrap();
        let _ = fs::remove_dir_all(DIRECTORY);
        fs::create_dir(DIRECTORY).unwrap();
        Workspace { _lock: lock }
    }

    fn with_archive(name: &str) -> Workspace {
        let workspace = Workspace::new();
        let archive = root().join(format!("data/fixtures/formats/{name}.tar.gz"));
        workspace.tar(&["--extract", "--no-same-owner", "--file", archive.to_str().unwrap()]);
        workspace
    }

    fn path(&self) -> &Path {
        Path::new(DIRECTORY)
    }

    fn tar(&self, arguments: &[&str]) {
        let status = Command::new("tar").current_dir(self.path()).args(arguments).status();
        assert!(status.unwrap().success());
    }

    /// Returns the directories of `--share` and `--writable`.
    fn create_shares(&self) -> [String; 2] {
        let shares = ["share", "tables"].map(|name| format!("{DIRECTORY}/{name}"));
        shares.iter().for_each(|share| fs::create_dir_all(share).unwrap());
        shares
    }

    fn start(&self) -> Cluster {
        let mut cluster = Cluster::without_models(self.path());
        let [share, tables] = self.create_shares();
        cluster.start_with(NODE, &["--join", "--share", &share, "--writable", &tables]).unwrap();
        cluster.wait_for_voters();
        cluster
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(DIRECTORY);
    }
}

/// Runs a command line whose arguments have no spaces.
#[track_caller]
fn run(cluster: &Cluster, line: &str) -> Value {
    cluster.json(NODE, &Vec::from_iter(line.split(' ')))
}

fn write_images(dataset: &Path) {
    for number in 0..IMAGES {
        let path = dataset.join(image_name(number));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let shade = |x| if x == number % CLASSES { 255 } else { number as u8 };
        RgbImage::from_fn(CLASSES, CLASSES, |x, _| Rgb([shade(x); 3])).save(&path).unwrap();
        // An archive keeps only whole seconds, and an image with another time counts as changed.
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
        File::open(path).unwrap().set_modified(time).unwrap();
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

/// Creates what the `check_` functions expect. Some of it is in the snapshot, and some in later
/// entries.
fn populate(workspace: &Workspace) {
    let dir = workspace.path();
    save_model(dir.join("net.onnx"), columns(3, CLASSES.into()));
    write_images(&dir.join("stripes"));
    write_images(&dir.join("share/stripes"));
    let cluster = workspace.start();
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
    run(&cluster, "infer net share/stripes --out tables/stripes/");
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

fn check_results(cluster: &Cluster) {
    run(cluster, "results 0 again.jsonl");
    let read = |name| fs::read_to_string(cluster.dir.join(name)).unwrap();
    assert_eq!(read("again.jsonl"), read("rows.jsonl"));
    assert_eq!(run(cluster, "evaluate 0")["correct"], IMAGES);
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

/// Runs `infer` into a table, and returns the number of its rows and of the computed rows.
#[track_caller]
fn rerun(cluster: &Cluster, arguments: &str) -> Value {
    let summary = run(cluster, &format!("infer net {arguments}"));
    json!([summary["rows"], summary["computed"]])
}

fn check_table_continues(cluster: &Cluster) {
    let arguments = "share/stripes --out tables/stripes/";
    assert_eq!(run(cluster, "evaluate 1")["correct"], IMAGES);
    assert_eq!(rerun(cluster, arguments), json!([IMAGES, 0]));

    // The table now needs a new part, and must rewrite the part that it has.
    let image = cluster.dir.join("share/stripes").join(image_name(5));
    RgbImage::new(CLASSES, CLASSES).save(image).unwrap();
    assert_eq!(rerun(cluster, arguments), json!([IMAGES, 1]));
    let evaluation = run(cluster, "evaluate tables/stripes/ --dataset share/stripes");
    assert_eq!([&evaluation["labelled"], &evaluation["correct"]], [IMAGES, IMAGES - 1]);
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

/// Returns the rows in a file of JSON Lines.
fn read_rows(path: &Path) -> Vec<Value> {
    let text = fs::read_to_string(path).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// A download checks each file against the digest that its release has recorded, and so do `fsck`
/// and each read of a part.
#[test]
fn the_files_and_jobs_of_each_release_are_usable() {
    for release in RELEASES {
        println!("release {release}");
        let workspace = Workspace::with_archive(release);
        let cluster = workspace.start();
        check_files(&cluster);
        check_job_resumes(&cluster);
        check_results(&cluster);
        assert_eq!(run(&cluster, "evaluate tables/stripes/")["correct"], IMAGES);
        // Until then, that table was of an upload.
        if release >= "0.5.0" {
            check_table_continues(&cluster);
        }
    }
}

/// `tests/formats/write_archive.py` describes these archives.
#[test]
fn the_jobs_and_tables_of_shared_datasets_stay_whole() {
    for release in &RELEASES[..3] {
        println!("release {release}");
        let workspace = Workspace::with_archive(&format!("{release}-shares"));
        let cluster = workspace.start();
        let expected = read_all(&workspace.path().join("expected"));
        assert_eq!(expected.len(), 14);
        for path in expected.keys() {
            let job = path.file_stem().unwrap().display();
            run(&cluster, &format!("results {job} {job}.jsonl"));
            assert_eq!(read_rows(&cluster.dir.join(format!("{job}.jsonl"))), read_rows(path));
        }
        for job in [7, 8, 16, 17] {
            finish_paused_job(&cluster, job);
        }
        // One release suffices, because this waits until the failed job's table lease has expired.
        if *release == "0.1.0" {
            assert_eq!(rerun(&cluster, "share/many --out tables/many/")[0], 600);
        }
        let rerun_all = |computed: [u32; 3]| {
            let datasets = [
                "share/images --out tables/files",
                "share/shards/*.tar --keep txt --embeddings --out tables/shards",
                "share/list.csv --keep note --top 2 --out tables/list",
            ];
            for (dataset, computed) in datasets.into_iter().zip(computed) {
                // The model is imported again, as on a private node.
                let summary = run(&cluster, &format!("infer model/net.onnx {dataset}/"));
                assert_eq!([&summary["rows"], &summary["computed"]], [6, computed], "{dataset}");
            }
        };
        rerun_all([0, 0, 0]);
        let query = "search tables/shards/ --like share/images/red/0.png --model model/net.onnx";
        assert_eq!(run(&cluster, query)["rows"][0]["file"], "0.tar/red/0.png");
        RgbImage::new(8, 8).save(cluster.dir.join("share/images/blue/2.png")).unwrap();
        rerun_all([1, 0, 1]);
        assert_eq!(run(&cluster, "evaluate tables/files/")["correct"], 5);
        assert_eq!(run(&cluster, "fsck")["corrupt"], 0);
    }
}

/// The job must resume, or else fail with the command that continues it.
fn finish_paused_job(cluster: &Cluster, job: u64) {
    // It may have failed already.
    cluster.dlc(NODE, &["resume", &job.to_string()]);
    let ended = cluster.dlc(NODE, &["wait", &job.to_string()]);
    let command = format!("`infer net {DIRECTORY}/share/many");
    assert!(ended.status == 0 || ended.stderr.contains(&command), "{}", ended.stderr);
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
fn a_model_without_its_backbone_keeps_its_files_and_its_results() {
    let workspace = Workspace::with_archive("0.1.0-classify");
    let cluster = workspace.start();
    for job in ["4", "5", "9", "10"] {
        assert!(cluster.refused(NODE, &["wait", job]).contains("`infer"));
    }
    for job in [4, 9] {
        assert_eq!(run(&cluster, &format!("results {job} {job}.csv --partial"))["rows"], 1);
    }
    run(&cluster, "results 7 again.jsonl");
    let [again, recorded] = ["again.jsonl", "rows.jsonl"].map(|name| cluster.dir.join(name));
    assert_eq!(read_rows(&again), read_rows(&recorded));
    assert_eq!(run(&cluster, "wait 8")["warnings"], 1);
    assert!(cluster.ok(NODE, &["models"]).contains("dropped"));
    let refusal = cluster.refused(NODE, &["infer", "dropped", "stripes", "--out", "a.csv"]);
    assert!(refusal.contains("train it again"), "{refusal}");
    assert_eq!(run(&cluster, "infer kept stripes --out kept.csv")["job"], 11);
}

#[test]
fn results_of_one_release_survive_in_the_snapshot_of_the_next() {
    let workspace = Workspace::with_archive("0.2.0-compacted-by-0.3.0");
    let cluster = workspace.start();
    assert_eq!(run(&cluster, "evaluate 0")["correct"], IMAGES);
}

/// Gives `line` to a node that is killed before some thread's `count`th call of `syscalls`. Returns
/// `false` if the command has succeeded instead.
fn is_killed_at(workspace: &Workspace, syscalls: &str, count: u32, line: &str) -> bool {
    assert!(count < 40, "the node is killed without end");
    println!("{syscalls} {count}");
    let cluster = Cluster::without_models(workspace.path());
    let [share, tables] = workspace.create_shares();
    let node = cluster.node_command(NODE, &["--join", "--share", &share, "--writable", &tables]);
    let mut traced = Command::new("strace");
    // With this option, the node itself is the child process.
    traced.arg("--daemonize");
    traced.args(["--follow-forks", "--output=/dev/null", &format!("--trace={syscalls}")]);
    traced.arg(format!("--inject={syscalls}:signal=KILL:when={count}"));
    traced.arg(node.get_program()).args(node.get_args());
    traced.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let Ok(node) = Process::start(traced, &workspace.path().join("killed.log")) else {
        return true;
    };
    let mut is_killed = false;
    wait_until("the node has run the command, or is dead", TIMEOUT, || {
        let ended = dlc(node.addr, workspace.path(), &Vec::from_iter(line.split(' ')));
        is_killed = ended.stderr.contains("no node answers");
        is_killed || ended.status == 0
    });
    is_killed
}

#[test]
fn a_crash_at_any_step_of_an_upgrade_loses_nothing() {
    if Command::new("strace").arg("--version").output().is_err() {
        return skipped("strace is missing");
    }
    for release in ["0.1.0", "0.5.0"] {
        for syscall in ["fsync", "fdatasync"] {
            for count in 1.. {
                let workspace = Workspace::with_archive(release);
                if !is_killed_at(&workspace, syscall, count, "put rows.jsonl new.jsonl") {
                    assert!(count > 1, "the node has never called {syscall}");
                    break;
                }
                let cluster = workspace.start();
                check_files(&cluster);
                check_job_resumes(&cluster);
                check_results(&cluster);
            }
        }
    }
}

#[test]
fn a_crash_while_the_parts_of_0_1_are_rewritten_loses_nothing() {
    if Command::new("strace").arg("--version").output().is_err() {
        return skipped("strace is missing");
    }
    let arguments = "share/images --out tables/files/";
    for count in 1.. {
        let workspace = Workspace::with_archive("0.1.0-shares");
        let line = format!("infer net {arguments}");
        if !is_killed_at(&workspace, "renameat,renameat2,linkat", count, &line) {
            assert!(count > 2, "no part was rewritten");
            break;
        }
        let cluster = workspace.start();
        // The interrupted job continues, if the log has it.
        cluster.dlc(NODE, &["wait", "18"]);
        assert_eq!(rerun(&cluster, arguments), json!([6, 0]));
        assert_eq!(run(&cluster, "evaluate tables/files/")["correct"], 6);
    }
}

/// The archive of release 0.4 has no share, so that release has also written `0.4.0-tables`:
///
/// | job | dataset | table |
/// |---|---|---|
/// | 0, 1 | `share/stripes`, of which job 1 has missed an image | `stripes`, with `_removed/` |
/// | 2 | `share/shards`, with `--keep txt` | `shards` |
/// | 3 | `uploaded` | `uploaded` |
/// | 4, paused | `share/many`, which has 100 images | `many` |
/// | 5, paused | `uploaded` | `unfinished-upload` |
#[test]
fn the_tables_and_a_paused_job_of_0_4_are_continued() {
    let workspace = Workspace::with_archive("0.4.0-tables");
    let removed = workspace.path().join("tables/stripes/_removed");
    let removed_before = read_all(&removed);
    let cluster = workspace.start();

    let finished = cluster.finished_queries(NODE)[4];
    assert!((1..100).contains(&finished), "{finished}");
    run(&cluster, "resume 4");
    assert_eq!(run(&cluster, "wait 4")["rows"], 100);
    assert_eq!(run(&cluster, "stats")["images_classified"], 100 - finished);
    assert_eq!(run(&cluster, "evaluate tables/many/ --dataset share/many")["correct"], 100);

    check_table_continues(&cluster);
    assert!(read_all(&removed) == removed_before, "_removed/ has changed");
    let arguments = "share/shards --keep txt --out tables/shards/";
    assert_eq!(rerun(&cluster, arguments), json!([IMAGES, 0]));
}

#[test]
fn the_table_of_an_upload_is_readable_but_not_continued() {
    let workspace = Workspace::with_archive("0.4.0-tables");
    let cluster = workspace.start();
    assert_eq!(run(&cluster, "evaluate 3")["correct"], IMAGES);
    assert_eq!(run(&cluster, "results 3 rows.csv")["rows"], IMAGES);

    // The job may fail before it is resumed.
    cluster.dlc(NODE, &["resume", "5"]);
    for words in [&["wait", "5"][..], &["infer", "net", "uploaded", "--out", "tables/uploaded/"]] {
        let refusal = cluster.refused(NODE, words);
        assert!(refusal.contains("--share"), "{refusal}");
    }
}

#[test]
fn an_unknown_format_is_refused_and_unchanged() {
    for (format, opener) in [(17, "the commit 7a3ce00a"), (24, "release 0.7")] {
        let workspace = Workspace::with_archive("0.4.0");
        let data = workspace.path().join(NODE);
        fs::write(data.join("format"), format!("dlc data directory, format {format}\n")).unwrap();
        let before = read_all(&data);
        let cluster = Cluster::without_models(workspace.path());
        let output = cluster.node_command(NODE, &["--join"]).stdin(Stdio::null()).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let refusal = String::from_utf8(output.stderr).unwrap();
        assert!(refusal.contains(opener) && refusal.contains("--data-dir"), "{refusal}");
        assert!(read_all(&data) == before, "the data directory has changed");
    }
}

/// With `WRITE_FORMATS`, this also writes the archive of this version, unless that exists.
#[test]
fn the_data_of_this_version_is_usable() {
    let workspace = Workspace::new();
    populate(&workspace);
    let archive = format!("data/fixtures/formats/{}.tar.gz", env!("CARGO_PKG_VERSION"));
    let archive = root().join(archive);
    if std::env::var_os("WRITE_FORMATS").is_some() && !archive.exists() {
        let options =
            ["--create", "--gzip", "--exclude=token", "--exclude=metrics-token", "--file"];
        let files = [archive.to_str().unwrap(), NODE, "share", "tables", "rows.jsonl"];
        workspace.tar(&[&options[..], &files].concat());
    }
    let cluster = workspace.start();
    check_files(&cluster);
    check_job_resumes(&cluster);
    check_results(&cluster);
    check_table_continues(&cluster);
}
