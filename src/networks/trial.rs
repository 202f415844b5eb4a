//! Tries a user's network in a separate process before this process loads it.
//!
//! An ONNX file is a program: 200 bytes can run without end, ask for all memory, or meet a fault in ONNX Runtime. Then its
//! publisher gets an error and no node goes down. The trial loads the network and runs it. It cannot find what goes wrong
//! with other images.
//!
//! The separate process runs this same executable with the argument `FLAG`, so `main`
//! must call [`run_if_child`] before anything else. The child reads the ONNX file from
//! standard input and writes `ACCEPTED` or an error to standard output.

use std::io::{Read as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Result, bail};
use rustix::process::{Resource, Rlimit, Signal, set_parent_process_death_signal, setrlimit};

use crate::onnx::Sessions;
use dlc::models::manifest::Input;

/// First argument of the child process. The second one describes the images.
const FLAG: &str = "--try-network";
/// Answer of the child if the network works.
const ACCEPTED: &str = "accepted";
/// Seconds that the child may compute.
const SECONDS: u64 = 30;
/// The child may take this share of the memory that is free.
const MEMORY_SHARE: u64 = 2;

/// Tries the network in a separate process.
///
/// *Errors*: what [`Sessions::start`] reports there, or that the process crashed or did not end.
pub fn run(file: &[u8], input: &Input) -> Result<()> {
    // This link leads to the running executable, even if the file has been replaced since.
    let mut child = Command::new("/proc/self/exe")
        .args([FLAG, &toml::to_string(input)?])
        .env("RAYON_NUM_THREADS", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    // Writing fails if the child has exited. Its exit status gives the reason.
    let _ = child.stdin.take().map(|mut pipe| pipe.write_all(file));
    let output = child.wait_with_output()?;
    let (answer, status) = (String::from_utf8_lossy(&output.stdout), output.status);
    match status.signal() {
        _ if answer == ACCEPTED => Ok(()),
        _ if !answer.is_empty() => bail!("{answer}"),
        Some(signal) if signal == Signal::XCPU.as_raw() => bail!(
            "it did not classify an image within {SECONDS} s: export a smaller network, or one without loops"
        ),
        _ => bail!(
            "it ended the process that tried it ({status}), perhaps because it needs too much memory: export a smaller network"
        ),
    }
}

/// Runs the trial if this process is the child, and returns its exit code. Returns `None`
/// in any other process.
pub fn run_if_child() -> Option<ExitCode> {
    let mut arguments = std::env::args().skip(1);
    if arguments.next().as_deref() != Some(FLAG) {
        return None;
    }
    // End this process if the node that started it dies.
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    let memory = dlc::threads::free_memory().map(|bytes| bytes / MEMORY_SHARE);
    let limits = [
        (Resource::Cpu, Some(SECONDS)),
        (Resource::Core, Some(0)),
        // A larger allocation fails instead of taking the memory of others.
        (Resource::Data, memory),
    ];
    for (resource, current) in limits {
        let maximum = current.map(|limit| limit + 1);
        // Without a limit, the system ends this process first if memory runs out.
        let _ = setrlimit(resource, Rlimit { current, maximum });
    }
    let answer = try_network(&arguments.next().unwrap_or_default());
    print!("{}", answer.map_or_else(|error| error.to_string(), |()| ACCEPTED.into()));
    Some(ExitCode::SUCCESS)
}

/// `input` describes the images in TOML.
fn try_network(input: &str) -> Result<()> {
    let mut file = Vec::new();
    std::io::stdin().read_to_end(&mut file)?;
    Sessions::start(&file, &toml::from_str(input)?).map(drop)
}
