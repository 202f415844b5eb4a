//! `dlc` without a running cluster: it starts a temporary node, and cleans up after it.

use std::io::Read as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use test_support::digits::{Split, write_digits};
use test_support::{TIMEOUT, executable, in_new_session, wait_until};

/// `dlc` for a user whose home is `home`, which is also the working directory and `TMPDIR`.
pub fn dlc(home: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(executable("dlc"));
    in_new_session(&mut command).args(args).current_dir(home).env("HOME", home).env("TMPDIR", home);
    for other in ["XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "DLC_NODE"] {
        command.env_remove(other);
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// The running nodes whose data directories are below `home`.
pub fn nodes(home: &Path) -> Vec<Pid> {
    let option = format!("--data-dir\0{}", home.display());
    let node = |process: std::fs::DirEntry| {
        let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?;
        let command = std::fs::read(process.path().join("cmdline")).ok()?;
        text(&command).contains(&option).then_some(pid)
    };
    std::fs::read_dir("/proc").unwrap().flatten().filter_map(node).collect()
}

/// The number of data directories of temporary nodes.
pub fn directories(home: &Path) -> usize {
    let names = std::fs::read_dir(home).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().starts_with("dlc-node-")).count()
}

/// An `infer` command that is blocked on a full stdout pipe, so its temporary node stays alive.
struct BlockedCommand {
    command: Child,
    node: Pid,
}

impl BlockedCommand {
    /// Starts the command, and waits for its first output. `home/digits` must have 300 images.
    fn start(home: &Path) -> BlockedCommand {
        let others = nodes(home);
        let infer = ["--json", "infer", "lenet", "digits", "--embeddings", "--out", "-"];
        let mut command = dlc(home, &infer).spawn().unwrap();
        // The first row follows the start of the node.
        let first_byte = command.stdout.as_mut().unwrap().read_exact(&mut [0]);
        let node = nodes(home).into_iter().find(|node| !others.contains(node));
        let (Ok(()), Some(node)) = (first_byte, node) else {
            let _ = command.kill().and_then(|()| command.wait());
            panic!("the command did not start a temporary node");
        };
        BlockedCommand { command, node }
    }

    fn stop(&mut self, signal: Signal) {
        kill_process(Pid::from_child(&self.command), signal).unwrap();
        self.command.wait().unwrap();
    }
}

impl Drop for BlockedCommand {
    fn drop(&mut self) {
        let _ = self.command.kill().and_then(|()| self.command.wait());
    }
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into()
}

#[test]
fn one_command_is_enough_and_nothing_is_left_running() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    if write_digits(&home.join("digits"), Split::Test, 2000).is_none() {
        return;
    }
    std::fs::create_dir(home.join("few")).unwrap();
    std::fs::copy(home.join("digits/digit0.png"), home.join("few/seven.png")).unwrap();
    let infer =
        |directory| dlc(home, &["infer", "lenet", directory, "--out", "-"]).spawn().unwrap();
    let commands = ["digits", "few"].map(infer);
    let outputs = commands.map(|command| command.wait_with_output().unwrap());
    assert_eq!((nodes(home).len(), directories(home)), (0, 0));
    let rows = outputs.each_ref().map(|output| {
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout).lines().count()
    });
    assert_eq!(rows, [2001, 2]);
    assert!(text(&outputs[1].stdout).contains("\nseven.png,7,"));

    // These rows do not fit into the pipe, so the command cannot end before the signal.
    write_digits(&home.join("digits"), Split::Test, 10_000).unwrap();
    let command = infer("digits");
    wait_until("a node runs", TIMEOUT, || nodes(home).len() == 1);
    kill_process(Pid::from_child(&command), Signal::INT).unwrap();
    let output = command.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    wait_until("the node has exited", TIMEOUT, || nodes(home).is_empty() && directories(home) == 0);
}

#[test]
fn a_killed_command_leaves_nothing_behind_and_does_not_affect_others() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    if write_digits(&home.join("digits"), Split::Test, 300).is_none() {
        return;
    }
    let [mut first, mut second, mut survivor] = [(); 3].map(|()| BlockedCommand::start(home));
    assert_eq!(directories(home), 3);

    // A node outlives its command only to remove its directory.
    first.stop(Signal::KILL);
    wait_until("its node has exited", TIMEOUT, || !nodes(home).contains(&first.node));
    assert_eq!(directories(home), 2);

    // Kill both, as a batch scheduler would. Neither can clean up, so the next command does.
    kill_process(Pid::from_child(&second.command), Signal::STOP).unwrap();
    kill_process(second.node, Signal::KILL).unwrap();
    second.stop(Signal::KILL);
    wait_until("its node has exited", TIMEOUT, || !nodes(home).contains(&second.node));
    assert_eq!(directories(home), 2);
    let output = dlc(home, &["models"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(directories(home), 1);

    assert_eq!(nodes(home), [survivor.node]);
    let rows = std::io::read_to_string(survivor.command.stdout.take().unwrap()).unwrap();
    assert_eq!(rows.lines().count(), 300);
    assert!(survivor.command.wait().unwrap().success());
    assert_eq!((nodes(home).len(), directories(home)), (0, 0));
}

#[test]
fn a_command_waits_for_a_node_that_starts_slowly() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    // A copy of `dlc` starts the `node` beside it, which stops once it has announced its address.
    std::fs::copy(executable("dlc"), home.join("dlc")).unwrap();
    let script = format!(
        "#!/bin/bash\nexec {} \"$@\" > >(read -r line; kill -STOP $$; echo \"$line\"; sleep 5; kill -CONT $$)\n",
        executable("node").display()
    );
    std::fs::write(home.join("node"), script).unwrap();
    // The shell writes the copies, because a file that this process has just written may be busy.
    let start = "mkdir bin && install dlc node bin && exec bin/dlc --node private models";
    let mut command = Command::new("sh");
    command.args(["-c", start]).current_dir(home).env("HOME", home).env("TMPDIR", home);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(directories(home), 0);
}

#[test]
fn infer_works_without_a_usable_home_directory() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(&dir.join("digits"), Split::Test, 3).is_none() {
        return;
    }
    // Not even root can create a directory below these two.
    for home in [None, Some("/proc/nonexistent"), Some("/dev/null")] {
        let mut command = dlc(dir, &["infer", "lenet", "digits", "--out", "-"]);
        match home {
            Some(home) => command.env("HOME", home),
            None => command.env_remove("HOME"),
        };
        let output = command.output().unwrap();
        assert!(output.status.success(), "{home:?}: {output:?}");
        assert_eq!(text(&output.stdout).lines().count(), 4, "{output:?}");
    }
    // The trained model would be lost with the node.
    let output = dlc(dir, &["train", "mine", "digits"]).env_remove("HOME").output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text(&output.stderr).contains("XDG_DATA_HOME"), "{output:?}");
}

#[test]
fn no_temporary_node_replaces_an_explicitly_chosen_one() {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("image.png"), "").unwrap();
    for args in [
        &["--node", "127.0.0.1:1", "infer", "lenet", "./image.png", "--out", "-"][..],
        &["--cluster-key", "key", "infer", "lenet", "./image.png", "--out", "-"],
        &["ls"],
    ] {
        let output = dlc(home.path(), args).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
}

#[test]
fn the_variables_of_a_deployed_node_do_not_reach_a_temporary_node() {
    let home = tempfile::tempdir().unwrap();
    if write_digits(&home.path().join("digits"), Split::Test, 1).is_none() {
        return;
    }
    let mut command = dlc(home.path(), &["infer", "lenet", "digits", "--out", "-"]);
    command.envs([("DLC_WORKER", "true"), ("DLC_SCRUB", "daily"), ("DLC_REPAIR_SHARE", "0")]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
