//! Inference jobs on real processes: LeNet on digits, with some invalid inputs.

use std::path::Path;

use test_support::digits::{Split, write_digits};
use test_support::{Cluster, TIMEOUT, wait_until};

/// Uploads the digits with their labels, and two files that are not valid images.
fn upload_labels_and_bad_files(cluster: &Cluster, dir: &Path) {
    std::fs::write(dir.join("digit900.png"), "this is not a picture").unwrap();
    let whole = std::fs::read(dir.join("digit0.png")).unwrap();
    std::fs::write(dir.join("digit901.png"), &whole[..whole.len() / 2]).unwrap();
    let uploaded = cluster.json("n1", &["upload_data", "digit.png", "202"]);
    assert_eq!(uploaded["labels"], 200, "{uploaded}");
}

#[test]
fn a_job_classifies_digits_and_reports_invalid_inputs() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(labels) = write_digits(dir, Split::Test, 200) else {
        return;
    };
    let cluster = Cluster::with_nodes(dir, 4);
    let trained = cluster.json("n2", &["train"]);
    let trained = trained["models"].as_array().unwrap().iter();
    let names: Vec<&str> = trained.map(|model| model["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["lenet", "resnet50"]);
    assert!(
        cluster.refused("n1", &["infer", "lenet", "digit.png", "5"]).contains("matches no file")
    );
    assert!(cluster.refused("n1", &["infer", "vgg", "digit.png", "5"]).contains("lenet"));
    upload_labels_and_bad_files(&cluster, dir);
    assert_eq!(cluster.json("n3", &["infer", "lenet", "digit.png", "8"])["job"], 0);
    let ended = cluster.dlc("n4", &["wait", "0"]);
    assert_eq!(ended.status, 3, "the job has error rows: {ended:?}");
    let rows = cluster.result("n1", 0);
    assert_eq!(rows.len(), 202);
    let correct = |(number, label): &(usize, &u8)| {
        rows[&format!("digit{number}.png")] == Ok(label.to_string())
    };
    let correct = labels.iter().enumerate().filter(correct).count();
    assert!(correct >= 194, "{correct} of 200 correct");
    assert!(rows["digit900.png"].is_err() && rows["digit901.png"].is_err());

    let stats = cluster.json("n1", &["job_stats"])["jobs"][0].clone();
    assert_eq!(
        (&stats["count"], &stats["total"], &stats["errors"]),
        (&202.into(), &202.into(), &2.into())
    );
    assert_eq!(stats["assigned_nodes"].as_array().unwrap().len(), 0);
    let job_info = || cluster.json("n1", &["job_info"])["jobs"][0].take();
    wait_until("the accuracy is computed", TIMEOUT, || !job_info()["accuracy"].is_null());
    let info = job_info();
    let accuracy = info["accuracy"].as_f64().unwrap();
    let labelled = &info["labelled"];
    assert_eq!(labelled, 200, "{info}");
    assert!((accuracy * 200.0 - correct as f64).abs() < 1e-6, "{info}");
    assert!(cluster.ok("n2", &["job_info"]).contains(&format!("{:.2} %", accuracy * 100.0)));
    assert!(cluster.refused("n1", &["wait", "7"]).contains("no job 7"));
    assert_eq!(
        (&info["type"], &info["batch_size"], &info["dataset"]),
        (&"lenet".into(), &8.into(), &"digit.png".into())
    );
    let tail = cluster.json("n1", &["tail", "0", "3"])["rows"].clone();
    let files: Vec<&str> =
        tail.as_array().unwrap().iter().map(|row| row["file"].as_str().unwrap()).collect();
    assert_eq!(files, ["digit199.png", "digit900.png", "digit901.png"]);
    assert!(tail[0]["error"].is_null() && tail[2]["label"].is_null(), "{tail}");

    // Datasets and results can be deleted.
    let files = cluster.json("n2", &["ls", "--dataset", "digit.png"]);
    assert_eq!(files["files"].as_array().unwrap().len(), 202);
    let deleted = cluster.json("n3", &["delete", "--dataset", "digit.png"]);
    assert_eq!(deleted["deleted"], 202);
    cluster.ok("n3", &["delete", "0.csv"]);
    let files = cluster.json("n1", &["ls"]).to_string();
    assert!(!files.contains("digit") && !files.contains(".csv"), "{files}");
    let gone = cluster.refused("n1", &["delete", "--dataset", "digit.png"]);
    assert!(gone.contains("matches no file"), "{gone}");
}

/// Tests only the commands. The simulator and the scheduler's tests cover their effect on a job.
#[test]
fn jobs_can_be_paused_resumed_and_cancelled_from_any_node() {
    let dir = tempfile::tempdir().unwrap();
    if write_digits(dir.path(), Split::Test, 100).is_none() {
        return;
    }
    let cluster = Cluster::with_nodes(dir.path(), 2);
    cluster.ok("n1", &["train", "lenet"]);
    cluster.upload_with_unreadable("n1", "digit.png", 100);
    cluster.ok("n1", &["infer", "lenet", "digit.png", "1"]);
    wait_until("the job has a row", TIMEOUT, || cluster.finished_queries("n1")[0] > 0);
    let status = |args: &[&str]| cluster.json("n2", args)["status"].clone();
    assert_eq!(status(&["pause", "0"]), "PAUSED");
    assert_eq!(status(&["weight", "0", "3"]), "PAUSED");
    assert_ne!(status(&["resume", "0"]), "PAUSED");
    assert_eq!(status(&["cancel", "0"]), "CANCELLED");
    for (command, reason) in [("resume", "has ended"), ("wait", "was cancelled")] {
        let error = cluster.refused("n1", &[command, "0"]);
        assert!(error.contains(&format!("job 0 {reason}")), "{error}");
    }
    // A cancelled job's result file has the rows that were finished.
    wait_until("the result file exists", TIMEOUT, || cluster.ok("n2", &["ls"]).contains("0.csv"));
    let stats = cluster.json("n1", &["job_stats"]);
    assert_eq!(stats["jobs"][0]["count"], cluster.result("n2", 0).len());
}
