//! `introducer`: the bootstrap service that tells joining nodes where the cluster's members are.

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;
use dlc_daemon::Ending;
use dlc_daemon::config::IntroducerArguments;
use dlc_util::terminal;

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
    let bound = dlc_transport::bind(arguments.listen)?;
    let mut addr = bound.listen;
    if addr.ip().is_unspecified() {
        addr.set_ip(dlc_daemon::outside(addr.ip()).unwrap_or(addr.ip()));
    }
    // Ignore errors: stdout may be a file on a full disk.
    let mut stdout = std::io::stdout();
    let _ = writeln!(stdout, "listening {addr}").and_then(|()| stdout.flush());
    let running = dlc_daemon::start_introducer(bound, keyring)?;
    dlc_daemon::stop_on_signals(running.stopper())?;
    match running.wait() {
        Ending::Failed(error) => Err(anyhow::Error::msg(error)),
        _ => Ok(()),
    }
}
