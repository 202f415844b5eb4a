//! `dlc`: the command-line client. It runs one command against a node, and starts a temporary node
//! for commands that need no cluster. Under Slurm's `srun`, all tasks of a job step run such a
//! command together.
//!
//! Exit status: 0 on success, 1 if the command was refused or failed, 2 for a usage error or if no
//! node responds, 3 if there are error rows or unreadable inputs that keep an earlier run's result,
//! and 130 if interrupted.

mod allocator;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail, ensure};
use clap::error::ErrorKind::MissingSubcommand;
use clap::{CommandFactory as _, Parser};
use dlc_cli::command::{Command, ModelsCommand, list_commands};
use dlc_cli::gallery::GalleryArguments;
use dlc_cli::launch::slurm;
use dlc_cli::launch::slurm::Leader;
use dlc_cli::launch::temporary_node::{TemporaryNode, TemporaryNodeError};
use dlc_cli::local::onnx_session::SessionArguments;
use dlc_cli::local::predictor::ServeArguments;
use dlc_cli::syntax::mistakes;
use dlc_cli::{Caller, CommandError, CommandOutput, NodeKind, console, run};
use dlc_client::Client;
use dlc_client::ErrorKind::{Internal, InvalidInput, Unavailable};
use dlc_daemon::config;
use dlc_daemon::config::KeyArgument;
use dlc_messages::WireError;
use dlc_messages::client::EventFilter;
use dlc_messages::peer::Purpose;
use dlc_os::terminal::{notice, print, sanitize, set_verbose, write_stdout};
use dlc_os::{atomic_file, parent, progress, signals};
use dlc_transport::dial;
use dlc_transport::secure::{KeyError, Keyring};
use serde_json::json;

/// Timeout for connecting to a node on this machine.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the key file is reloaded, since keys may be rotated while a command runs.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The configuration file whose existence shows that a node is installed on this machine.
const INSTALLED_CONFIG: &str = "/etc/dlc/node.conf";

/// The value of `--node` that asks for a temporary node, even if another node is running.
const PRIVATE: &str = "private";

const EXAMPLES: &str = "  dlc infer facebook/dinov2-small photos -o embeddings/
  dlc infer microsoft/resnet-50 photos -o rows.csv

These commands need no cluster. `dlc infer -h` shows their options.";

/// The sibling executables that `dlc node` and `dlc introducer` start. The Python wheel does not
/// put them on the `PATH`, where `node` would hide Node.js.
const SERVERS: [&str; 2] = ["node", "introducer"];

/// When this process has begun.
static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The global allocator, chosen for the many short-lived allocations of decoding and writing rows.
#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

/// dlc runs an image model on many images, and writes the results as a table
#[derive(Parser)]
#[command(name = "dlc", version = env!("DLC_VERSION"), help_template = help_template())]
#[command(next_help_heading = "General")]
#[command(mut_arg("cluster_key", |key| key.hide_short_help(true)))]
struct Arguments {
    /// A node of the cluster, or `private` for no cluster
    ///
    /// The default is $DLC_NODE, or else a node that runs on this machine.
    #[arg(long, global = true, value_name = "HOST:PORT", env = "DLC_NODE", hide_env = true)]
    node: Option<String>,
    /// Print the output as JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    key: KeyArgument,
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    #[command(flatten)]
    Run(Box<Command>),
    /// Print the completion script for a shell
    #[command(hide = true)]
    Completions { shell: clap_complete::Shell },
    /// Compute rows for a `dlc.Predictor`
    #[command(hide = true)]
    Predict(ServeArguments),
    /// Draw the tiles of `dlc.show`
    #[command(hide = true)]
    Gallery(GalleryArguments),
    /// Run an ONNX file for `dlc.Model.from_onnx`
    #[command(hide = true)]
    OnnxSession(SessionArguments),
    /// Print why the outputs of a `dlc.Model` do not suit its task, or nothing
    #[command(hide = true)]
    CheckOutputs { directory: PathBuf },
}

fn help_template() -> String {
    let commands = list_commands()
        + "\n\nServers\n  node           Run a member of the cluster\
           \n  introducer     Run the service through which nodes find each other";
    format!(
        "{{about}}.\n\n{EXAMPLES}\n\n{{usage-heading}} {{usage}}\n\n{commands}\n\nOptions\n{{options}}\n"
    )
}

fn main() -> ExitCode {
    LazyLock::force(&STARTED);
    // This program is also its own sandbox process, for example to verify an exported model.
    dlc_runners::run_if_sandboxed();
    dlc_datasets::run_if_sandboxed();
    if let Some(program) =
        std::env::args_os().nth(1).filter(|argument| SERVERS.iter().any(|name| argument == name))
    {
        return become_server(program.as_ref());
    }
    let words = Vec::from_iter(std::env::args_os().map(|word| word.to_string_lossy().into_owned()));
    // Other tools call inference `predict`. Here that command is internal to `dlc.Predictor`.
    if words.get(1).is_some_and(|command| command == "predict") && !parent::is_program() {
        return fail(2, InvalidInput, "there is no command `predict`: type `dlc infer` instead");
    }
    let arguments = match Arguments::try_parse() {
        Err(error) if let Some(advice) = mistakes::explain(&error, &words) => {
            return fail(2, InvalidInput, &advice);
        }
        // The parser prints the help only without any argument, and `DLC_NODE` counts as one.
        Err(error) if error.kind() == MissingSubcommand => {
            eprint!("{}", Arguments::command().render_help());
            return ExitCode::from(2);
        }
        Err(error) if parent::is_program() => {
            // A program, such as the Python package, has started this process. Keep only the first
            // paragraph. The rest is usage text, which a program has no use for.
            let message = error.to_string();
            let lines = message.lines().map(str::trim).take_while(|line| !line.is_empty());
            return fail(2, InvalidInput, &Vec::from_iter(lines).join(" "));
        }
        arguments => arguments.unwrap_or_else(|error| error.exit()),
    };
    let command = match &arguments.action {
        Action::Run(command) => &**command,
        Action::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Arguments::command(), "dlc", &mut script);
            return write_status(write_stdout(&script));
        }
        Action::Predict(server) => {
            return server
                .serve()
                .map_or_else(|error| finish(Err(error), false), |()| ExitCode::SUCCESS);
        }
        Action::Gallery(gallery) => return finish(gallery.run(), arguments.json),
        Action::OnnxSession(session) => return write_status(session.serve()),
        Action::CheckOutputs { directory } => {
            let refusal = dlc_cli::check_description(directory).err();
            let text = refusal.map(|error| error.to_string()).unwrap_or_default();
            return write_status(write_stdout(text.as_bytes()));
        }
    };
    if let Command::Help { text } = command {
        // Needs neither a key nor a node.
        return finish(Ok(run::help(text)), arguments.json);
    }
    set_verbose(command.is_verbose());
    if let Err(error) = command.check_usage() {
        return finish(Err(error.into()), arguments.json);
    }
    if let Err(error) =
        signals::on_signals(|_| handle_signal()).and_then(|()| parent::end_with_it())
    {
        return fail(1, Internal, &format!("cannot handle signals: {error}"));
    }
    if let Command::EmbedText(texts) = command {
        return finish(texts.run(), arguments.json);
    }
    if let Command::Duplicates(duplicates) = command {
        let run = |caller: &mut Caller| duplicates.run(caller);
        return finish(with_caller(arguments.json, NodeKind::Temporary, run), arguments.json);
    }
    if let Command::Search(search) = command
        && let Some(result) = search.run_without_node()
    {
        return finish(result, arguments.json);
    }
    if let Command::Evaluate(evaluate) = command
        && let Some(result) = with_caller(arguments.json, NodeKind::Temporary, |caller| {
            evaluate.run_without_node(caller)
        })
    {
        return finish(result, arguments.json);
    }
    // `models pack` needs no node if all of its models come from local files or Hugging Face.
    if let Command::Models { action: Some(ModelsCommand::Pack(pack)) } = command
        && let Some(result) = pack.pack_imported()
    {
        return finish(result, arguments.json);
    }
    // The tasks of a Slurm step form a cluster, unless Python has started them. In that case each
    // task runs its own copy of the script, with different temporary files.
    if arguments.node.as_deref().is_none_or(|node| node == PRIVATE)
        && !parent::is_program()
        && command.dataset_root().is_some()
        && let Some(task) = slurm::Task::current()
    {
        // One task leads and runs the command. The others serve as workers, and get `None`.
        return match task.take_part(command) {
            Ok(Some(Leader { leadership, node, client })) => {
                let status = execute(client, Some(&node), command, arguments.json);
                drop(leadership);
                status
            }
            Ok(None) => ExitCode::SUCCESS,
            Err(error) => fail(error.exit_status(), Unavailable, &error.to_string()),
        };
    }
    match connect(&arguments, command) {
        Ok((client, node)) => execute(client, node.as_ref(), command, arguments.json),
        Err(error) => fail(2, Unavailable, &error.to_string()),
    }
}

/// Replaces this process with `program`, which gets the remaining arguments.
fn become_server(program: &Path) -> ExitCode {
    let path = std::env::current_exe().unwrap_or_default().with_file_name(program);
    let error = std::process::Command::new(&path).args(std::env::args_os().skip(2)).exec();
    fail(1, Internal, &format!("cannot start {}: {error}", path.display()))
}

/// Runs `command`, and prints its output. `node` is the temporary node started for it, if any.
fn execute(
    mut client: Client,
    node: Option<&TemporaryNode>,
    command: &Command,
    wants_json: bool,
) -> ExitCode {
    let keys = client.keyring().clone();
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(KEY_RELOAD_INTERVAL);
            // On error, the previous keys stay in use.
            let _ = keys.reload();
        }
    });
    let kind = if node.is_some() { NodeKind::Temporary } else { NodeKind::Lasting };
    let result = with_caller(wants_json, kind, |caller| run::run(&mut client, command, caller));
    if node.is_some()
        && let Err(error) = &result
        && let Some(cause) = TemporaryNodeError::behind(error)
    {
        return fail(1, Internal, &cause.to_string());
    }
    if node.is_none()
        && let Err(error) = &result
        && dlc_cli::is_outside_shares(error)
        && command.can_run_standalone()
    {
        let reason = format!(
            "{error}. To work on this machine alone, without the cluster of {}, set \
             DLC_NODE={PRIVATE}",
            client.addr()
        );
        return fail(error.exit_status(), error.kind(), &reason);
    }
    finish(result, wants_json)
}

/// Calls `run` with the I/O of this process.
fn with_caller<T>(wants_json: bool, node: NodeKind, run: impl FnOnce(&mut Caller) -> T) -> T {
    run(&mut Caller {
        prompt: &mut prompt,
        print: &mut console::print_chunk,
        wants_json,
        events: EventFilter::All,
        node,
        started: *STARTED,
    })
}

/// Cancels the running command, or exits if it cannot be cancelled or is stuck in a file access.
fn handle_signal() {
    // The nodes abort partial uploads on their own.
    let exit = || {
        atomic_file::remove_unfinished();
        // If this process leads a Slurm step, tell the other tasks that the command has ended.
        slurm::end_meeting();
        std::process::exit(130)
    };
    if !signals::interrupt() {
        exit();
    }
    let watch = std::thread::Builder::new().spawn(move || {
        progress::wait_for_stall();
        exit()
    });
    if watch.is_err() {
        exit();
    }
}

/// Prints the command's output or error, and returns the exit code.
fn finish(result: Result<CommandOutput, CommandError>, wants_json: bool) -> ExitCode {
    match result {
        // The command has nothing left to print.
        Ok(output) if output.json.is_null() => ExitCode::SUCCESS,
        Ok(output) if wants_json => {
            write_status(write_stdout(format!("{}\n", output.json).as_bytes()))
        }
        Ok(output) => write_status(print(&output.text)),
        Err(CommandError::OutputClosed) => ExitCode::FAILURE,
        Err(error) => fail(error.exit_status(), error.kind(), &error.to_string()),
    }
}

/// Maps the result of writing the output to an exit code. A broken pipe, as with `| head`, is not
/// an error.
fn write_status(result: std::io::Result<()>) -> ExitCode {
    match result {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => fail(
            1,
            Internal,
            &format!("the command finished, but its output cannot be written: {error}"),
        ),
        _ => ExitCode::SUCCESS,
    }
}

/// Prompts on stderr and reads one line from stdin.
fn prompt(text: &str) -> String {
    eprint!("{}\n> ", sanitize(text));
    let mut answer = String::new();
    let _ = std::io::stdin().read_line(&mut answer);
    answer
}

fn fail(status: u8, kind: dlc_client::ErrorKind, reason: &str) -> ExitCode {
    if parent::is_program() {
        parent::report(&json!({ "error": reason, "kind": kind.code(), "status": status }));
    } else {
        notice(&format!("dlc: {reason}"));
    }
    ExitCode::from(status)
}

/// Connects to the node given by `--node`, or else to a running local node. If there is none,
/// commands that need no cluster get a temporary node.
fn connect(
    arguments: &Arguments,
    command: &Command,
) -> anyhow::Result<(Client, Option<TemporaryNode>)> {
    if arguments.node.as_deref() == Some(PRIVATE) {
        return start_standalone(command);
    }
    let keyring = arguments.key.load();
    let running = match (&arguments.node, &keyring) {
        // Resolves to the same address as `node --listen` does for this host.
        (Some(node), _) => {
            let addr =
                config::address(node).map_err(|error| anyhow!("cannot resolve {node:?}: {error}"));
            Some(addr?)
        }
        (None, Ok(keyring)) => find_running(keyring),
        (None, Err(_)) => None,
    };
    let has_no_cluster =
        arguments.key.cluster_key.is_none() && !Path::new(INSTALLED_CONFIG).exists();
    match (running, keyring) {
        (Some(addr), Ok(keyring)) => {
            let client = Client::new(addr, keyring);
            if command.can_run_standalone() && std::env::var_os("DLC_DEVICE").is_some() {
                notice(&format!(
                    "warning: DLC_DEVICE has no effect, because the node at {addr} runs this \
                     command: `status` shows the devices of its cluster"
                ));
            }
            Ok((client, None))
        }
        (None, keyring)
            if has_no_cluster
                && (command.can_run_standalone() || command.lacks_output())
                && keyring.as_ref().err().is_none_or(KeyError::is_absent) =>
        {
            start_standalone(command)
        }
        // A private node would silently ignore the cluster that the user has chosen.
        (None, Ok(_) | Err(KeyError::Missing(_))) if command.can_run_standalone() => bail!(
            "no node answers on this machine, although a cluster is installed or its key is named: \
             start a node, specify one with --node HOST:PORT, or add `--node {PRIVATE}` to run this \
             command without the cluster"
        ),
        (None, Err(error @ KeyError::Missing(_))) => bail!(
            "no node is running on this machine. `infer --out FILE`, `evaluate TABLE`, \
             `search`, `embed-text`, `models` and `train NAME FOLDER` work without one, but the \
             other commands need a cluster: {error}"
        ),
        (_, Err(error)) => Err(error.into()),
        (None, Ok(_)) => bail!(
            "no node answers on this machine: start one (`dlc node`, `make run-node`, `dlc/start`, or \
             `sudo systemctl start dlc-node`), or specify one with --node HOST:PORT or $DLC_NODE"
        ),
    }
}

/// Starts a temporary node for `command`.
fn start_standalone(command: &Command) -> anyhow::Result<(Client, Option<TemporaryNode>)> {
    if command.lacks_output() {
        // A single image needs no `--out`, so the advice would not help if its name is mistyped.
        if let Err(error) = command.check_dataset_exists() {
            bail!("{error}. Without a cluster, several images also need `--out rows.parquet`");
        }
        bail!(
            "`infer` needs a place for its rows, because no cluster is in use: add `--out \
             rows.parquet`"
        );
    }
    ensure!(
        command.can_run_standalone(),
        "this command needs a cluster, but --node or $DLC_NODE is `{PRIVATE}`: give it a node's \
         HOST:PORT. With `--out FILE`, `infer` needs none"
    );
    let (node, client) = TemporaryNode::start(command)?;
    Ok((client, Some(node)))
}

/// Lists the candidate data directories of local nodes, in search order:
///
/// 1. those under `run/` in the working directory, then in the checkout, each sorted by name;
/// 2. the one next to the executables, as laid out by `make dist`;
/// 3. that of the installed node.
fn data_directories() -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for run in [PathBuf::from("run"), dlc_os::dirs::install_root().join("run")] {
        let entries = std::fs::read_dir(run).into_iter().flatten().flatten();
        directories.extend(BTreeSet::from_iter(entries.map(|entry| entry.path())));
    }
    if let Ok(program) = std::env::current_exe()
        && let Some(root) = program.parent().and_then(Path::parent)
    {
        // If machines share the archive, `dlc/start` gives all but the first a directory of this
        // name.
        let own = root.join(format!("data-{}", dlc_transport::host_name()));
        directories.push(if own.exists() { own } else { root.join("data") });
    }
    directories.push("/var/lib/dlc".into());
    directories
}

/// Finds a running local node by dialing the last address recorded in each data directory.
///
/// Another program may be listening on such an address by now. That address is returned only if no
/// node responds, so that the error can report it.
fn find_running(keyring: &Keyring) -> Option<SocketAddr> {
    let directories = data_directories();
    let addresses = directories.iter().filter_map(|directory| dlc_daemon::last_address(directory));
    let mut fallback = None;
    for addr in addresses {
        match dial(addr, Purpose::Client, keyring, DIAL_TIMEOUT, DIAL_TIMEOUT) {
            Ok(_) => return Some(addr),
            Err(WireError::Io(error)) if error.kind() == ErrorKind::ConnectionRefused => {}
            Err(_) => fallback = fallback.or(Some(addr)),
        }
    }
    fallback
}
