//! `introducer`: tells new nodes who the members of the cluster are.

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;
use dlc::config::IntroducerArguments;
use dlc::terminal;
use dlc::threads::{self, Ending};

fn main() -> ExitCode {
    terminal::start_log("info");
    match run(&IntroducerArguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("introducer: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &IntroducerArguments) -> anyhow::Result<()> {
    let keyring = arguments.key.load_or_create()?;
    let bound = threads::bind(arguments.listen)?;
    let mut addr = bound.listen;
    if addr.ip().is_unspecified() {
        addr.set_ip(threads::outside(addr.ip()).unwrap_or(addr.ip()));
    }
    // Ignores errors: stdout may be a file on a full disk.
    let mut stdout = std::io::stdout();
    let _ = writeln!(stdout, "listening {addr}").and_then(|()| stdout.flush());
    let running = threads::start_introducer(bound, keyring)?;
    threads::stop_on_signals(running.stopper())?;
    match running.wait() {
        Ending::Failed(error) => Err(anyhow::Error::msg(error)),
        _ => Ok(()),
    }
}
