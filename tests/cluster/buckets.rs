//! Jobs over a bucket in a real MinIO server.

use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::Value;
use test_support::digits::{Split, read_digits};
use test_support::minio::{self, ACCESS_KEY, Minio, SECRET_KEY};
use test_support::onnx::save_model;
use test_support::{Cluster, Process, TIMEOUT, embeddings, wait_until};

use crate::parts::infer;
use crate::standalone::dlc;

const SHARE: &str = "s3://images/digits";

fn start_node(cluster: &mut Cluster, name: &str, minio: &Minio, secret: &str) {
    let mut command = cluster.node_command(name, &["--join", "--share", SHARE]);
    minio::configure(&mut command, minio.addr, secret);
    command.env("RUST_LOG", "trace");
    let node = Process::start(command, &cluster.dir.join(format!("{name}.log"))).unwrap();
    cluster.nodes.insert(name.into(), node);
    cluster.wait_for_members(cluster.nodes.len());
}

fn job(cluster: &Cluster, index: usize) -> Value {
    cluster.json("n1", &["status"])["jobs"][index].take()
}

#[track_caller]
fn assert_no_secret(text: &str) {
    for secret in [ACCESS_KEY, SECRET_KEY, "wrong-secret", "X-Amz-"] {
        assert_eq!(text.lines().find(|line| line.contains(secret)), None);
    }
}

fn read_log(dir: &Path, node: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(dir.join(format!("{node}.log"))).unwrap()).into()
}

#[test]
fn a_job_reports_the_faults_of_objects_and_outlasts_those_of_the_store() {
    // More objects than fit in one response to a list request.
    const DIGITS: usize = 1_100;
    let dir = tempfile::tempdir().unwrap();
    let Some(digits) = read_digits(Split::Test, DIGITS) else { return };
    let Some(mut minio) = Minio::start(&dir.path().join("minio"), Ipv4Addr::LOCALHOST.into())
    else {
        return;
    };
    let name = |index: usize| match index {
        7 => format!("{}/a b+ü%2F?#.png", digits[index].0),
        8 => format!("{}/no-extension", digits[index].0),
        _ => format!("{}/{index}.png", digits[index].0),
    };
    for (index, (_, png)) in digits.iter().enumerate() {
        minio.put(&format!("digits/{}", name(index)), png);
    }
    for skipped in ["digits2/0.png", "digits.png", "digits/.hidden/0.png"] {
        minio.put(skipped, &digits[0].1);
    }
    minio.put("digits/README", b"no image");
    minio.put("digits/empty/", b"");
    // These objects are listed last, so the test changes them long before the job reads them.
    let [same_size, deleted] = ["digits/z/overwritten.png", "digits/z/deleted.png"];
    let padded =
        |index: usize| [&digits[index].1[..], &[0; 1000][digits[index].1.len()..]].concat();
    minio.put(same_size, &padded(0));
    minio.put(deleted, &digits[0].1);

    let mut cluster = Cluster::new(dir.path());
    start_node(&mut cluster, "n1", &minio, SECRET_KEY);
    for unshared in ["s3://images/digits2", "s3://images", "s3://images/digits/../digits2"] {
        assert!(
            cluster.refused("n1", &["infer", "lenet", unshared]).contains("no live node shares")
        );
    }
    // While the store is down, the job cannot get ahead of the pause.
    minio.stop();
    cluster.ok("n1", &["infer", "lenet", &format!("{SHARE}/")]);
    let waits = || job(&cluster, 0)["problem"].to_string().contains("does not answer");
    wait_until("the job says why it cannot begin", TIMEOUT, waits);
    cluster.ok("n1", &["pause", "0"]);
    minio.restart();
    wait_until("all is listed", TIMEOUT, || job(&cluster, 0)["total"] == DIGITS + 2);
    minio.put(same_size, &padded(1));
    minio.delete(deleted);
    wait_until("the node is ready", TIMEOUT, || job(&cluster, 0)["problem"].is_null());
    minio.stop();
    cluster.ok("n1", &["resume", "0"]);
    wait_until("the job says why it cannot go on", TIMEOUT, waits);
    assert_eq!(job(&cluster, 0)["count"], 0);
    assert_no_secret(&cluster.ok("n1", &["status"]));
    minio.restart();

    let waited = cluster.dlc("n1", &["wait", "0"]);
    assert!(waited.status == 3 && waited.stderr.contains("skipped 2 paths"), "{waited:?}");
    let mut rows = cluster.result("n1", 0);
    assert!(rows.remove("z/overwritten.png").unwrap().unwrap_err().contains("has changed"));
    assert!(rows.remove("z/deleted.png").unwrap().unwrap_err().contains("is missing"));
    assert_eq!(rows.len(), DIGITS);
    let is_right =
        |index: &usize| *rows[&name(*index)].as_ref().unwrap() == digits[*index].0.to_string();
    assert!((0..DIGITS).filter(is_right).count() > DIGITS * 95 / 100);
    assert!(job(&cluster, 0)["accuracy"].as_f64().unwrap() > 0.95);
    assert_no_secret(&read_log(dir.path(), "n1"));
}

#[test]
fn each_node_uses_its_own_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let Some(digits) = read_digits(Split::Test, 2) else { return };
    let Some(minio) = Minio::start(&dir.path().join("minio"), Ipv4Addr::LOCALHOST.into()) else {
        return;
    };
    minio.put("digits/a.png", &digits[0].1);
    minio.put("digits/b.png", &digits[1].1);
    // The label of a.png is in the second range that the node reads.
    let padding = format!("b.png,x,{}\n", "x".repeat(1 << 20)).repeat(9);
    let labels = format!("file,label,padding\n{padding}a.png,{},\n", digits[0].0);
    minio.put("digits/labels.csv", labels.as_bytes());
    let mut cluster = Cluster::new(dir.path());
    start_node(&mut cluster, "n1", &minio, "wrong-secret");
    cluster.ok("n1", &["infer", "lenet", SHARE]);
    let error = cluster.refused("n1", &["wait", "0"]);
    assert!(error.contains("SignatureDoesNotMatch") && error.contains("credentials"), "{error}");
    assert_no_secret(&error);

    start_node(&mut cluster, "n2", &minio, SECRET_KEY);
    // A job that cannot read any input gives up before a busy machine has loaded the model.
    let is_loaded = || cluster.json("n1", &["train", "lenet"])["not_loaded"][0].is_null();
    wait_until("both nodes have the model", TIMEOUT, is_loaded);
    cluster.ok("n1", &["infer", "lenet", SHARE]);
    cluster.ok("n1", &["wait", "1"]);
    assert_eq!(job(&cluster, 1)["accuracy"], 0.5);
    cluster.ok("n1", &["infer", "lenet", &format!("{SHARE}/none")]);
    assert!(cluster.refused("n1", &["wait", "2"]).contains("no images below"));
    assert_no_secret(&read_log(dir.path(), "n1"));
}

#[test]
fn duplicates_keeps_no_vanished_object() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(minio) = Minio::start(&dir.join("minio"), Ipv4Addr::LOCALHOST.into()) else { return };
    save_model(dir.join("net.onnx"), embeddings::model());
    let image = std::fs::read(&embeddings::write_images(&dir.join("photos"), 1)[0]).unwrap();
    minio.put("digits/a.png", &image);
    minio.put("digits/a-copy.png", &image);
    let run = |arguments: &[&str]| {
        let mut command = dlc(dir, &[&["--node", "private"], arguments].concat());
        minio::configure(&mut command, minio.addr, SECRET_KEY);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let kept_files = || {
        let rows = run(&["--json", "duplicates", "t/", "--threshold", "0.999", "--out", "-"]);
        let rows = rows.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        Vec::from_iter(rows.filter(|row| row["keep"] == true).map(|mut row| row["file"].take()))
    };
    run(&infer(SHARE, "t/", &["--append"]));
    assert_eq!(kept_files(), ["a.png"]);
    minio.delete("digits/a.png");
    assert_eq!(kept_files(), ["a-copy.png"]);
}
