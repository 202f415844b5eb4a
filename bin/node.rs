//! `node`: one member of the cluster.

use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::LazyLock;

use clap::Parser;
use dlc::client::{Client, atomic_file};
use dlc::config::{HttpOption, NodeArguments};
use dlc::console::{api, stdin, temporary_node};
use dlc::terminal;
use dlc::threads::Running;
use dlc::types::NodeId;
use dlc::wire::secure::Keyring;
use dlc::{http, threads};
use networks::{Engines, engine, risky};

/// Tasks and result rows need thousands of small allocations a second.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    risky::run_if_isolated();
    terminal::start_log("info");
    let arguments = NodeArguments::parse();
    if let Err(error) = engine::restart_with_settings() {
        log::warn!("inference will be slower: {error}");
    }
    let status = match run(&arguments) {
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
    threads::exit(status)
}

fn run(arguments: &NodeArguments) -> anyhow::Result<()> {
    let keyring = arguments.key.load()?;
    let engines = Engines::new(&arguments.device)?;
    let listen = arguments.listen_address();
    let bound = threads::bind(listen.unwrap_or_else(|error| error.exit()))?;
    let (listen, addr) = (bound.listen, threads::own_address(arguments, &bound));
    // Ignores errors: stdout may be a file on a full disk.
    let mut stdout = std::io::stdout();
    let _ = writeln!(stdout, "listening {addr}").and_then(|()| stdout.flush());
    let running = threads::start(arguments, keyring.clone(), bound, Box::new(engines))?;
    threads::stop_on_signals(running.stopper())?;
    let addr = running.addr();
    running.set_encoder(risky::encoder(&arguments.models));
    start_web(arguments, keyring.clone(), &running);
    let is_temporary = arguments.temporary;
    let (stopper, joining) = (running.stopper(), arguments.join);
    // Nobody waits for this thread to end, because it may be waiting for input.
    std::thread::Builder::new().name("console".into()).spawn(move || {
        if stdin::run_stdin(addr, keyring, joining) == stdin::End::Interrupted || is_temporary {
            stopper.stop();
        }
    })?;
    let ended = running.wait().map_err(anyhow::Error::msg);
    // The console may have been in the middle of a download.
    atomic_file::remove_unfinished();
    terminal::end_line();
    match ended? {
        Some((name, holder)) => Err(start_again(arguments, &name, holder, listen)),
        None => Ok(()),
    }
}

/// Starts the web server. Other users of this machine can read it, so a node for one command starts it only for `dlc page`.
fn start_web(arguments: &NodeArguments, keyring: Keyring, running: &Running) {
    let at = match arguments.http {
        Some(HttpOption::Off) => return,
        Some(HttpOption::At(addr)) => Some(addr),
        None => None,
    };
    let client = Client::inside(running.addr(), keyring, running.handle.clone());
    let (photos, outside) = (arguments.photos.clone(), running.outside());
    let web = LazyLock::new(move || http::start(at, outside, client, api::answer, photos));
    if !arguments.temporary {
        match &*web {
            Ok(web) => eprintln!("dashboard {}", web.dashboard(&arguments.token_file())),
            // The node works without it.
            Err(why) => return log::warn!("{why}"),
        }
    }
    let page = move |wish, to| web.as_ref().map_err(String::clone)?.page(wish, to);
    running.set_page(Box::new(page));
}

/// The live node at `holder` has this node's identity. Replaces this process by that of a new node, on the same port. Returns only
/// after an error.
fn start_again(
    arguments: &NodeArguments,
    name: &NodeId,
    holder: SocketAddr,
    listen: SocketAddr,
) -> anyhow::Error {
    if let Err(error) = threads::replace_identity(&arguments.data_directory(), name, holder) {
        return error.into();
    }
    match std::env::current_exe() {
        Ok(own) => {
            let given = std::env::args_os().skip(1);
            let mut command = Command::new(own);
            command.args(given).args(["--listen", &listen.to_string()]);
            command.exec().into()
        }
        Err(error) => error.into(),
    }
}
