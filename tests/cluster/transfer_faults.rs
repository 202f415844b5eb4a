//! Faults during transfers: local files that are FIFOs, change during a `put` or do not fit on the
//! disk; clients that are killed; nodes that hang or have corrupt replicas.

use std::fs::File;
use std::os::unix::fs::{FileExt, FileTypeExt, PermissionsExt};
use std::path::Path;

use dlc_client::transfer::Content;
use dlc_client::{Client, ClientError, transfer};
use dlc_messages::client::{LOCATED_MAX, Reply, UploadRequest};
use dlc_messages::peer::{BlobHeader, BlobReply, BlobRequest, Purpose};
use dlc_messages::{read_message, write_chunk, write_message};
use dlc_transport::dial;
use dlc_types::{Digest, FileName};
use indicatif::ProgressBar;
use rustix::process::Signal;
use test_support::{Cluster, TIMEOUT, dlc_command, node_names, wait_until};

use crate::disks::Disk;
use crate::repair::flip_a_bit;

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
    // Opening the FIFO would block forever, waiting for a writer.
    let error = cluster.refused("n1", &["put", "pipe", "f"]);
    assert!(error.contains("pipe") && error.contains("not a regular file"), "{error}");
}

/// Uploads the local file `name`, and calls `change` after it was read and before it is committed.
///
/// Two FIFOs follow it in the same upload, and act as barriers. Opening the first one shows that
/// the file has been read, and the upload cannot continue until the second one is opened.
fn put_with_change(
    cluster: &Cluster,
    name: &str,
    change: impl FnOnce(&File),
) -> Result<(), ClientError> {
    let path = cluster.dir.join(name);
    let mut files = vec![(FileName::new(name)?, Content::file(&path)?)];
    let pipes = ["reached", "released"].map(|pipe| format!("{name}-{pipe}"));
    for pipe in &pipes {
        make_pipe(&cluster.dir.join(pipe));
        files.push((FileName::new(pipe)?, Content::File(cluster.dir.join(pipe), 0)));
    }
    let mut client = Client::new(cluster.nodes["n1"].addr, test_support::keyring());
    let open = |name: &str| File::options().write(true).open(cluster.dir.join(name)).unwrap();
    let put = std::thread::spawn(move || transfer::put(&mut client, files, &ProgressBar::hidden()));
    let _reached = open(&pipes[0]);
    change(&open(name));
    let _released = open(&pipes[1]);
    put.join().unwrap().map(drop)
}

#[test]
fn a_put_notices_that_its_file_changes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for name in ["grows", "changes", "shrinks"] {
        std::fs::write(dir.join(name), "content").unwrap();
    }
    let cluster = Cluster::with_nodes(dir, 1);

    // A file that grows is stored at its initial length.
    put_with_change(&cluster, "grows", |file| file.set_len(100).unwrap()).unwrap();
    cluster.ok("n1", &["get", "grows", "out"]);
    assert_eq!(std::fs::read(dir.join("out")).unwrap(), b"content");

    let overwrite = |file: &File| file.write_all_at(b"C", 0).unwrap();
    let error = put_with_change(&cluster, "changes", overwrite).unwrap_err().to_string();
    assert!(error.contains("changes was modified during the upload"), "{error}");
    let shrink = |file: &File| file.set_len(1).unwrap();
    let error = put_with_change(&cluster, "shrinks", shrink).unwrap_err().to_string();
    assert!(error.contains("shrinks was truncated"), "{error}");
    // Only the first upload is left, with its two pipes.
    cluster.wait_for_replicas(3);
}

#[test]
fn a_put_replaces_a_target_that_does_not_read() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 5);
    std::fs::write(dir.join("source"), vec![7; 20_000_000]).unwrap();
    let put = || node_names(&cluster.json("n1", &["put", "source", "f"])["replicas"]);
    let first = put();
    let leader = cluster.wait_for_coordinator("n1");
    let target = first.iter().find(|name| **name != leader && *name != "n1");
    let target = target.expect("one of four").clone();
    // The kernel of a stopped process still accepts connections.
    cluster.nodes[&target].signal(Signal::STOP);
    let second = put();
    cluster.nodes[&target].signal(Signal::CONT);
    assert_eq!(second.len(), 4);
    assert!(!second.contains(&target), "{second:?}");
    cluster.wait_for_members(5);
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
        ("dangling", "dangling symbolic link"),
        ("folder/", "is a directory"),
        ("", "not a file name"),
    ] {
        let error = cluster.refused("n1", &["get", "f", target]);
        assert!(error.contains(expected), "{target}: {error}");
    }
    assert!(std::fs::metadata(&pipe).unwrap().file_type().is_fifo());
    // A `get` to a symlink writes its target, and preserves the link and the permissions.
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
fn the_upload_of_a_client_that_vanishes_before_its_commit_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_nodes(dir.path(), 1);
    let mut client = Client::new(cluster.nodes["n1"].addr, test_support::keyring());
    let name = FileName::new("f").unwrap();
    let begin = UploadRequest::PutBegin { names: vec![name.clone()], failed: Vec::new() };
    let Reply::Placements(placements) = client.request(begin).unwrap() else {
        panic!("no placements");
    };
    let blobs = vec![BlobHeader { blob: placements[0].blob, name, bytes: 4 }];
    let mut node = dial(client.addr(), Purpose::Blobs, client.keyring(), TIMEOUT, TIMEOUT).unwrap();
    write_message(&mut node, &BlobRequest::Store { blobs, downstream: Vec::new(), replicas: 0 })
        .unwrap();
    write_chunk(&mut node, b"text").unwrap();
    write_message(&mut node, &vec![Digest::of(b"text")]).unwrap();
    let reply: BlobReply = read_message(&mut node).unwrap();
    assert_eq!(reply, BlobReply::Stored { hop: 0 });
    assert_eq!(cluster.blobs("n1").len(), 1);
    drop((client, node));
    cluster.wait_for_replicas(0);
    cluster.refused("n1", &["ls", "f"]);
}

#[test]
fn an_interrupted_download_leaves_no_partial_files() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 1);
    std::fs::write(dir.join("source"), vec![7; 3_000_000]).unwrap();
    cluster.ok("n1", &["put", "source", "f"]);
    let oldest = cluster.blobs("n1").remove(0);
    cluster.ok("n1", &["put", "source", "f"]);
    // The node sends the newest version, and then hangs when it opens the oldest.
    std::fs::remove_file(&oldest).unwrap();
    make_pipe(&oldest);
    std::fs::create_dir(dir.join("got")).unwrap();
    let files = || std::fs::read_dir(dir.join("got")).unwrap().count();
    let mut get = dlc_command(cluster.nodes["n1"].addr, dir, &["get-versions", "f", "2", "got/f"])
        .spawn()
        .unwrap();
    wait_until("the download begins", TIMEOUT, || files() > 0);
    rustix::process::kill_process(rustix::process::Pid::from_child(&get), Signal::TERM).unwrap();
    assert_eq!(get.wait().unwrap().code(), Some(130));
    assert_eq!(files(), 0);
}

#[test]
fn lost_replicas_are_counted_and_repaired_while_one_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 4);
    std::fs::write(dir.join("source"), vec![3; 3_000_000]).unwrap();
    for name in ["a", "b", "c"] {
        cluster.ok("n1", &["put", "source", name]);
    }
    cluster.wait_for_replicas(3 * 4);
    let remove_replicas = |cluster: &Cluster, nodes: &[&str]| {
        let files = nodes.iter().flat_map(|node| cluster.blobs(node));
        files.for_each(|file| std::fs::remove_file(file).unwrap());
    };
    remove_replicas(&cluster, &["n1", "n2", "n3"]);
    let found = cluster.dlc("n1", &["fsck"]);
    assert!(found.status == 1 && found.stdout.contains("corrupt replicas: 9\n"), "{found:?}");
    let row = |line: &&str| line.contains("n1, n2, n3") && line.contains("repairing");
    assert_eq!(found.stdout.lines().filter(row).count(), 3, "{found:?}");
    cluster.wait_for_replicas(3 * 4);

    // A stray file in the blob directory does not prevent a node from starting.
    let stray = dir.join("n1/blobs/stray");
    std::fs::write(&stray, "x").unwrap();
    cluster.kill("n1");
    cluster.start("n1");
    cluster.wait_for_voters();
    std::fs::remove_file(stray).unwrap();
    cluster.wait_for_replicas(3 * 4);

    // With all replicas gone, the error says that the file must be uploaded again.
    remove_replicas(&cluster, &["n1", "n2", "n3", "n4"]);
    let error = cluster.refused("n1", &["get", "a", "out"]);
    assert!(error.contains("\"a\"") || error.contains("lost"), "{error}");
    let error = cluster.refused("n1", &["fsck"]);
    assert!(error.contains("lost"), "{error}");
    let error = cluster.refused("n1", &["get", "a", "out"]);
    assert!(error.contains("put the file again"), "{error}");
    wait_until("the coordinator knows", TIMEOUT, || {
        cluster.ok("n1", &["under"]).contains("no replica on a live node")
    });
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
    File::create(dir.join("large")).unwrap().set_len(100_000_000).unwrap();

    // The node's disk: the node refuses the file and keeps working.
    let error = cluster.refused("n1", &["put", "large", "large"]);
    let path = dir.join("n1").display().to_string();
    assert!(error.contains(&path) && error.contains("100000000 bytes"), "{error}");
    cluster.ok("n1", &["put", "fits", "fits"]);

    // The client's disk: no partial file is left behind.
    let error = cluster.refused("n1", &["get", "fits", "small/out"]);
    assert!(error.contains("small/out") && error.contains("space"), "{error}");
    assert_eq!(std::fs::read_dir(dir.join("small")).unwrap().count(), 0);
    let error = cluster.refused("n1", &["download_data", "fits*", "small"]);
    assert!(error.contains("small/fits") && error.contains("space"), "{error}");
    assert_eq!(std::fs::read_dir(dir.join("small")).unwrap().count(), 0);
    cluster.ok("n1", &["get", "fits", "out"]);
}

#[test]
fn a_dataset_is_downloaded_despite_a_dead_node_and_corrupt_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::with_nodes(dir, 3);
    // More files than fit in one reply from the coordinator.
    let count = LOCATED_MAX + 100;
    std::fs::create_dir(dir.join("set")).unwrap();
    for number in 0..count {
        let content = format!("{number} ").repeat(20);
        std::fs::write(dir.join(format!("set/x{number}.txt")), content).unwrap();
    }
    cluster.ok("n1", &["upload_data", "set/x.txt", &count.to_string()]);
    cluster.wait_for_replicas(count * 3);
    let leader = cluster.wait_for_coordinator("n1");
    let (corrupt, dead) = if leader == "n3" { ("n3", "n2") } else { ("n2", "n3") };
    for path in cluster.blobs(corrupt).into_iter().step_by(5) {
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
    assert!(error.contains("links/x3.txt is a link"), "{error}");
    let error = cluster.refused("n1", &["download_data", "y.txt", "got"]);
    assert!(error.contains("y.txt"), "{error}");
    let error = cluster.refused("n1", &["download_data", "x.txt", "no/such/folder"]);
    assert!(error.contains("no/such/folder"), "{error}");
}
