//! An interactive session on an 80-column pseudo-terminal, while the node writes log lines.

use test_support::digits::{Split, write_digits};
use test_support::{Cluster, TIMEOUT, Terminal, wait_until};

#[test]
fn a_whole_session_fits_a_terminal_and_log_lines_leave_the_typed_line_alone() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if write_digits(dir, Split::Test, 1000).is_none() {
        return;
    }
    let mut cluster = Cluster::new(dir);
    cluster.start_nodes(3);
    let mut command = cluster.node_command("me", &[]);
    command.current_dir(dir);
    let mut terminal = Terminal::start(command, 80);
    assert!(terminal.run("join").contains("Joined as me:"));
    check_log_lines(&mut terminal, &mut cluster);
    check_keys(&mut terminal);
    check_pasted_lines(&mut terminal);
    check_files(&mut terminal);
    check_jobs(&mut terminal, &cluster);

    // Everything fits, except log lines.
    let mut wrapped = terminal.wrapped();
    wrapped.retain(|row| !row.starts_with('['));
    assert!(wrapped.is_empty(), "{wrapped:#?}");
    assert!(terminal.run("leave").contains("Left the cluster"));
    let count_warnings = |terminal: &Terminal| {
        terminal.rows().iter().filter(|row| row.starts_with("Ctrl-C again")).count()
    };
    let before = count_warnings(&terminal);
    terminal.type_keys("\x03");
    wait_until("the warning", TIMEOUT, || count_warnings(&terminal) > before);
    terminal.wait_for_prompt();
    terminal.type_keys("\x03");
    assert_eq!(terminal.wait(), Some(0), "{:#?}", terminal.rows());
    assert!(terminal.settings().contains(" echo "));
}

/// Checks the console when another node joins, and so causes a log line, during a half-typed line.
fn check_log_lines(terminal: &mut Terminal, cluster: &mut Cluster) {
    terminal.wait_for_prompt();
    terminal.type_keys("help lea");
    cluster.start("n4");
    wait_until("a log line", TIMEOUT, || {
        terminal.rows().iter().any(|row| row.contains("n4 joined"))
    });
    wait_until("the line is drawn again", TIMEOUT, || terminal.line().1 == "dlc> help lea");
    assert!(terminal.run_rest("ve").contains("Leave the cluster"));
    let rows = terminal.rows();
    let typed = rows.iter().filter(|row| row.starts_with("dlc> help"));
    assert_eq!(typed.count(), 1, "{rows:#?}");
    let log_line = rows.iter().find(|row| row.contains("n4 joined")).unwrap();
    assert!(log_line.starts_with('['), "{log_line}");
}

/// Checks that each pasted line runs, with and without bracketed paste.
fn check_pasted_lines(terminal: &mut Terminal) {
    let count_outputs =
        |terminal: &Terminal| terminal.rows().iter().filter(|row| row.starts_with("me:")).count();
    for keys in ["list_self\rlist_self\r", "\x1b[200~list_self\rlist_self\x1b[201~\r"] {
        terminal.wait_for_prompt();
        let before = count_outputs(terminal);
        terminal.type_keys(keys);
        wait_until("both lines have run", TIMEOUT, || count_outputs(terminal) == before + 2);
    }
}

/// Checks that a single Ctrl-C or Ctrl-D does not stop the node.
fn check_keys(terminal: &mut Terminal) {
    for key in ["\x03", "\x04"] {
        terminal.wait_for_prompt();
        terminal.type_keys(if key == "\x03" { "delete all" } else { "" });
        let output = terminal.run_rest(key);
        assert!(output.contains("Ctrl-C again stops this node"), "{output}");
        assert!(terminal.run("list_self").starts_with("me:"));
    }
}

/// Types each command, and checks that its output contains the expected text.
fn check_outputs(terminal: &mut Terminal, steps: &[(&str, &str)]) {
    for (command, expected) in steps {
        let output = terminal.run(command);
        assert!(output.contains(expected), "{command}: {output}");
    }
}

fn check_files(terminal: &mut Terminal) {
    let steps = [
        ("help", "Jobs on a cluster"),
        ("stauts", "'status'"),
        ("put digit0.png pets/cat.png", "File uploaded successfully"),
        ("ls pets/cat.png", "| Process IDs"),
        ("ls", "pets/cat.png"),
        ("get pets/cat.png copy.png", "File downloaded successfully"),
        ("get-versions pets/cat.png 2 copy.png", "copy_v0.png"),
        ("store", "SDFS File Names"),
        ("delete pets/cat.png", "File deleted successfully"),
        ("list_mem", "n4 at 127.0.0.1:"),
        ("stats", "pings"),
        ("under", "replica"),
        ("fsck", "replicas"),
    ];
    check_outputs(terminal, &steps);
}

fn check_jobs(terminal: &mut Terminal, cluster: &Cluster) {
    let completed = [
        ("upload_data digit.png 1000", "dataset uploaded successfully"),
        ("train lenet", "Models are ready for inference"),
        ("infer lenet digit.png 50", "`wait 0` shows its progress"),
        ("wait 0", "`results 0 FILE` writes its 1,000 rows"),
        ("tail 0 3", "digit999.png"),
        ("get 0.csv rows.csv", "File downloaded successfully"),
    ];
    check_outputs(terminal, &completed);
    cluster.upload_with_unreadable("n1", "digit.png", 1000);
    check_outputs(terminal, &[("infer lenet digit.png 50", "job 1")]);
    wait_until("the job has rows", TIMEOUT, || cluster.finished_queries("n1")[1] > 0);
    let in_progress = [
        ("job_info", "IN_PROGRESS"),
        ("job_stats", "assigned_nodes"),
        ("status", "Time left"),
        ("cancel 1", "job 1 is CANCELLED"),
        ("why n4", "n4 joined"),
    ];
    check_outputs(terminal, &in_progress);
}
