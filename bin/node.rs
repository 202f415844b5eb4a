//! `node`: runs one member of the cluster, with its console and HTTP server.

mod allocator;

use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

use dlc_cli::console::StartMode;
use dlc_cli::launch::temporary_node;
use dlc_cli::{api, console};
use dlc_client::Client;
use dlc_daemon::config::{HttpOption, NodeArguments, parse_arguments};
use dlc_daemon::{Daemon, ExitReason};
use dlc_os::{atomic_file, terminal};
use dlc_runners::ModelLoader;
use dlc_transport::secure::{KeyError, Keyring};

/// The hidden flag with which a node continues its `join` after restarting under a new name.
const RESUME_JOIN: &str = "--resume-join";
/// The hidden flag with which a node on a terminal restarts silently after `leave`.
const AFTER_LEAVE: &str = "--after-leave";
const KEY_POLL_PERIOD: Duration = Duration::from_millis(200);

/// The global allocator, chosen for the thousands of small allocations per second of tasks and
/// rows.
#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

fn main() -> ExitCode {
    // Sandboxed subprocesses run this same executable. In such a process, one of these calls does
    // the work and never returns.
    dlc_runners::run_if_sandboxed();
    dlc_datasets::run_if_sandboxed();
    dlc_daemon::run_if_sandboxed();
    dlc_client::jobs::decode_tables_with(|output, file| {
        dlc_daemon::decode_part(output, file).map_err(|error| error.to_string())
    });
    // Every member logs the audited requests of all clients, which would clutter each console.
    terminal::init_logging("info,audit=off");
    let mut arguments = parse_arguments::<NodeArguments>(env!("DLC_VERSION"));
    let status = match run(&mut arguments) {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("node {}: {error:#}", arguments.node_name());
            1
        }
    };
    if arguments.temporary {
        temporary_node::remove_directory(&arguments.data_directory());
    }
    let _ = std::io::stdout().flush();
    dlc_os::process::exit(status)
}

fn run(arguments: &mut NodeArguments) -> anyhow::Result<()> {
    if arguments.models.as_os_str() == "models" && !arguments.models.exists() {
        arguments.models = dlc_os::dirs::install_root().join("models");
    }
    let keyring = load_key(arguments)?;
    let grants = arguments.grants(&keyring)?;
    if dlc_sandbox::is_off() {
        log::warn!("DLC_SANDBOX is off: a malicious model or file can do all that this user can");
    } else if !dlc_sandbox::has_landlock() {
        log::warn!(
            target: terminal::FOR_USER,
            "this kernel has no Landlock, so a malicious model could read this user's files and \
             the cluster key: use Linux 5.13 or newer with Landlock enabled, or only models that \
             you trust"
        );
    }
    let programs = std::env::current_exe()?.with_file_name("");
    let loader = Box::new(ModelLoader::new(arguments.device, &programs)?);
    let listen = arguments.listen_address();
    let sockets = dlc_transport::bind(listen.unwrap_or_else(|error| error.exit()))?;
    match dlc_daemon::check_machine() {
        // A permanent node is useful even without running jobs, because it can store files.
        Err(error) if !arguments.temporary => log::warn!("{error}"),
        result => result?,
    }
    let introducer_sockets = arguments.host_introducer.map(dlc_transport::bind).transpose()?;
    let listen = sockets.listen;
    let addr = dlc_daemon::initial_address(arguments, &sockets);
    let mut stdout = std::io::stdout();
    if !arguments.after_leave {
        // Ignore errors: stdout may be a file on a full disk.
        let _ = writeln!(stdout, "listening {addr}").and_then(|()| stdout.flush());
    }
    let directory = dlc_daemon::open_directory(arguments, &sockets)?;
    let mut running =
        dlc_daemon::start(arguments, directory, keyring.clone(), sockets, loader, grants)?;
    if let Some(sockets) = introducer_sockets {
        running.host_introducer(sockets)?;
    }
    dlc_daemon::stop_on_signals(running.stop_handle())?;
    let addr = running.addr();
    start_http(arguments, keyring.clone(), &running);
    let is_temporary = arguments.temporary;
    let stopper = running.stop_handle();
    let start = console_start(arguments);
    // This thread is never joined, because it may be blocked on stdin.
    std::thread::Builder::new().name("console".into()).spawn(move || {
        if console::run_stdin(addr, keyring, start) == console::ConsoleExit::Interrupted
            || is_temporary
        {
            stopper.stop();
        }
    })?;
    let exit_reason = running.wait();
    if matches!(exit_reason, ExitReason::Left) {
        console::finish_command();
    }
    // The console may have been in the middle of a download.
    atomic_file::remove_unfinished();
    terminal::end_line();
    // After `leave`, an interactive node restarts, so that its user can type `join` again.
    // `Replaced` means that another live node has this node's name or a copy of its data.
    match exit_reason {
        ExitReason::Requested => Ok(()),
        ExitReason::Left if arguments.join || arguments.temporary => Ok(()),
        // A program that drives the console through a pipe may wait for the line `listening`.
        ExitReason::Left if stdout.is_terminal() => Err(restart(arguments, listen, &[AFTER_LEAVE])),
        ExitReason::Left => Err(restart(arguments, listen, &[])),
        ExitReason::Replaced(name, holder) => {
            dlc_daemon::replace_identity(&arguments.data_directory(), &name, holder)?;
            Err(restart(arguments, listen, &[RESUME_JOIN]))
        }
        ExitReason::Failed(failure) => Err(failure.into()),
    }
}

fn console_start(arguments: &NodeArguments) -> StartMode {
    if arguments.join {
        StartMode::Join
    } else if arguments.resume_join {
        StartMode::ResumeJoin
    } else {
        StartMode::Idle
    }
}

/// Loads the cluster key. On a terminal, waits for a local introducer to create it, because
/// `make run-introducer` may still be compiling in another window.
fn load_key(arguments: &NodeArguments) -> Result<Keyring, KeyError> {
    if arguments.host_introducer.is_some() {
        return arguments.key.load_or_create();
    }
    let may_wait = arguments.shares_key_with_introducer() && std::io::stdin().is_terminal();
    let mut loaded = arguments.key.load();
    if may_wait && let Err(KeyError::Missing(path)) = &loaded {
        terminal::notice(&format!(
            "Waiting for the cluster key {}. The introducer creates it: run `make run-introducer` \
             or `dlc introducer` in another terminal, or copy the file from the introducer's machine.",
            path.display()
        ));
        while matches!(loaded, Err(KeyError::Missing(_))) {
            std::thread::sleep(KEY_POLL_PERIOD);
            loaded = arguments.key.load();
        }
    }
    loaded
}

/// Starts the HTTP server. The temporary node that `dlc` starts for one command has none, because
/// other users of this machine could reach it.
fn start_http(arguments: &NodeArguments, keyring: Keyring, running: &Daemon) {
    let address = match arguments.http {
        _ if arguments.temporary => return,
        Some(HttpOption::Off) => return,
        Some(HttpOption::Address(addr)) => Some(addr),
        // Without `--http`, the server chooses a free loopback port.
        None => None,
    };
    let client = Client::in_process(running.addr(), keyring, running.handle.clone());
    match dlc_http::start(address, running.external_ip(), client, api::handle_request) {
        Ok(address) => {
            if !arguments.after_leave {
                eprintln!("dashboard {}", dlc_http::banner(&address));
            }
            running.set_dashboard(address);
        }
        // The node can run without the HTTP server.
        Err(reason) => log::warn!("{reason}"),
    }
}

/// Replaces this process with a new node that has the same port, data directory and stdin. The
/// state machines cannot be reset, and this also frees the loaded models. Returns only on failure.
fn restart(arguments: &NodeArguments, listen: SocketAddr, extra: &[&str]) -> anyhow::Error {
    // A new build may have replaced the executable. `/proc/self/exe` still works then, but the
    // process is named `exe`.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let error = Command::new(program.unwrap_or("/proc/self/exe".into()))
        .args(std::env::args_os().skip(1).filter(|word| word != RESUME_JOIN && word != AFTER_LEAVE))
        .args(["--listen", &listen.to_string()])
        .arg("--data-dir")
        .arg(arguments.data_directory())
        .args(extra)
        .exec();
    anyhow::Error::from(error).context("cannot restart: start the node again")
}
