//! Reading in place: jobs over shares that change, hang, or are mounted wrongly.

use std::ffi::CString;
use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::ptr::null;

use dlc_client::{Client, jobs};
use dlc_model::postprocess::classification::prediction;
use dlc_transport::secure::Keyring;
use dlc_types::JobId;
use dlc_types::row::Row;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use test_support::digits::{Split, read_digits, write_digits};
use test_support::{Cluster, Process, TIMEOUT, dlc_command, wait_until};

use crate::stall::Stall;

/// A cluster whose nodes share the directories `share` and `second`.
struct Lab {
    cluster: Cluster,
    dir: TempDir,
}

impl Lab {
    fn new() -> Lab {
        let dir = tempfile::tempdir().unwrap();
        Lab { cluster: Cluster::new(dir.path()), dir }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.at(name).display().to_string()
    }

    fn start(&mut self, name: &str) {
        let options = ["--join", "--share", &self.text("share"), "--share", &self.text("second")];
        self.cluster.start_with(name, &options).unwrap();
    }

    /// Starts a node that sees the directory `wrong` at `share`. Returns `false` without root.
    fn start_with_wrong_mount(&mut self, name: &str) -> bool {
        let options = ["--join", "--share", &self.text("share")];
        let mut command = self.cluster.node_command(name, &options);
        let [wrong, share] = ["wrong", "share"].map(|name| CString::new(self.text(name)).unwrap());
        // SAFETY: the closure makes three system calls with valid strings, and allocates nothing.
        unsafe {
            command.pre_exec(move || {
                let private = libc::MS_REC | libc::MS_PRIVATE;
                let is_mounted = libc::unshare(libc::CLONE_NEWNS) == 0
                    && libc::mount(null(), c"/".as_ptr(), null(), private, null()) == 0
                    && libc::mount(wrong.as_ptr(), share.as_ptr(), null(), libc::MS_BIND, null())
                        == 0;
                is_mounted.then_some(()).ok_or_else(std::io::Error::last_os_error)
            })
        };
        let Ok(node) = Process::start(command, &self.at(&format!("{name}.log"))) else {
            test_support::skipped("a mount namespace needs root");
            return false;
        };
        self.cluster.nodes.insert(name.into(), node);
        true
    }

    fn client(&self, node: &str) -> Client {
        let keyring = Keyring::load(&self.at("cluster.key")).unwrap();
        Client::new(self.cluster.nodes[node].addr, keyring)
    }

    /// Returns the entry of job 0 in the output of `command`.
    fn first_job(&self, command: &str) -> Value {
        self.cluster.json("n1", &[command])["jobs"][0].take()
    }

    fn classified(&self) -> u64 {
        let count = |node: &String| self.cluster.json(node, &["stats"])["images_classified"].take();
        self.cluster.nodes.keys().map(|node| count(node).as_u64().unwrap()).sum()
    }
}

#[test]
fn a_job_reports_the_faults_of_files_and_outlasts_those_of_nodes() {
    const DIGITS: usize = 200;
    let mut lab = Lab::new();
    let Some(labels) = write_digits(&lab.at("share/root"), Split::Test, DIGITS) else { return };
    write_digits(&lab.at("wrong/root"), Split::Training, DIGITS).unwrap();
    write_digits(&lab.at("second"), Split::Test, 2).unwrap();
    let heic = test_support::root().join("data/fixtures/half-red.heic");
    let has_libheif = dlc_image::heif::check_installed().is_ok();
    if has_libheif {
        fs::copy(&heic, lab.at("second/photo.heic")).unwrap();
    }
    fs::copy(lab.at("second/digit0.png"), lab.at("secret.png")).unwrap();
    symlink(lab.at("second/digit0.png"), lab.at("share/root/linked.png")).unwrap();
    symlink("../../secret.png", lab.at("share/root/outside.png")).unwrap();
    lab.start("n1");
    lab.cluster.wait_for_members(1);

    // Block a file of the first task, which then waits for some seconds. The file is not among the
    // witnesses.
    let stall = Stall::new([lab.at("share/root/digit1.png")].into_iter());
    lab.cluster.ok("n1", &["infer", "lenet", &lab.text("share/root"), "4"]);
    wait_until("all is listed", TIMEOUT, || lab.first_job("job_stats")["total"] == DIGITS + 2);
    fs::copy(lab.at("secret.png"), lab.at("share/root/digit197.png")).unwrap();
    fs::remove_file(lab.at("share/root/digit198.png")).unwrap();
    fs::rename(lab.at("share/root/digit199.png"), lab.at("moved.png")).unwrap();
    symlink(lab.at("moved.png"), lab.at("share/root/digit199.png")).unwrap();
    lab.start_with_wrong_mount("n2");
    let waiting = ["digit1", "digit197", "digit198", "digit199"].len();
    wait_until("the other files have rows", TIMEOUT, || {
        lab.first_job("job_stats")["count"] == DIGITS + 2 - waiting
    });
    lab.cluster.ok("n1", &["infer", "lenet", &lab.text("second")]);
    lab.cluster.ok("n1", &["wait", "1"]);
    if has_libheif {
        lab.cluster.ok("n1", &["put", "second/photo.heic", "photo.heic"]);
        lab.cluster.ok("n1", &["infer", "lenet", "photo.heic"]);
        lab.cluster.ok("n1", &["wait", "2"]);
        let [shared, stored] = [1, 2].map(|job| lab.cluster.result("n1", job).remove("photo.heic"));
        assert_eq!(shared.unwrap(), stored.unwrap());
    }

    drop(stall);
    let waited = lab.cluster.dlc("n1", &["wait", "0"]);
    assert_eq!(waited.status, 3);
    for line in ["4 error rows", "2  this symbolic link leaves", "(such as digit198.png)"] {
        assert!(waited.stderr.contains(line), "{waited:?}");
    }
    let rows = lab.cluster.result("n1", 0);
    assert_eq!(rows.len(), DIGITS + 2);
    assert_eq!(rows["linked.png"], Ok(labels[0].to_string()));
    let errors = rows.iter().filter_map(|(file, row)| Some((file, row.as_ref().err()?)));
    let expected = ["has changed", "was deleted", "leaves the shared", "leaves the shared"];
    assert_eq!(errors.clone().count(), expected.len(), "{rows:?}");
    for ((file, error), expected) in errors.zip(expected) {
        assert!(error.contains(expected), "{file}: {error}");
    }
    let accuracy = lab.first_job("job_info")["accuracy"].as_f64().unwrap();
    assert!(accuracy > 0.95, "{accuracy}");
}

#[test]
fn infer_and_upload_data_find_the_same_inputs_and_report_the_rest() {
    let mut lab = Lab::new();
    let Some(digits) = read_digits(Split::Test, 1) else { return };
    for directory in ["share/real", "share/mount point", "second"] {
        fs::create_dir_all(lab.at(directory)).unwrap();
    }
    for image in ["share/real/a.png", "share/real/no extension", "second/b.png"] {
        fs::write(lab.at(image), &digits[0].1).unwrap();
    }
    fs::write(lab.at("share/notes.txt"), "text").unwrap();
    for (link, target) in [("alias", "share/real"), ("one", "second"), ("two", "second")] {
        symlink(lab.at(target), lab.at("share").join(link)).unwrap();
    }
    lab.start("n1");
    lab.cluster.wait_for_members(1);
    let expected = ["one/b.png", "real/a.png", "real/no extension", "two/b.png"];

    let uploaded = lab.cluster.dlc("n1", &["upload_data", "share"]);
    assert_eq!(uploaded.status, 0, "{uploaded:?}");
    for skipped in ["alias: symbolic link", "mount point: empty", "notes.txt: not an image"] {
        assert!(uploaded.stderr.contains(&format!("skipped share/{skipped}")), "{uploaded:?}");
    }
    for (dataset, skipped) in [(lab.text("share"), 3), ("share".into(), 0)] {
        let job = lab.cluster.json("n1", &["infer", "lenet", &dataset])["job"].take();
        let waited = lab.cluster.dlc("n1", &["--json", "wait", &job.to_string()]);
        assert_eq!(serde_json::from_str::<Value>(&waited.stdout).unwrap()["skipped"], skipped);
        for example in [".txt (such as notes.txt)", "(such as mount point)", "(such as alias)"] {
            assert_eq!(waited.stderr.contains(example), skipped > 0, "{waited:?}");
        }
        let rows = lab.cluster.result("n1", job.as_u64().unwrap());
        assert!(rows.keys().eq(expected), "{dataset}: {rows:?}");
    }
}

#[test]
fn a_share_with_private_files_is_refused_and_a_missing_or_hanging_one_is_not() {
    let mut lab = Lab::new();
    let elsewhere = tempfile::tempdir().unwrap();
    symlink(lab.dir.path(), elsewhere.path().join("link")).unwrap();
    for share in [elsewhere.path().join("link"), lab.at("n1")] {
        let mut command = lab.cluster.node_command("n1", &["--share", share.to_str().unwrap()]);
        let output = command.output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && error.contains("must stay private"), "{error}");
    }
    lab.start("n1");
    lab.cluster.wait_for_members(1);
    lab.cluster.ok("n1", &["infer", "lenet", &lab.text("share")]);
    assert!(lab.cluster.refused("n1", &["wait", "0"]).contains("No such file"));

    fs::create_dir(lab.at("share")).unwrap();
    fs::write(lab.at("share/a.png"), "x").unwrap();
    let stall = Stall::new([lab.at("share/a.png")].into_iter());
    lab.cluster.ok("n1", &["infer", "lenet", &lab.text("share")]);
    wait_until("the node opens the file", TIMEOUT, || stall.is_reached());
    let node = lab.cluster.nodes.get_mut("n1").unwrap();
    node.signal(Signal::TERM);
    assert!(node.wait(TIMEOUT).unwrap().success());
    assert!(!fs::read_to_string(lab.at("n1.log")).unwrap().contains("still running"));
}

#[test]
fn each_file_has_its_row_after_a_worker_and_the_coordinator_are_killed() {
    const DIGITS: usize = 500;
    const DIRECTORIES: usize = 25;
    let mut lab = Lab::new();
    let Some(labels) = write_digits(&lab.at("second"), Split::Test, DIGITS) else { return };
    fs::create_dir(lab.at("share")).unwrap();
    for number in 0..DIRECTORIES {
        symlink(lab.at("second"), lab.at(&format!("share/{number}"))).unwrap();
    }
    fs::copy(lab.at("second/digit0.png"), lab.at("share/last.png")).unwrap();
    (1..=5).for_each(|number| lab.start(&format!("n{number}")));
    lab.cluster.wait_for_voters();
    let coordinator = lab.cluster.wait_for_coordinator("n1");
    let mut others = lab.cluster.nodes.keys().filter(|name| **name != coordinator).cloned();
    let [worker, survivor] = [(); 2].map(|()| others.next().unwrap());

    // Block the last image, so that the job cannot end before the failures.
    let stall = Stall::new([lab.at("share/last.png")].into_iter());
    lab.cluster.ok(&survivor, &["infer", "lenet", &lab.text("share"), "--top", "3"]);
    wait_until("the job runs", TIMEOUT, || lab.classified() > DIGITS as u64);
    lab.cluster.kill_all(&[&worker, &coordinator]);
    drop(stall);
    lab.cluster.ok(&survivor, &["wait", "0"]);

    let mut client = lab.client(&survivor);
    let rows: Vec<_> =
        jobs::results(&mut client, JobId(0)).unwrap().rows.map(Result::unwrap).collect();
    assert_eq!(rows.len(), DIRECTORIES * DIGITS + 1);
    let label = |row: &Row| prediction(&row.outcome).unwrap().unwrap().0;
    let mut correct = 0;
    for (index, row) in rows[..DIRECTORIES * DIGITS].iter().enumerate() {
        let directory = (index / DIGITS).to_string();
        assert_eq!(row.file, format!("{directory}/digit{}.png", index % DIGITS));
        assert_eq!(row.truth, Some(directory));
        assert_eq!(label(row), label(&rows[index % DIGITS]), "{row:?}");
        correct += usize::from(label(row) == labels[index % DIGITS].to_string());
    }
    assert!(correct > rows.len() * 95 / 100, "{correct} of {}", rows.len());
}

#[test]
fn infer_writes_its_table_although_its_model_is_removed_and_its_node_is_killed() {
    const DIGITS: usize = 200;
    let mut lab = Lab::new();
    if write_digits(&lab.at("share"), Split::Test, DIGITS).is_none() {
        return;
    }
    (1..=3).for_each(|number| lab.start(&format!("n{number}")));
    lab.cluster.wait_for_voters();
    let stall = Stall::new([lab.at("share/digit101.png")].into_iter());
    let infer = ["infer", "lenet", "share", "--out", "-"];
    let mut command = dlc_command(lab.cluster.nodes["n1"].addr, lab.dir.path(), &infer);
    let client = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("the job runs", TIMEOUT, || stall.is_reached());
    lab.cluster.ok("n2", &["models", "remove", "lenet"]);
    lab.cluster.kill("n1");
    drop(stall);
    let output = client.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 1 + DIGITS);
}

#[test]
fn damaged_images_get_error_rows_and_hidden_files_and_loops_get_none() {
    let dir = tempfile::tempdir().unwrap();
    let share = dir.path().join("my ü");
    let Some(labels) = write_digits(&share, Split::Test, 1) else { return };
    let heic = include_bytes!("../../data/fixtures/half-red.heic");
    fs::write(share.join("truncated.heic"), &heic[..heic.len() / 2]).unwrap();
    fs::write(share.join("text.jpg"), "this is not a picture").unwrap();
    fs::write(share.join("empty.png"), "").unwrap();
    fs::write(share.join(".preview.png"), "of another program").unwrap();
    symlink(&share, share.join("loop")).unwrap();
    let cluster = Cluster::sharing(dir.path(), "my ü");
    let output = cluster.dlc("n1", &["infer", "lenet", "my ü", "--out", "-"]);
    assert!(output.status == 3 && output.stderr.contains("loop"), "{output:?}");
    let mut rows = cluster.result("n1", 0);
    assert_eq!(rows.remove("digit0.png"), Some(Ok(labels[0].to_string())));
    assert!(rows.keys().eq(["empty.png", "text.jpg", "truncated.heic"]), "{rows:?}");
    assert!(rows.values().all(Result::is_err), "{rows:?}");
}
