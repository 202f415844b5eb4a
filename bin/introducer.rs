//! `introducer`: the bootstrap service that tells joining nodes where the cluster's members are.

use std::io::Write;
use std::process::ExitCode;

use dlc_daemon::ExitReason;
use dlc_daemon::config::{IntroducerArguments, parse_arguments};
use dlc_os::terminal;

fn main() -> ExitCode {
    terminal::init_logging("info");
    match run(&parse_arguments(env!("DLC_VERSION"))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("introducer: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &IntroducerArguments) -> anyhow::Result<()> {
    let keyring = arguments.key.load_or_create()?;
    let sockets = dlc_transport::bind(arguments.listen)?;
    let mut addr = sockets.listen;
    if addr.ip().is_unspecified() {
        addr.set_ip(dlc_daemon::external_ip(addr.ip()).unwrap_or(addr.ip()));
    }
    // Ignore errors: stdout may be a file on a full disk.
    let mut stdout = std::io::stdout();
    let _ = writeln!(stdout, "listening {addr}").and_then(|()| stdout.flush());
    let running = dlc_daemon::start_introducer(sockets, keyring)?;
    dlc_daemon::stop_on_signals(running.stop_handle())?;
    match running.wait() {
        ExitReason::Failed(failure) => Err(failure.into()),
        _ => Ok(()),
    }
}
