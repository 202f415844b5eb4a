//! Machines that lack a system call or a resource, as old kernels, emulators and some containers do.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use rustix::process::{Resource, Rlimit, setrlimit};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use test_support::onnx::{columns, save_model};
use test_support::{Cluster, Process, TIMEOUT, wait_until};

use crate::shards::png;
use crate::standalone::dlc;

const INFER: [&str; 5] = ["infer", "./net.onnx", "./photos", "--out", "-"];

/// Makes these system calls fail for `command` and its children, as if the kernel had none of them.
pub fn without<'a>(command: &'a mut Command, calls: &[libc::c_long]) -> &'a mut Command {
    let rules = BTreeMap::from_iter(calls.iter().map(|call| (*call, Vec::new())));
    let missing = SeccompAction::Errno(libc::ENOSYS as u32);
    let architecture = std::env::consts::ARCH.try_into().unwrap();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, missing, architecture).unwrap();
    let filter = BpfProgram::try_from(filter).unwrap();
    let install = move || seccompiler::apply_filter(&filter).or(Err(io::Error::last_os_error()));
    // SAFETY: the closure makes two system calls, and allocates nothing.
    unsafe { command.pre_exec(install) }
}

fn write_inputs(dir: &Path) {
    fs::create_dir_all(dir.join("photos/cats")).unwrap();
    fs::write(dir.join("photos/cats/0.png"), png(0)).unwrap();
    save_model(dir.join("net.onnx"), columns(3, 4));
}

/// Runs `command` with a private node, and returns its stdout and stderr.
fn run(command: &mut Command) -> [String; 2] {
    let output = command.env("DLC_NODE", "private").output().unwrap();
    [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap())
}

#[test]
fn a_private_node_needs_neither_openat2_nor_flock() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_inputs(home);
    fs::write(home.join("secret.png"), png(1)).unwrap();
    symlink("cats/0.png", home.join("photos/inside.png")).unwrap();
    symlink("../secret.png", home.join("photos/outside.png")).unwrap();
    let [expected, messages] = run(&mut dlc(home, &INFER));
    assert!(expected.contains("inside.png"), "{expected}{messages}");
    let [rows, messages] =
        run(without(&mut dlc(home, &INFER), &[libc::SYS_openat2, libc::SYS_flock]));
    assert_eq!(rows, expected, "{messages}");
}

#[test]
fn a_standing_node_needs_its_lock() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::without_models(dir.path());
    let [_, messages] = run(without(&mut cluster.node_command("n1", &[]), &[libc::SYS_flock]));
    assert!(messages.contains("has no locks (flock)"), "{messages}");
}

#[test]
fn without_seccomp_the_error_names_the_setting_and_status_shows_it() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    write_inputs(dir);
    let [_, messages] = run(without(&mut dlc(dir, &INFER), &[libc::SYS_seccomp]));
    assert!(messages.contains("set DLC_SANDBOX=off"), "{messages}");

    let mut cluster = Cluster::without_models(dir);
    let mut command = cluster.node_command("n1", &["--join"]);
    without(&mut command, &[libc::SYS_seccomp]).env("DLC_SANDBOX", "off");
    cluster.nodes.insert("n1".into(), Process::start(command, &dir.join("n1.log")).unwrap());
    cluster.wait_for_members(1);
    let is_shown = || cluster.ok("n1", &["status"]).contains("n1 runs without a sandbox");
    wait_until("the node has reported", TIMEOUT, is_shown);
    assert!(cluster.ok("n1", &INFER).contains("0.png"));
}

#[test]
fn a_private_node_names_what_its_machine_lacks() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_inputs(home);
    for (resource, limit, name) in [
        (Resource::Nofile, 24, "ulimit -n"),
        (Resource::Fsize, 100 << 20, "ulimit -f"),
        (Resource::As, 2 << 30, "ulimit -v"),
    ] {
        let limit = Rlimit { current: Some(limit), maximum: Some(limit) };
        let mut command = dlc(home, &INFER);
        // SAFETY: the closure makes one system call.
        unsafe { command.pre_exec(move || Ok(setrlimit(resource, limit)?)) };
        let [_, messages] = run(&mut command);
        assert!(messages.contains(name), "{messages}");
    }
    for (call, name) in [
        (libc::SYS_memfd_create, "needs memfd_create"),
        (libc::SYS_timer_create, "needs timer_create"),
        (libc::SYS_landlock_create_ruleset, "has no Landlock"),
    ] {
        let [_, messages] = run(without(&mut dlc(home, &INFER), &[call]));
        assert!(messages.contains(name), "{messages}");
    }
}

#[test]
fn an_export_says_when_its_machine_cannot_confine_it() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    write_inputs(home);
    fs::create_dir(home.join("clip")).unwrap();
    fs::write(home.join("clip/open_clip_config.json"), "{}").unwrap();
    fs::write(home.join("clip/open_clip_model.safetensors"), "").unwrap();
    for (call, expected) in [
        (libc::SYS_seccomp, "cannot start the exporter in its sandbox"),
        (libc::SYS_landlock_create_ruleset, "no Landlock, so a malicious checkpoint"),
    ] {
        let mut command = dlc(home, &["models", "pack", "./clip", "packed"]);
        command.env("DLC_PYTHON", "python3").env("XDG_CACHE_HOME", home.join("cache"));
        let [_, messages] = run(without(&mut command, &[call]));
        assert!(messages.contains(expected), "{messages}");
    }
}
