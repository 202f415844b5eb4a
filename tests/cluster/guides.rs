//! Checks that the commands of the tutorial and the concept pages work as typed, and that the
//! command reference matches the help texts.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use clap::CommandFactory as _;
use test_support::{Process, TIMEOUT, executable, root, wait_until};

use crate::transcript::{self, Step};

/// The line of the command reference after which the generated part begins.
const MARKER: &str =
    "<!-- `make docs` writes the rest of this page from the help texts. Edit those. -->\n";
const COLUMNS: usize = 100;
/// Prefixes of the commands that the test may retry, as a reader would while the servers start.
const REPEATABLE: [&str; 2] = ["$ cat ", "$ dlc list_mem"];

/// Removes the lines of tables, and the numbers that differ between runs: times, ports, confidences
/// and percentages. Counts stay.
fn normalize(line: &str) -> String {
    let line = transcript::mask_measurements(line);
    let words = Vec::from_iter(
        line.split([' ', '|', '+']).filter(|word| word.contains(char::is_alphanumeric)),
    );
    let varies = |word: &str| {
        let has_fraction = |part: &[u8]| b".:".contains(&part[0]) && part[1].is_ascii_digit();
        word.as_bytes().windows(2).any(has_fraction)
    };
    let stable = |word: &&str| match varies(word) {
        true => word.replace(|letter: char| letter.is_ascii_digit(), ""),
        false => word.to_string(),
    };
    Vec::from_iter(words.iter().map(stable)).join(" ")
}

/// A shell in which the default ports are free, and whose processes end with it.
struct Shell(Process);

impl Shell {
    fn start(home: &Path) -> Option<Shell> {
        let isolated = |script: &str| {
            let mut unshare = Command::new("unshare");
            unshare.args(["--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child"]);
            unshare.args(["--mount-proc", "bash", "-c", script]).current_dir(home).env_clear();
            let bin = executable("dlc").parent().unwrap().display().to_string();
            unshare.env("PATH", format!("{bin}:/usr/sbin:/usr/bin:/sbin:/bin")).env("HOME", home);
            unshare
        };
        if !isolated("ip link set lo up").output().is_ok_and(|output| output.status.success()) {
            test_support::skipped("`ip` is missing, or network namespaces are not permitted");
            return None;
        }
        let mut shell =
            Shell(Process::spawn(isolated("ip link set lo up; exec bash 2>&1")).unwrap());
        // `make test` has built everything, and other tests are using the results.
        shell.run("make() { true; }");
        Some(shell)
    }

    /// Runs `command` in the shell, and returns its output and whether it succeeded.
    fn run(&mut self, command: &str) -> (String, bool) {
        const END: &str = "exit status: ";
        self.0.write_line(&format!("{command}\necho \"{END}$?\""));
        let mut output = String::new();
        loop {
            let line = self.0.read_line(TIMEOUT).unwrap_or_else(|| panic!("{command}: {output}"));
            match line.strip_prefix(END) {
                Some(status) => return (output, status == "0"),
                None => output += &format!("{line}\n"),
            }
        }
    }

    fn replay(&mut self, step: &Step) {
        let is_repeatable = REPEATABLE.iter().any(|start| step.input.starts_with(start));
        wait_until(&step.input, TIMEOUT, || {
            let (output, has_succeeded) = self.run(&step.input["$ ".len()..]);
            let is_as_shown = has_succeeded && step.is_shown_in(&output, normalize);
            assert!(
                is_as_shown || is_repeatable,
                "{}\n{output}\nshown: {:#?}",
                step.input,
                step.expected
            );
            is_as_shown
        });
    }
}

#[test]
fn the_tutorial_works_as_typed() {
    let photographs = root().join("data/photographs");
    if !photographs.is_dir() {
        return test_support::skipped("data/photographs is missing; `make data` downloads it");
    }
    // The tutorial's shell has no network, so the model must be in the cache of its home.
    let home = tempfile::tempdir().unwrap();
    let mut download = Command::new(executable("dlc"));
    download.args(["--node=private", "infer", "microsoft/resnet-50"]).arg(photographs);
    download.args(["--out", "-"]).env("HOME", home.path());
    for variable in ["XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE"] {
        download.env_remove(variable);
    }
    let output = download.output().unwrap();
    if String::from_utf8_lossy(&output.stderr).contains("is unreachable") {
        return test_support::skipped("Hugging Face is unreachable");
    }
    assert!(output.status.success(), "{output:?}");
    replay_page("tutorial.md", home.path());
}

#[test]
fn the_examples_of_the_concept_pages_work_as_typed() {
    for page in ["jobs", "repeated-runs", "unreadable-inputs"] {
        let home = tempfile::tempdir().unwrap();
        replay_page(&format!("concepts/{page}.md"), home.path());
    }
}

fn replay_page(page: &str, home: &Path) {
    if !root().join("data/samples").is_dir() {
        return test_support::skipped("data/samples is missing; `make data` writes it");
    }
    symlink(root().join("data"), home.join("data")).unwrap();
    let Some(mut shell) = Shell::start(home) else { return };
    let text = fs::read_to_string(root().join("bin/docs").join(page)).unwrap();
    let steps = Vec::from_iter(transcript::parse(&text).into_iter().flatten());
    assert!(steps.len() > 5);
    steps.iter().for_each(|step| shell.replay(step));
}

/// Wraps a line of help, and keeps the description in its column. clap wraps only on a terminal.
fn wrap(line: &str) -> String {
    let column = line.rfind("  ").map_or(0, |gap| gap + 2);
    let (name, description) = line.split_at(column);
    let mut rows = vec![String::new()];
    for word in description.split(' ') {
        match rows.last_mut().unwrap() {
            row if row.is_empty() => row.push_str(word),
            row if column + row.len() + word.len() < COLUMNS => *row += &format!(" {word}"),
            _ => rows.push(word.into()),
        }
    }
    format!("{name}{}", rows.join(&format!("\n{:column$}", "")))
}

fn help_section(title: &str, arguments: &[&str]) -> String {
    let output = Command::new(executable("dlc")).args(arguments).env_clear().output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let help = String::from_utf8(output.stdout).unwrap();
    let lines = Vec::from_iter(help.trim_end().lines().map(|line| wrap(line.trim_end())));
    format!("\n## `{title}`\n\n```\n{}\n```\n", lines.join("\n"))
}

/// With `WRITE_DOCS`, as in `make docs`, this updates the reference.
#[test]
fn the_reference_of_the_commands_is_up_to_date() {
    let path = root().join("bin/docs/reference/commands.md");
    let committed = fs::read_to_string(&path).unwrap();
    let (introduction, _) = committed.split_once(MARKER).expect("the reference has its marker");
    let mut page = format!("{introduction}{MARKER}{}", help_section("dlc", &["--help"]));
    for command in dlc_cli::command::Command::command().get_subcommands() {
        page += &help_section(command.get_name(), &["help", command.get_name()]);
    }
    for server in ["node", "introducer"] {
        page += &help_section(server, &[server, "--help"]);
    }
    if std::env::var_os("WRITE_DOCS").is_some() {
        fs::write(&path, page).unwrap();
    } else {
        assert!(page == committed, "{} is stale: run `make docs`", path.display());
    }
}
