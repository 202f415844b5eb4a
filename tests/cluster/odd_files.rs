//! Transfers that go wrong: local files that are pipes, that change during a `put` or that do not
//! fit on the disk; clients that are killed; holders that hang or have corrupt copies.

use std::os::unix::fs::{FileExt, FileTypeExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Output, Stdio};

use rustix::process::Signal;
use test_support::{Cluster, TIMEOUT, dlc_command, node_names, wait_until};

use crate::disks::Disk;
use crate::upkeep::{blobs, flip_a_bit};

/// Starts `dlc --json` without waiting for its end.
fn spawn_dlc(cluster: &Cluster, node: &str, words: &[&str]) -> Child {
    let words = [&["--json"], words].concat();
    let mut command = dlc_command(cluster.nodes[node].addr, &cluster.dir, &words);
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

/// Whether the node has received bytes of an upload that is not complete.
fn is_receiving(cluster: &Cluster, node: &str) -> bool {
    let incoming = std::fs::read_dir(cluster.dir.join(node).join("incoming"));
    let mut files = incoming.unwrap().flatten();
    files.any(|file| file.metadata().is_ok_and(|it| it.len() > 0))
}

fn make_pipe(path: &Path) {
    let mode = rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR;
    rustix::fs::mknodat(rustix::fs::CWD, path, rustix::fs::FileType::Fifo, mode, 0).unwrap();
}

#[test]
fn a_put_of_a_pipe_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 1);
    make_pipe(&dir.join("pipe"));
    // Opening the pipe would wait for a writer for ever.
    let error = cluster.refused("n1", &["put", "pipe", "f"]);
    assert!(error.contains("pipe") && error.contains("not a regular file"), "{error}");
}

/// Runs a `put` of the file `source`, which `change` changes when part of it was sent.
fn put_with_change(cluster: &Cluster, name: &str, change: impl FnOnce()) -> Output {
    // The node may still hold bytes of a refused upload.
    wait_until("no bytes are left", TIMEOUT, || !is_receiving(cluster, "n1"));
    let put = spawn_dlc(cluster, "n1", &["put", "source", name]);
    wait_until("bytes arrive", TIMEOUT, || is_receiving(cluster, "n1"));
    let pid = rustix::process::Pid::from_child(&put);
    rustix::process::kill_process(pid, Signal::STOP).unwrap();
    change();
    rustix::process::kill_process(pid, Signal::CONT).unwrap();
    put.wait_with_output().unwrap()
}

#[test]
fn a_put_notices_that_its_file_changes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 1);
    let length = 400_000_000;
    let source = std::fs::File::create(dir.join("source")).unwrap();
    source.set_len(length).unwrap();

    // The file grows: the bytes that it had at the start are stored.
    let grow = || source.set_len(length + 5_000_000).unwrap();
    let output = put_with_change(&cluster, "grows", grow);
    assert!(output.status.success(), "{output:?}");
    let receipt: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(receipt["bytes"], length);

    // Its first and its last byte change, when only the first was sent: nothing is stored.
    let output = put_with_change(&cluster, "changes", || {
        for at in [0, length + 4_999_999] {
            source.write_all_at(&[1], at).unwrap();
        }
    });
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("changed while it was read"), "{error}");

    // The file shrinks: nothing is stored.
    let shrink = || source.set_len(1000).unwrap();
    let output = put_with_change(&cluster, "shrinks", shrink);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("source") && error.contains("shorter"), "{error}");
    assert!(cluster.refused("n1", &["ls", "shrinks"]).contains("no file"));
    wait_until("no partial upload is left", TIMEOUT, || {
        !is_receiving(&cluster, "n1") && cluster.json("n1", &["fsck"])["orphaned"] == 0
    });
}

#[test]
fn a_put_replaces_a_target_that_does_not_read() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 6);
    std::fs::write(dir.join("source"), vec![7; 20_000_000]).unwrap();
    let put = || node_names(&cluster.json("n1", &["put", "source", "f"])["replicas"]);
    let first = put();
    let leader = cluster.coordinator("n1").unwrap();
    let target = first.iter().find(|name| **name != leader && *name != "n1");
    let target = target.expect("one of four").clone();
    // The kernel of a stopped process still accepts connections.
    cluster.nodes[&target].signal(Signal::STOP);
    let second = put();
    cluster.nodes[&target].signal(Signal::CONT);
    assert_eq!(second.len(), 4);
    assert!(!second.contains(&target), "{second:?}");
    cluster.wait_for_members(6);
}

#[test]
fn a_get_only_replaces_regular_files() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 1);
    std::fs::write(dir.join("source"), "new").unwrap();
    cluster.ok("n1", &["put", "source", "f"]);
    let pipe = dir.join("pipe");
    make_pipe(&pipe);
    std::os::unix::fs::symlink("absent", dir.join("dangling")).unwrap();
    for (target, expected) in [
        ("pipe", "not a regular file"),
        ("dangling", "not there"),
        ("folder/", "folder"),
        ("", "not a file name"),
    ] {
        let error = cluster.refused("n1", &["get", "f", target]);
        assert!(error.contains(expected), "{target}: {error}");
    }
    assert!(std::fs::metadata(&pipe).unwrap().file_type().is_fifo());
    // A `get` to a link writes the file behind it, and keeps the link and the permissions.
    let private = dir.join("private");
    std::fs::write(&private, "old").unwrap();
    std::fs::set_permissions(&private, std::fs::Permissions::from_mode(0o600)).unwrap();
    std::os::unix::fs::symlink("private", dir.join("link")).unwrap();
    cluster.ok("n1", &["get", "f", "link"]);
    assert_eq!(std::fs::read(&private).unwrap(), b"new");
    assert!(std::fs::symlink_metadata(dir.join("link")).unwrap().is_symlink());
    let mode = std::fs::metadata(&private).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn a_killed_client_leaves_no_partial_files() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 4);
    let copies = || -> usize {
        let nodes = ["n1", "n2", "n3", "n4"].iter();
        nodes.map(|node| blobs(dir, node).len()).sum()
    };
    // A `put` waits for a silent target for a second. Its client dies while the others have the file.
    std::fs::write(dir.join("small"), "text").unwrap();
    let leader = cluster.coordinator("n1").unwrap();
    let silent = if leader == "n2" { "n3" } else { "n2" };
    cluster.nodes[silent].signal(Signal::STOP);
    let mut put = spawn_dlc(&cluster, "n1", &["put", "small", "f"]);
    wait_until("a copy is complete", TIMEOUT, || copies() > 0);
    put.kill().unwrap();
    put.wait().unwrap();
    cluster.nodes[silent].signal(Signal::CONT);
    wait_until("no copy is left", TIMEOUT, || {
        copies() == 0 && cluster.json("n1", &["fsck"])["orphaned"] == 0
    });
    cluster.refused("n1", &["ls", "f"]);

    let source = std::fs::File::create(dir.join("source")).unwrap();
    source.set_len(400_000_000).unwrap();
    cluster.ok("n1", &["put", "source", "f"]);
    let parts = || {
        let entries = std::fs::read_dir(dir).unwrap().flatten();
        let names = entries.map(|entry| entry.file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".part")).count()
    };
    let mut get = spawn_dlc(&cluster, "n1", &["get", "f", "got"]);
    wait_until("the download begins", TIMEOUT, || parts() > 0);
    let pid = rustix::process::Pid::from_child(&get);
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(get.wait().unwrap().code(), Some(130));
    assert_eq!(parts(), 0);
    assert!(!dir.join("got").exists());
}

#[test]
fn lost_copies_are_counted_and_repaired_while_one_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 4);
    std::fs::write(dir.join("source"), vec![3; 3_000_000]).unwrap();
    for name in ["a", "b", "c"] {
        cluster.ok("n1", &["put", "source", name]);
    }
    let remove_copies = |node: &str| {
        let files = blobs(dir, node).into_iter();
        files.for_each(|file| std::fs::remove_file(file).unwrap());
    };
    ["n1", "n2", "n3"].into_iter().for_each(remove_copies);
    let report = cluster.json("n1", &["fsck"]);
    assert_eq!(report["corrupt"], 9, "{report}");
    wait_until("the copies are replaced", TIMEOUT, || cluster.json("n1", &["under"])["total"] == 0);

    // A node starts although a file that is not a blob lies among its blobs.
    let stray = dir.join("n1/blobs/stray");
    std::fs::write(&stray, "x").unwrap();
    cluster.kill("n1");
    cluster.start("n1");
    cluster.wait_for_members(4);
    std::fs::remove_file(stray).unwrap();

    // With all copies gone, the error says that the file must be put again.
    ["n1", "n2", "n3", "n4"].into_iter().for_each(remove_copies);
    let error = cluster.refused("n1", &["get", "a", "out"]);
    assert!(error.contains("\"a\"") || error.contains("lost"), "{error}");
    cluster.ok("n1", &["fsck"]);
    let error = cluster.refused("n1", &["get", "a", "out"]);
    assert!(error.contains("put the file again"), "{error}");
    assert!(cluster.ok("n1", &["under"]).contains("no copy on a live node"));
}

#[test]
fn an_error_names_the_disk_that_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let Some(_clients_disk) = Disk::tmpfs(&dir.join("small"), 1) else {
        return;
    };
    let Some(_nodes_disk) = Disk::tmpfs(&dir.join("n1"), 128) else {
        return;
    };
    let cluster = Cluster::with_nodes(dir, 1);
    std::fs::write(dir.join("fits"), vec![1; 3_000_000]).unwrap();
    std::fs::write(dir.join("large"), vec![2; 100_000_000]).unwrap();

    // The node's disk: the node refuses the file and keeps working.
    let error = cluster.refused("n1", &["put", "large", "large"]);
    let path = dir.join("n1").display().to_string();
    assert!(error.contains(&path) && error.contains("100000000 bytes"), "{error}");
    cluster.ok("n1", &["put", "fits", "fits"]);

    // The client's disk: no partial file stays.
    let error = cluster.refused("n1", &["get", "fits", "small/out"]);
    assert!(error.contains("small/out") && error.contains("space"), "{error}");
    assert_eq!(std::fs::read_dir(dir.join("small")).unwrap().count(), 0);
    let error = cluster.refused("n1", &["download_data", "fits", "small"]);
    assert!(error.contains("small/fits") && error.contains("space"), "{error}");
    assert_eq!(std::fs::read_dir(dir.join("small")).unwrap().count(), 0);
    cluster.ok("n1", &["get", "fits", "out"]);
}

#[test]
fn a_data_set_is_downloaded_despite_a_dead_node_and_corrupt_copies() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 5);
    let count: usize = 1_500;
    std::fs::create_dir(dir.join("set")).unwrap();
    for number in 0..count {
        let content = format!("{number} ").repeat(20);
        std::fs::write(dir.join(format!("set/x{number}.txt")), content).unwrap();
    }
    cluster.ok("n1", &["upload_data", "set/x.txt", &count.to_string()]);
    let leader = cluster.coordinator("n1").unwrap();
    let others = ["n2", "n3", "n4", "n5"].into_iter();
    let mut others = others.filter(|name| *name != leader);
    let (corrupt, dead) = (others.next().unwrap(), others.next().unwrap());
    for path in blobs(dir, corrupt).into_iter().step_by(5) {
        flip_a_bit(&path);
    }
    // The download starts before the failure is detected.
    cluster.kill(dead);
    let report = cluster.json("n1", &["download_data", "x.txt", "got"]);
    assert_eq!(report["downloaded"], count);
    for number in 0..count {
        let name = format!("x{number}.txt");
        let got = std::fs::read(dir.join("got").join(&name)).unwrap();
        assert!(got == std::fs::read(dir.join("set").join(&name)).unwrap());
    }
    assert_eq!(std::fs::read_dir(dir.join("got")).unwrap().count(), count);
    std::fs::create_dir(dir.join("links")).unwrap();
    std::os::unix::fs::symlink(dir.join("set/x7.txt"), dir.join("links/x3.txt")).unwrap();
    let error = cluster.refused("n1", &["download_data", "x.txt", "links"]);
    assert!(error.contains("links/x3.txt: is a link"), "{error}");
    let error = cluster.refused("n1", &["download_data", "y.txt", "got"]);
    assert!(error.contains("y.txt"), "{error}");
    let error = cluster.refused("n1", &["download_data", "x.txt", "no/such/folder"]);
    assert!(error.contains("no/such/folder"), "{error}");
}
