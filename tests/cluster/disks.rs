//! Guarantee P13: a full or hanging disk affects only its own node.
//!
//! The disks are small file systems in image files. Mounting them needs root; without root these
//! tests are skipped.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::symlink;

pub use test_support::Disk;
use test_support::{Cluster, TIMEOUT, wait_until};

/// Returns the state of the disk of node `name`, as node `observer` sees it.
fn disk_state(cluster: &Cluster, observer: &str, name: &str) -> String {
    let members = cluster.members(observer);
    let member = members.iter().find(|member| member["name"] == name);
    member.map_or("gone".into(), |member| member["disk"].as_str().unwrap().into())
}

#[test]
fn a_full_file_system_stops_no_node() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(disk) = Disk::ext4(&dir.join("small"), 300) else {
        return;
    };
    for name in ["n1", "n2", "n3"] {
        fs::create_dir(disk.path().join(name)).unwrap();
        symlink(disk.path().join(name), dir.join(name)).unwrap();
    }
    let mut cluster = Cluster::with_nodes(dir, 5);
    fs::write(dir.join("in"), "before").unwrap();
    for name in ["a", "b", "c", "d", "e", "f"] {
        cluster.ok("n1", &["put", "in", name]);
    }
    cluster.wait_for_replicas(6 * 4);
    disk.fill();
    for name in ["n1", "n2", "n3"] {
        wait_until("the full disk is noticed", TIMEOUT, || {
            cluster.nodes.keys().all(|observer| disk_state(&cluster, observer, name) == "full")
        });
    }
    // A membership change makes the other nodes write their identity files to the full disk.
    cluster.ok("n5", &["leave"]);
    cluster.nodes.remove("n5");
    cluster.wait_for_members(4);
    cluster.ok("n1", &["get", "a", "out"]);
    let refusal = cluster.refused("n2", &["put", "in", "new"]);
    assert!(refusal.contains("disk full or stalled, or unreachable: n1, n2, n3)"), "{refusal}");
    cluster.ok("n2", &["delete", "f"]);
    // A node can restart on the full disk.
    cluster.kill("n3");
    cluster.start("n3");
    cluster.wait_for_members(4);
    cluster.ok("n3", &["get", "b", "out"]);
    assert_eq!(fs::read(dir.join("out")).unwrap(), b"before");
    wait_until("`under` names files and a full disk", TIMEOUT, || {
        let under = cluster.json("n1", &["under"]);
        !under["files"].as_array().unwrap().is_empty() && under["disks"][0]["disk"] == "full"
    });
    disk.clear();
    wait_until("every file is fully replicated", TIMEOUT, || {
        let under = cluster.json("n1", &["under"]);
        ["files", "disks"].iter().all(|list| under[list].as_array().unwrap().is_empty())
    });
    cluster.ok("n2", &["put", "in", "new"]);
}

#[test]
fn a_disk_without_inodes_is_full_and_one_without_its_blob_directory_is_failing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(disk) = Disk::ext4(&dir.join("n2"), 200) else {
        return;
    };
    let cluster = Cluster::with_nodes(dir, 3);
    let filler = disk.path().join("filler");
    fs::create_dir(&filler).unwrap();
    (0..).find(|number| File::create(filler.join(format!("{number}"))).is_err());
    let becomes = |state| wait_until(state, TIMEOUT, || disk_state(&cluster, "n1", "n2") == state);
    becomes("full");
    fs::write(dir.join("in"), "text").unwrap();
    cluster.ok("n2", &["put", "in", "a"]);
    assert_eq!(cluster.holders("n1", "a").len(), 2);
    fs::remove_dir_all(filler).unwrap();
    wait_until("the node gets its replica", TIMEOUT, || cluster.holders("n1", "a").len() == 3);
    fs::remove_dir_all(disk.path().join("blobs")).unwrap();
    becomes("failing");
    wait_until("`status` names the disk", TIMEOUT, || {
        cluster.ok("n1", &["status"]).contains("the disk of n2 is corrupting or losing files")
    });
}

#[test]
fn a_file_that_is_too_large_for_one_disk_goes_to_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(_disk) = Disk::ext4(&dir.join("n1"), 200) else {
        return;
    };
    let cluster = Cluster::with_nodes(dir, 3);
    let replicas = |name: &str, length: u64| {
        File::create(dir.join("in")).unwrap().set_len(length).unwrap();
        cluster.ok("n1", &["put", "in", name]);
        cluster.holders("n1", name).len()
    };
    assert_eq!(replicas("small", 1 << 20), 3);
    assert_eq!(replicas("large", 200 << 20), 2);
    assert_eq!(replicas("small", 1 << 20), 3, "the small disk is not full");
}

#[test]
fn a_put_works_while_the_coordinators_disk_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mount = |name| Some((name, Disk::ext4(&dir.join(name), 200)?));
    let disks: Option<BTreeMap<&str, Disk>> = ["n1", "n2", "n3"].into_iter().map(mount).collect();
    let Some(disks) = disks else { return };
    let cluster = Cluster::with_nodes(dir, 3);
    fs::write(dir.join("in"), "before").unwrap();
    cluster.ok("n1", &["put", "in", "file"]);
    let leader = cluster.wait_for_coordinator("n1");
    let healthy = if leader == "n1" { "n2" } else { "n1" };
    let frozen = disks[leader.as_str()].freeze();
    for args in [["put", "in", "file"], ["put", "in", "other"], ["get", "file", "out"]] {
        cluster.ok(healthy, &args);
    }
    wait_until("the disk is reported as hanging", TIMEOUT, || {
        disk_state(&cluster, healthy, &leader) == "hanging"
    });
    drop(frozen);
    wait_until("the disk is used again", TIMEOUT, || {
        cluster.holders(healthy, "other").len() == 3
            && disk_state(&cluster, healthy, &leader) == "ok"
    });
    cluster.ok(&leader, &["put", "in", "file"]);
}
