//! Spot machines: `node --worker`, and built-in models whose replicas are all lost.

use test_support::digits::{Split, write_digits};
use test_support::{Cluster, TIMEOUT, wait_until};

const INPUTS: usize = 20;

fn run_job(cluster: &Cluster, node: &str) {
    cluster.ok(node, &["infer", "lenet", "digit.png"]);
    cluster.wait_for_jobs(node, TIMEOUT);
    let rows = cluster.result(node, 0);
    assert_eq!(rows.values().filter(|row| row.is_ok()).count(), INPUTS);
}

fn start_worker(cluster: &mut Cluster, name: &str) {
    cluster.start_with(name, &["--join", "--worker"]).unwrap();
}

#[test]
fn workers_hold_only_cached_models_and_may_all_vanish() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(dir, Split::Test, INPUTS).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, 1);
    start_worker(&mut cluster, "w1");
    start_worker(&mut cluster, "w2");
    cluster.wait_for_members(3);
    // The node that publishes a model loads it.
    cluster.ok("w1", &["train", "lenet"]);
    cluster.ok("w1", &["upload_data", "digit.png", &INPUTS.to_string()]);
    let members = cluster.members("w2");
    let roles = Vec::from_iter(members.iter().map(|member| &member["role"]));
    assert_eq!(roles, ["coordinator", "worker", "worker"]);
    assert!(cluster.blobs("w1").is_empty() && cluster.blobs("w2").is_empty());
    assert_eq!(std::fs::read_dir(dir.join("w1/model-cache")).unwrap().count(), 2);

    cluster.kill_all(&["w1", "w2"]);
    run_job(&cluster, "n1");

    cluster.kill("n1");
    let refused = cluster.node_command("n1", &["--worker"]).output().unwrap();
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(message.contains("cannot be used with --worker"), "{message}");
}

#[test]
fn a_lost_built_in_model_is_restored_from_the_model_directory() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(dir, Split::Test, INPUTS).is_none() {
        return;
    }
    let mut cluster = Cluster::with_nodes(dir, 1);
    cluster.ok("n1", &["train", "lenet"]);
    let replicas = cluster.blobs("n1");
    assert_eq!(replicas.len(), 2);
    cluster.kill("n1");
    replicas.iter().for_each(|replica| std::fs::remove_file(replica).unwrap());
    cluster.start("n1");
    wait_until("both files are back", TIMEOUT, || replicas.iter().all(|replica| replica.exists()));
    cluster.ok("n1", &["upload_data", "digit.png", &INPUTS.to_string()]);
    run_job(&cluster, "n1");
}
