//! SDFS commands on real disks: put, get, versions, delete and ls, with unusual names and sizes.

use std::path::Path;

use test_support::Cluster;

fn random_bytes(length: usize, seed: u64) -> Vec<u8> {
    let mut rng = dlc_types::Rng::new(seed);
    (0..length).map(|_| rng.next_u64() as u8).collect()
}

fn write(dir: &Path, name: &str, content: &[u8]) {
    std::fs::write(dir.join(name), content).unwrap();
}

fn read(dir: &Path, name: &str) -> Vec<u8> {
    std::fs::read(dir.join(name)).unwrap()
}

#[test]
fn files_are_versioned_replicated_and_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 5);
    let versions: Vec<Vec<u8>> =
        (0..3).map(|seed| random_bytes(3_000_000 + seed as usize, seed)).collect();
    for (number, content) in versions.iter().enumerate() {
        write(dir, "local.bin", content);
        let node = format!("n{}", number + 1);
        let receipt = cluster.json(&node, &["put", "local.bin", "data.bin"]);
        assert_eq!(receipt["version"], number);
        assert_eq!(receipt["bytes"], content.len());
        assert_eq!(receipt["digest"], blake3::hash(content).to_hex().to_string());
        assert_eq!(receipt["replicas"].as_array().unwrap().len(), 4);
    }
    for node in ["n1", "n5"] {
        let got = cluster.json(node, &["get", "data.bin", "got.bin"]);
        assert_eq!(got["version"], 2);
        assert!(read(dir, "got.bin") == versions[2]);
    }
    let got = cluster.json("n2", &["get-versions", "data.bin", "2", "old.bin"]);
    assert_eq!(got["versions"].as_array().unwrap().len(), 2);
    assert!(read(dir, "old_v1.bin") == versions[1] && read(dir, "old_v2.bin") == versions[2]);
    assert_eq!(
        cluster.json("n3", &["get-versions", "data.bin", "99", "all.bin"])["versions"]
            .as_array()
            .unwrap()
            .len(),
        3
    );

    cluster.wait_for_replicas(3 * 4);
    assert_eq!(cluster.holders("n1", "data.bin").len(), 4);

    assert_eq!(cluster.json("n4", &["delete", "data.bin"])["versions"], 3);
    assert!(cluster.refused("n1", &["get", "data.bin", "gone.bin"]).contains("data.bin"));
    assert!(!dir.join("gone.bin").exists());
    cluster.wait_for_replicas(0);
    write(dir, "local.bin", b"again");
    assert_eq!(
        cluster.json("n1", &["put", "local.bin", "data.bin"])["version"],
        3,
        "a deleted file's version numbers are not reused"
    );
}

#[test]
fn unusual_names_and_sizes_work() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 2);
    let long = "x".repeat(300);
    let names = ["with space", "a/b/c.txt", "../up", "naïve-日本.png", &long, "-dash"];
    for (number, name) in names.iter().enumerate() {
        let content = random_bytes([0, 1, 70_000][number % 3], number as u64);
        write(dir, "in", &content);
        let receipt = cluster.json("n1", &["put", "in", name]);
        assert_eq!((&receipt["file"], &receipt["bytes"]), (&(*name).into(), &content.len().into()));
        cluster.ok("n2", &["get", name, "out"]);
        assert!(read(dir, "out") == content, "{name}");
    }
    for bad in ["", "new\nline", &"y".repeat(1025)] {
        let output = cluster.dlc("n1", &["put", "in", bad]);
        assert_eq!(output.status, 2, "{bad:?}: {output:?}");
        assert!(output.stderr.contains("SDFS file name"), "{output:?}");
    }
    assert!(cluster.refused("n1", &["put", "in", "17.csv"]).contains("reserved"));
}

#[test]
fn ls_without_a_name_lists_all_files() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_nodes(dir.path(), 2);
    assert_eq!(cluster.json("n1", &["ls"])["files"], serde_json::json!([]));
    std::fs::write(dir.path().join("local"), "text").unwrap();
    for name in ["b", "a b", "b"] {
        cluster.ok("n1", &["put", "local", name]);
    }
    let files = cluster.json("n2", &["ls"])["files"].clone();
    let expected = serde_json::json!([
        { "file": "a b", "version": 0, "bytes": 4 },
        { "file": "b", "version": 1, "bytes": 4 },
    ]);
    assert_eq!(files, expected);
    assert!(cluster.ok("n2", &["ls"]).contains("a b"));
}
