//! Starting a cluster by hand with `make run-introducer` and `make run-node`, as in the README.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use dlc_transport::host_name;
use test_support::{Cluster, Process, TIMEOUT, Terminal, executable, root, wait_until};

use crate::transcript::{self, Step};

const SECTION: &str = "## The cluster";
/// The host name in the README's transcript.
const README_HOST: &str = "lab";
/// The README says to run the block with `make run-node` in this many terminals.
const NODES: usize = 3;
/// The terminal's width, which is large enough that no output is wrapped.
const COLUMNS: u16 = 250;

/// Parses the `console` blocks in the README's section.
fn read_transcript() -> Vec<Vec<Step>> {
    let readme = std::fs::read_to_string(root().join("README.md")).unwrap();
    let (_, section) = readme.split_once(SECTION).expect("the README has the section");
    transcript::parse(section.split("\n## ").next().unwrap())
}

/// Removes what differs between runs: numbers, node names, and the widths of table columns.
fn normalize(line: &str) -> String {
    let host = host_name();
    let is_name = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let is_node = |word: &&str| {
        let hosts = [host.as_str(), README_HOST];
        let mut suffixes = hosts.into_iter().filter_map(|host| word.strip_prefix(host));
        suffixes.any(|suffix| suffix.chars().all(|c| c == '-' || c.is_ascii_digit()))
    };
    let words = line.split(|c| !is_name(c)).filter(|word| !is_node(word));
    words.flat_map(str::chars).filter(char::is_ascii_alphabetic).collect()
}

impl Step {
    /// Whether `output` has the lines that the README shows, in this order.
    fn matches_output(&self, output: &str) -> bool {
        self.is_shown_in(output, normalize)
    }

    fn type_into(&self, terminal: &mut Terminal) {
        let command = self.input.strip_prefix("dlc> ").expect("a command for a node");
        let output = terminal.run(command);
        assert!(!output.contains("error:"), "{command}: {output}");
        assert!(self.matches_output(&output), "{command}: {output}\nREADME: {:#?}", self.expected);
    }

    /// Runs the project's Makefile in `dir`, so that `run/` and the key are the test's own. Nothing
    /// is compiled or downloaded: `make test` has done that, and other tests are using the results.
    fn start_make(&self, dir: &Path, variables: &[String]) -> Terminal {
        let target = self.input.strip_prefix("$ make ").expect("a make command");
        let mut make = Command::new("make");
        make.current_dir(dir).arg("--file").arg(root().join("Makefile")).args(target.split(' '));
        for prerequisite in ["prerequisites", "build", "samples", "models"] {
            make.args(["--assume-old", prerequisite]);
        }
        let bin = executable("node").parent().unwrap().display().to_string();
        make.args(["CARGO=true", &format!("BIN={bin}")]).args(variables);
        // The program dies with `make`, which is the process that `Terminal` kills.
        make.args(["SHELL=setpriv", ".SHELLFLAGS=--pdeathsig KILL bash -c"]);
        make.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", dir);
        Terminal::start(make, COLUMNS)
    }

    fn wait_until_shown(&self, terminal: &Terminal) {
        wait_until(&self.input, TIMEOUT, || self.matches_output(&terminal.rows().join("\n")));
    }
}

/// The address in the last line `listening HOST:PORT`.
fn address(terminal: &Terminal) -> Option<String> {
    let rows = terminal.rows();
    rows.iter().rev().find_map(|row| Some(row.strip_prefix("listening ")?.to_string()))
}

/// Returns whether this machine has an installed cluster's key, and if so reports the test as
/// skipped. The programs would use that key, because the test's home directory has no key.
fn has_installed_key() -> bool {
    let is_installed = Path::new("/etc/dlc/cluster.key").exists();
    if is_installed {
        test_support::skipped("this machine has the key of an installed cluster");
    }
    is_installed
}

#[test]
fn the_transcript_in_the_readme_works_as_typed() {
    if !root().join("data/samples").is_dir() {
        return test_support::skipped("data/samples is missing; `make data` writes it");
    } else if has_installed_key() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    symlink(root().join("data"), dir.join("data")).unwrap();
    symlink(test_support::models::directory(), dir.join("models")).unwrap();
    let [introducer_block, node_block, session] = &read_transcript()[..] else {
        panic!("expected three blocks: the introducer, each node, and the session at one node");
    };

    let introducer = introducer_block[0].start_make(dir, &["LISTEN=127.0.0.1:0".into()]);
    introducer_block[0].wait_until_shown(&introducer);
    // The cursor is on a new row once the address is complete.
    wait_until("the introducer's address", TIMEOUT, || introducer.line().1.is_empty());
    let variables = [format!("INTRODUCER={}", address(&introducer).unwrap())];
    // All at once, so that they compete for the data directories.
    let mut nodes = [(); NODES].map(|()| node_block[0].start_make(dir, &variables));
    for node in &mut nodes {
        node_block[0].wait_until_shown(node);
        node_block[1..].iter().for_each(|step| step.type_into(node));
    }
    let host = host_name();
    for name in [host.to_string(), format!("{host}-2"), format!("{host}-3")] {
        assert!(dir.join("run").join(&name).join("log").exists(), "{name}");
    }

    let node = nodes.last_mut().unwrap();
    session.iter().for_each(|step| step.type_into(node));
    check_accuracy(&node.run("job_info"));
    check_leave_and_join(node);
}

/// Checks that the sample labels match their images, by the accuracy that `job_info` reports.
fn check_accuracy(job_info: &str) {
    let row = job_info.lines().find(|row| row.contains("lenet.png")).expect(job_info);
    let cell = row.rsplit('|').nth(1).expect(row);
    let percent: f64 = cell.trim().trim_end_matches(" %").parse().expect(row);
    assert!(percent >= 90.0, "{row}");
}

fn check_leave_and_join(node: &mut Terminal) {
    let joined_as = |node: &Terminal| {
        let rows = node.rows();
        let id = rows.iter().rev().find_map(|row| row.strip_prefix("Joined as ")).unwrap();
        id.split(':').next().unwrap().to_string()
    };
    let name = joined_as(node);
    let address = address(node).unwrap();
    let left = node.run("leave");
    assert!(left.contains("Left the cluster") && left.contains("Type `join`"), "{left}");
    let repeated = ["listening", "dashboard", "recovering", "log entries"];
    assert!(!repeated.iter().any(|text| left.contains(text)), "{left}");
    assert!(node.run("list_mem").contains("not joined"));
    assert!(node.run("join").contains("Joined as"));
    assert_eq!(joined_as(node), name);
    assert!(node.run("status").contains(&address));
    assert!(node.run("store").contains("lenet0_v0.png"));
}

#[test]
fn a_node_on_a_terminal_waits_for_the_introducer_to_create_the_key() {
    if has_installed_key() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let command = |program| {
        let mut command = Command::new(executable(program));
        command.current_dir(&dir).env("XDG_CONFIG_HOME", dir.path());
        command.args(["--listen", "127.0.0.1:0"]);
        command
    };
    let node = Terminal::start(command("node"), COLUMNS);
    wait_until("the node names the key", TIMEOUT, || node.rows().concat().contains("cluster.key"));
    let _introducer = Process::start(command("introducer"), &dir.path().join("log")).unwrap();
    node.wait_for_prompt();
}

#[test]
fn one_join_is_enough_for_a_node_whose_default_name_is_taken() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let host = host_name();
    let mut cluster = Cluster::without_models(dir);
    cluster.start(host.as_str());
    cluster.wait_for_members(1);
    let start_unnamed = |data_dir: &str| {
        let named = cluster.node_command(data_dir, &[]);
        let mut command = Command::new(named.get_program());
        // Without `--name NAME`.
        command.args(named.get_args().skip(2));
        Process::start(command, &dir.join(format!("{data_dir}.log"))).unwrap()
    };

    let mut typed = start_unnamed("typed");
    typed.write_line("join");
    assert_eq!(typed.read_line(TIMEOUT).unwrap(), format!("listening {}", typed.addr));
    let joined = typed.read_line(TIMEOUT).unwrap();
    assert!(joined.starts_with(&format!("Joined as {host}-2:")), "{joined}");

    let remote = start_unnamed("remote");
    let output = test_support::dlc(remote.addr, dir, &["join"]);
    assert!(output.stdout.starts_with(&format!("Joined as {host}-3:")), "{output:?}");
}
