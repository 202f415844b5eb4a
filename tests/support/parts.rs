//! Runs the parts of a benchmark, so that a failure costs only its own part.

use std::path::Path;
use std::process::ExitCode;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use crate::namespaces::is_in_hub;

/// The time after which a part of a benchmark is considered hung.
const PART_TIMEOUT: Duration = Duration::from_secs(3600);

/// The name of a part, and its function, which gets an empty temporary directory.
pub type Part = (&'static str, fn(&Path));

/// Runs the parts that `PARTS` names, or all of them. Returns a failure if any of them panicked.
///
/// A part that calls [`crate::namespaces::run_in_hub`] passes its name as the argument, which then
/// overrides `PARTS`.
pub fn run_parts(parts: &[Part]) -> ExitCode {
    let argument = std::env::args().nth(1).filter(|argument| is_in_hub() && !argument.is_empty());
    let selected = argument.or_else(|| std::env::var("PARTS").ok()).unwrap_or_default();
    let selected: Vec<&str> = selected.split_whitespace().collect();
    let names: Vec<&str> = parts.iter().map(|(name, _)| *name).collect();
    if let Some(unknown) = selected.iter().find(|name| !names.contains(name)) {
        eprintln!("error: there is no part `{unknown}`: choose from {}", names.join(", "));
        return ExitCode::from(2);
    }
    let mut failed = Vec::new();
    for (name, measure) in parts {
        if !selected.is_empty() && !selected.contains(name) {
            continue;
        }
        println!("--- {name}");
        let started = Instant::now();
        let _watchdog = start_watchdog(name);
        let dir = tempfile::tempdir().expect("create a temporary directory");
        if std::panic::catch_unwind(|| measure(dir.path())).is_err() {
            failed.push(*name);
        }
        println!("--- {name} took {:.0} s", started.elapsed().as_secs_f64());
    }
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    eprintln!("error: these parts FAILED: {}", failed.join(", "));
    ExitCode::FAILURE
}

/// Starts a watchdog that ends the process, and with it the nodes, unless the returned guard is
/// dropped within [`PART_TIMEOUT`].
fn start_watchdog(name: &'static str) -> Sender<()> {
    let (guard, dropped) = channel();
    std::thread::spawn(move || {
        if dropped.recv_timeout(PART_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            eprintln!("error: part {name} FAILED: it has not ended after {PART_TIMEOUT:?}");
            std::process::exit(1);
        }
    });
    guard
}
