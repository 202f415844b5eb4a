//! The node console: reads commands from stdin, one per line.
//!
//! A terminal gets a prompt with history and completion; a pipe gets neither. An invalid line
//! prints an error, and the console continues. The node keeps running at end of input.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};
use std::net::SocketAddr;
use std::time::Duration;

use clap::CommandFactory as _;
use crossbeam_channel::{Sender, bounded};
use dlc_client::{Client, ClientError};
use dlc_messages::client::EventFilter;
use dlc_os::terminal;
use dlc_os::terminal::{print, sanitize, write_stdout};
use dlc_transport::secure::Keyring;
use parking_lot::Mutex;
use rustyline::completion::{Completer, FilenameCompleter, Pair};
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::history::DefaultHistory;
use rustyline::{
    ColorMode, Config, Context, Editor, ExternalPrinter as _, Helper, Hinter, Validator,
};

use crate::cluster::members;
use crate::cluster::members::{JoinMode, SoleReplicas};
use crate::command::Command;
use crate::{Caller, CommandError, NodeKind, command, run};

const GREETING: &str =
    "Type `join` to join the cluster, `help` for all commands, Ctrl-C twice to quit.";
/// How long [`finish_command`] waits. This is ample for `leave` to print its output.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// The lock that is held while a command runs, so that [`finish_command`] can wait for it.
static COMMAND_LOCK: Mutex<()> = Mutex::new(());

/// Why the console exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsoleExit {
    /// The input has ended. The node keeps running.
    EndOfInput,
    /// The node has carried out `leave` and is stopping or restarting.
    Left,
    /// The user pressed Ctrl-C twice to stop the node.
    Interrupted,
}

/// What the console does before it reads the first command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// The node waits for `join`. A terminal gets a greeting.
    Idle,
    /// Waits for the join to succeed or fail, so that the first command runs on a member.
    Join,
    /// Completes the `join` that was typed before the node restarted under another name, which a
    /// node does if its name is taken.
    ResumeJoin,
}

/// Runs the console against the node at `addr`, until it exits.
pub fn run_stdin(addr: SocketAddr, keyring: Keyring, start: StartMode) -> ConsoleExit {
    let mut client = Client::new(addr, keyring);
    let is_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
    match start {
        StartMode::Idle if is_terminal => show(GREETING),
        StartMode::Idle => {}
        StartMode::Join | StartMode::ResumeJoin => {
            match members::join(&mut client, JoinMode::Existing) {
                Ok(output) if is_terminal || start == StartMode::ResumeJoin => show(&output.text),
                Ok(_) => {}
                Err(error) if start == StartMode::ResumeJoin => show(&format!("error: {error}")),
                Err(error) => log::warn!("{error}"),
            }
        }
    }
    if is_terminal { run_terminal(&mut client) } else { run_pipe(&mut client) }
}

/// Waits for the current command to print its output, and blocks further commands for good. Call
/// this before the process exits or restarts.
pub fn finish_command() {
    std::mem::forget(COMMAND_LOCK.try_lock_for(FINISH_TIMEOUT));
}

/// Unbuffered standard input.
struct RawStdin;

impl Read for RawStdin {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::read(rustix::stdio::stdin(), buffer)?)
    }
}

fn run_pipe(client: &mut Client) -> ConsoleExit {
    // Like a shell, never reads ahead: the node may restart after `leave`, and the new process must
    // get the remaining lines.
    let mut lines = BufReader::with_capacity(1, RawStdin);
    // Read bytes, because `lines()` fails on invalid UTF-8.
    let mut line = Vec::new();
    loop {
        line.clear();
        match lines.read_until(b'\n', &mut line) {
            Ok(0) | Err(_) => return ConsoleExit::EndOfInput,
            Ok(_) => {}
        }
        let mut ask = |text: &str| {
            show(text);
            let mut response = String::new();
            let _ = lines.read_line(&mut response);
            response
        };
        if let Some(exit) = run_line(client, &String::from_utf8_lossy(&line), &mut ask) {
            return exit;
        }
    }
}

fn run_terminal(client: &mut Client) -> ConsoleExit {
    let Ok(mut prompt) = Prompt::new() else {
        return run_pipe(client);
    };
    let mut is_warned = false;
    loop {
        match prompt.read_line("dlc> ") {
            Ok(text) => {
                is_warned = false;
                // Pasted text may have several commands.
                if let Some(exit) = text.lines().find_map(|line| prompt.run(client, line)) {
                    return exit;
                }
            }
            Err(ReadlineError::Interrupted) if is_warned => return ConsoleExit::Interrupted,
            Err(ReadlineError::Interrupted | ReadlineError::Eof) if terminal::is_open() => {
                show("Ctrl-C again stops this node. Use `leave` to hand off its replicas first");
                is_warned = true;
            }
            Err(_) => return ConsoleExit::EndOfInput,
        }
    }
}

/// The line editor of a terminal.
struct Prompt {
    editor: Editor<CommandHelper, DefaultHistory>,
    /// Triggers a redraw of the input line. `None` if the log does not go to this terminal.
    redraw: Option<Sender<()>>,
}

impl Prompt {
    fn new() -> rustyline::Result<Prompt> {
        // `highlight_prompt` prints the pending log lines. Unless color is forced, the editor does
        // not call it when `NO_COLOR` is set.
        let config = Config::builder().color_mode(ColorMode::Forced).build();
        let mut editor = Editor::with_config(config)?;
        editor.set_helper(Some(CommandHelper { files: FilenameCompleter::new() }));
        let printer = editor.create_external_printer().ok();
        let printer = printer.filter(|_| io::stderr().is_terminal());
        let redraw = printer.map(|mut printer| {
            let (redraw, requests) = bounded(1);
            // The editor redraws its line after every external print, so print a no-op: cursor up,
            // then down. Log lines do not take this path, because `print` can block until the
            // current command ends.
            std::thread::spawn(move || {
                for () in requests {
                    let _ = printer.print("\u{1b}[A\n".into());
                }
            });
            redraw
        });
        Ok(Prompt { editor, redraw })
    }

    /// Adds `line` to the history, and runs it as [`run_line`] does.
    fn run(&mut self, client: &mut Client, line: &str) -> Option<ConsoleExit> {
        let _ = self.editor.add_history_entry(line);
        let mut ask = |text: &str| {
            show(text);
            self.read_line("> ").unwrap_or_default()
        };
        run_line(client, line, &mut ask)
    }

    /// Reads a line. Log lines that arrive in the meantime appear above it.
    fn read_line(&mut self, prompt: &str) -> rustyline::Result<String> {
        terminal::begin_line(self.redraw.clone());
        let line = self.editor.readline(prompt);
        terminal::end_line();
        line
    }
}

/// Runs one line and prints its output or error. Returns `Some` if the line was `leave`, and the
/// node has left the cluster.
fn run_line(
    client: &mut Client,
    line: &str,
    ask: &mut dyn FnMut(&str) -> String,
) -> Option<ConsoleExit> {
    let command = match command::parse_line(line.trim_end_matches(['\n', '\r'])) {
        Ok(command) => command?,
        Err(text) => {
            show(&text);
            return None;
        }
    };
    let _running = COMMAND_LOCK.lock();
    let is_leave = command == Command::Leave;
    let mut caller = Caller {
        prompt: ask,
        print: &mut print_chunk,
        wants_json: false,
        events: EventFilter::All,
        node: NodeKind::Lasting,
        started: std::time::Instant::now(),
    };
    match run::run(client, &command, &mut caller) {
        // The command has streamed its output, so nothing is left to print.
        Ok(output) if output.json.is_null() => {}
        Ok(output) => show(&output.text),
        // The process may exit before it replies to `leave`.
        Err(CommandError::Client(ClientError::ConnectionLost { .. })) if is_leave => {}
        // This error says that the node holds the only replicas of some files. The node has left
        // nevertheless, so the console must exit as after a successful `leave`.
        Err(error) if error.downcast_ref::<SoleReplicas>().is_some() => {
            show(&format!("error: {error}"))
        }
        Err(error) => {
            show(&format!("error: {error}"));
            return None;
        }
    }
    is_leave.then_some(ConsoleExit::Left)
}

/// Prints `text`, ignoring errors: the node keeps running if its stdout is closed.
fn show(text: &str) {
    let _ = print(text);
}

/// Writes streamed output to stdout: sanitized on a terminal, and byte for byte otherwise.
pub fn print_chunk(chunk: &[u8]) -> io::Result<()> {
    if io::stdout().is_terminal() {
        write_stdout(sanitize(&String::from_utf8_lossy(chunk)).as_bytes())
    } else {
        write_stdout(chunk)
    }
}

/// Completes command names in the first word, and local files in the others.
#[derive(Helper, Hinter, Validator)]
struct CommandHelper {
    files: FilenameCompleter,
}

impl Highlighter for CommandHelper {
    /// Prepends pending log lines to the prompt. The editor has just cleared its own rows.
    fn highlight_prompt<'b, 's: 'b, 'p: 'b>(&'s self, prompt: &'p str, _: bool) -> Cow<'b, str> {
        (terminal::take_log() + prompt).into()
    }
}

impl Completer for CommandHelper {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        position: usize,
        context: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let typed = &line[..position];
        if typed.contains(' ') {
            return self.files.complete(line, position, context);
        }
        let commands = Command::command();
        let names = commands.get_subcommands().map(clap::Command::get_name);
        let matching = names.filter(|name| name.starts_with(typed));
        let pairs =
            matching.map(|name| Pair { display: name.into(), replacement: format!("{name} ") });
        Ok((0, pairs.collect()))
    }
}
