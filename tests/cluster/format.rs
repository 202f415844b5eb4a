//! Nodes read the data directories of earlier versions. `format-7.tar.gz` has one of December 2026: a file with two versions, one that
//! was deleted, a data set of four images, a network, and a job. A new format gets another archive, and this one stays.

use std::process::Command;

use test_support::Cluster;

#[test]
fn a_node_goes_on_with_the_files_and_jobs_of_an_earlier_version() {
    let dir = tempfile::tempdir().unwrap();
    let archive = test_support::root().join("tests/cluster/format-7.tar.gz");
    let mut unpack = Command::new("tar");
    let unpack = unpack.arg("-xzf").arg(archive).arg("-C").arg(dir.path());
    assert!(unpack.status().unwrap().success());
    let mut cluster = Cluster::without_models(dir.path());
    cluster.start("n1");
    cluster.wait_for_members(1);
    let file = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
    cluster.ok("n1", &["get-versions", "notes", "5", "notes.txt"]);
    let versions = ["notes_v0.txt", "notes_v1.txt"].map(file);
    assert_eq!(versions, ["first", "second"]);
    assert!(cluster.refused("n1", &["get", "gone", "gone"]).contains("gone"));
    cluster.ok("n1", &["get", "0.csv", "rows.csv"]);
    assert_eq!(file("rows.csv").matches(",1,1.000000,").count(), 4);
    let jobs = cluster.json("n1", &["job_info"]);
    assert_eq!(jobs["jobs"][0]["status"], "COMPLETED");
    // The next job and the next version get the next numbers, and the network still works.
    let job = cluster.json("n1", &["infer", "lenet", "one.png", "2"]);
    assert_eq!(job["job"], 1);
    cluster.ok("n1", &["wait", "1"]);
    assert_eq!(cluster.result("n1", 1).len(), 4);
    let receipt = cluster.json("n1", &["put", "rows.csv", "notes"]);
    assert_eq!(receipt["version"], 2);
}
