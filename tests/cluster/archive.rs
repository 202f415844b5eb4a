//! The release archive from `make dist`: running and installing it on a clean machine.

use std::path::Path;
use std::process::Command;

use test_support::digits::{Split, write_digits};
use test_support::{in_new_session, root};

fn archive() -> Option<std::path::PathBuf> {
    let directory = std::fs::read_dir(root().join("target/dist")).ok()?;
    let files = directory.flatten().map(|entry| entry.path());
    let is_archive = |path: &Path| path.extension().is_some_and(|extension| extension == "gz");
    files.filter(|path| is_archive(path)).max()
}

/// The timeout for a script, in seconds. Each script unpacks or copies libtorch several times.
const SCRIPT_TIMEOUT: &str = "900";

#[test]
fn two_machines_run_from_the_archive_alone() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let Some(archive) = archive() else {
        return test_support::skipped("there is no archive: run `make dist`");
    };
    let Some(labels) = write_digits(&at("first/digits"), Split::Test, 20) else {
        return;
    };
    std::fs::create_dir(at("second")).unwrap();
    for machine in ["first", "second"] {
        let link = at(machine).join(archive.file_name().unwrap());
        std::os::unix::fs::symlink(&archive, link).unwrap();
    }
    // The PID namespace ensures that all processes exit with the script.
    let run_in_netns = |command: &str| {
        let mut unshare = Command::new("timeout");
        in_new_session(&mut unshare).args([
            SCRIPT_TIMEOUT,
            "unshare",
            "--user",
            "--map-root-user",
            "--net",
            "--pid",
            "--fork",
            "--kill-child",
        ]);
        unshare.args(["sh", "-c", command]).arg(dir.path());
        unshare.output()
    };
    if !run_in_netns("ip link add eth0 type veth").is_ok_and(|output| output.status.success()) {
        return test_support::skipped("`ip` is missing, or network namespaces are not permitted");
    }
    let script = root().join("tests/cluster/archive.sh");
    let output = run_in_netns(&format!("exec sh {} \"$0\"", script.display())).unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    // Both machines have the same host name.
    let (members, rows) = text.split_once('\n').unwrap();
    let host = dlc_transport::host_name();
    for name in [format!("\"{host}\""), format!("\"{host}-2\"")] {
        assert!(members.contains(&name), "{name}: {members}");
    }
    let digits = rows.lines().skip(1).filter(|row| !row.ends_with("labels.csv"));
    let correct = digits.zip(&labels).filter(|(row, label)| row.contains(&format!(",{label},")));
    assert!(correct.count() >= 19, "{rows}");
}

#[test]
fn install_and_uninstall_work_in_any_order() {
    let Some(archive) = archive() else {
        return test_support::skipped("there is no archive: run `make dist`");
    };
    let dir = tempfile::tempdir().unwrap();
    let run_isolated = |script: &str| {
        let mut unshare = Command::new("timeout");
        let namespaces = ["--mount", "--net", "--pid", "--fork", "--kill-child"];
        in_new_session(&mut unshare).args([SCRIPT_TIMEOUT, "unshare"]).args(namespaces);
        unshare.args(["bash", "-c", script]).arg(dir.path());
        unshare.arg(root().join("tests/cluster")).output()
    };
    let probe = "useradd --help && setpriv --version && ip link add eth0 type veth && mount \
                 --make-rprivate /";
    if !rustix::process::geteuid().is_root()
        || !run_isolated(probe).is_ok_and(|output| output.status.success())
    {
        let reason = "an installation needs root, `ip`, `useradd` and namespaces";
        return test_support::skipped(reason);
    }
    let mut unpack = Command::new("tar");
    unpack.args(["--exclude=*.onnx", "--exclude=resnet50*", "-C"]).arg(dir.path());
    assert!(unpack.arg("-xzf").arg(archive).status().unwrap().success());
    let output = run_isolated("exec bash \"$1/installer.sh\" \"$0\" \"$1\" 2>&1").unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
}
