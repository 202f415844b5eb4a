//! `dlc` where no node runs: it starts one for itself.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use test_support::digits::{Split, write_digits};
use test_support::{Browser, TIMEOUT, executable, wait_until};

/// `dlc` for a user whose home is `home`.
fn dlc(home: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(executable("dlc"));
    command.args(words).current_dir(home).env("HOME", home);
    for other in ["XDG_CACHE_HOME", "XDG_CONFIG_HOME", "DLC_NODE"] {
        command.env_remove(other);
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// How many nodes of this user run.
fn nodes(home: &Path) -> usize {
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let commands = processes.filter_map(|it| std::fs::read(it.path().join("cmdline")).ok());
    let home = home.display().to_string();
    let is_node = |command: &Vec<u8>| {
        let command = String::from_utf8_lossy(command);
        command.contains("--while-locked") && command.contains(&home)
    };
    commands.filter(is_node).count()
}

fn text(bytes: &[u8]) -> String {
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
    let classify = |folder| dlc(home, &["classify", "--model", "lenet", folder]).spawn().unwrap();
    // Commands at the same time share a node, whichever ends first.
    let commands = ["digits", "few", "few"].map(classify);
    let outputs = commands.map(|command| command.wait_with_output().unwrap());
    assert_eq!(nodes(home), 0);
    let rows = outputs.each_ref().map(|output| {
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout).lines().count()
    });
    assert_eq!(rows, [2001, 2, 2]);
    assert!(text(&outputs[1].stdout).contains("few/seven.png,7,"));
    let starts = |output: &Output| text(&output.stderr).matches("starting a node").count();
    assert_eq!(outputs.iter().map(starts).sum::<usize>(), 1, "{outputs:?}");
    let folders = std::fs::read_dir(home.join(".cache/dlc/node")).unwrap();
    let folders = folders.filter(|it| it.as_ref().unwrap().path().is_dir());
    assert_eq!(folders.count(), 0, "its data are gone");

    // The answers are kept, so other images are needed.
    write_digits(&home.join("digits"), Split::Test, 10_000).unwrap();
    for signal in [Signal::INT, Signal::KILL] {
        let command = classify("digits");
        wait_until("a node runs", TIMEOUT, || nodes(home) == 1);
        kill_process(Pid::from_child(&command), signal).unwrap();
        let output = command.wait_with_output().unwrap();
        let status = (signal == Signal::INT).then_some(130);
        assert_eq!(output.status.code(), status, "{output:?}");
        wait_until("the node has ended", TIMEOUT, || nodes(home) == 0);
    }
}

#[test]
fn a_page_needs_no_cluster() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let mut command = dlc(home, &["page"]).spawn().unwrap();
    let lines = BufReader::new(command.stdout.take().unwrap()).lines();
    let url = lines.map_while(Result::ok).find(|it| it.contains("://"));
    let addr = url.as_deref().and_then(|url| url.split('/').nth(2));
    TcpStream::connect(addr.unwrap()).unwrap();
    kill_process(Pid::from_child(&command), Signal::INT).unwrap();
    assert!(command.wait().unwrap().success());
    assert_eq!(nodes(home), 0);
}

#[test]
fn the_report_shows_every_image_on_phones_and_on_large_screens() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let odd = "a # ü/<b>1</b>";
    let Some(labels) = write_digits(&home.join(odd), Split::Test, 300) else {
        return;
    };
    std::fs::write(home.join(odd).join("broken.png"), "\u{89}").unwrap();
    let classify = |report| {
        let words = ["classify", "--model", "lenet", "--report", report, "a # ü"];
        dlc(home, &words).output().unwrap()
    };
    let output = classify("report.html");
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    std::fs::write(home.join("mine.html"), "<!doctype html>").unwrap();
    let refused = classify("mine.html");
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");

    let ones = labels.iter().filter(|label| **label == 1).count();
    let url = format!("file://{}", home.join("report.html").display());
    for width in [390, 1600] {
        let Some(mut page) = Browser::open(&url, width) else {
            return test_support::skipped("chromium is not installed");
        };
        page.wait_for("document.querySelectorAll('a').length === 301");
        page.wait_for("document.querySelector('img')?.naturalWidth === 144");
        page.wait_for("document.documentElement.scrollWidth <= innerWidth");
        let columns = "new Set([...document.querySelectorAll('a')].map(it => it.offsetLeft)).size";
        assert!(page.evaluate(columns).as_u64() >= Some(3));
        let link = page.evaluate("document.querySelector('a').pathname");
        assert!(link.as_str().unwrap().contains("/a%20%23%20%C3%BC/%3Cb%3E1%3C"));
        page.evaluate("[...document.querySelectorAll('button')].forEach(it => it.click())");
        let shown = |text: &str| {
            format!(
                "[...document.querySelectorAll('a')].filter(it => it.checkVisibility(){text}).length"
            )
        };
        assert_eq!(page.evaluate(&shown("")), 301);
        page.evaluate("words.value = 'BROKEN'; words.oninput()");
        assert_eq!(page.evaluate(&shown("")), 1);
        let of_ones = " && it.closest('section').querySelector('h2').title === '1'";
        page.evaluate("words.value = ''; words.oninput()");
        let found = page.evaluate(&shown(of_ones)).as_u64().unwrap() as usize;
        assert!(found.abs_diff(ones) < 3, "{found} of {ones}");
        assert!(page.console.is_empty(), "{:?}", page.console);
    }
}

#[test]
fn a_node_that_was_named_is_not_replaced() {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("image.png"), "").unwrap();
    for words in [
        &["--node", "127.0.0.1:1", "classify", "image.png"][..],
        &["--cluster-key", "key", "classify", "image.png"],
        &["ls"],
    ] {
        let output = dlc(home.path(), words).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(!home.path().join(".cache").exists(), "{words:?}");
    }
}
