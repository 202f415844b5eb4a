//! User errors. Each gets an actionable message, and the cluster keeps working.

use rustix::process::Signal;
use test_support::{Cluster, TIMEOUT, dlc, dlc_command, wait_until};

#[test]
fn each_user_error_gets_a_specific_message() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let cluster = Cluster::with_nodes(dir, 2);
    std::fs::create_dir(dir.join("folder")).unwrap();
    std::fs::write(dir.join("in"), "x").unwrap();
    for (args, expected) in [
        (&["put", "absent", "f"][..], "absent"),
        (&["put", "folder", "f"], "folder"),
        (&["get", "absent", "out"], "no file \"absent\""),
        (&["get-versions", "absent", "2", "out"], "no file \"absent\""),
        (&["delete", "absent"], "no file \"absent\""),
        (&["ls", "absent"], "no file \"absent\""),
        (&["infer", "vgg", "x.png", "4"], "no model \"vgg\""),
        (&["tail", "7", "3"], "no job 7"),
        (&["pause", "7"], "no job 7"),
        (&["weight", "7", "2000"], "from 1 to 1000"),
        (&["upload_data", "absent/x.png", "3"], "absent"),
        (&["train", "vgg"], "vgg"),
    ] {
        let error = cluster.refused("n1", args);
        assert!(error.contains(expected), "{args:?}: {error}");
    }
    for args in [
        &["frobnicate"][..],
        &["put", "a"],
        &["infer", "lenet", "x.png", "0"],
        &["grep"],
        &["pause", "x"],
        &["wait", "x"],
    ] {
        let output = cluster.dlc("n1", args);
        assert_eq!(output.status, 2, "{args:?}: {output:?}");
    }
    cluster.ok("n1", &["put", "in", "f"]);
    let full_disk = std::fs::File::create("/dev/full").unwrap();
    let mut list = dlc_command(cluster.nodes["n1"].addr, dir, &["ls"]);
    let output = list.stdout(full_disk).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("cannot be written"), "{error}");
    assert!(cluster.refused("n1", &["get", "f", "no/such/folder/out"]).contains("no/such/folder"));
    // Port 1 is outside the ephemeral range, so no other test can be listening on it.
    let closed_port = ([127, 0, 0, 1], 1).into();
    for args in [
        &["list_mem"][..],
        &["put", "in", "f"],
        &["get", "f", "out"],
        &["get-versions", "f", "2", "out"],
        &["upload_data", "in*", "3"],
        &["download_data", "in", "."],
    ] {
        let output = dlc(closed_port, dir, args);
        assert_eq!(output.status, 2, "no node there: {args:?}: {output:?}");
        assert!(output.stderr.contains("no node answers"), "{output:?}");
    }

    cluster.ok("n2", &["get", "f", "out"]);
    assert_eq!(std::fs::read(dir.join("out")).unwrap(), b"x");
}

#[test]
fn a_node_waits_for_an_introducer_that_does_not_answer() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut cluster = Cluster::new(dir);
    let introducer = cluster.introducer.addr.to_string();
    // Suspend the introducer. If it were killed, another test could take its port.
    cluster.introducer.signal(Signal::STOP);
    cluster.start_with("n1", &[]).unwrap();
    let waiting = format!("waiting for an introducer or a member at {introducer}");
    let error = cluster.refused("n1", &["join"]);
    assert!(error.contains(&waiting), "{error}");
    let error = cluster.refused("n1", &["list_mem"]);
    assert!(error.contains("not joined") && error.contains(&waiting), "{error}");
    assert!(cluster.ok("n1", &["why", "n9"]).contains("n9 is not a member"));
    wait_until("the node logs that it is waiting", TIMEOUT, || {
        std::fs::read_to_string(dir.join("n1.log")).unwrap().contains(&waiting)
    });
    cluster.introducer.signal(Signal::CONT);
    cluster.wait_for_members(1);
}
