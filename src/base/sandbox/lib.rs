//! Runs models and native decoders in a confined subprocess.
//!
//! An ONNX file is a program: 500 bytes are enough to loop forever or to allocate all memory.
//! Native code, such as the decoder for HEIC and AVIF files, can crash on any input, or be taken
//! over by it. If the subprocess dies, the node loses only one request. If it is taken over, it can
//! do no more than waste resources and give wrong responses.
//!
//! | module | side | contents |
//! |---|---|---|
//! | `process`, `on_demand` | parent | starts, watches and kills the subprocess |
//! | `server` | subprocess | drops what it has inherited, and serves requests |
//! | `files`, `syscalls` | subprocess | the Landlock rules and the seccomp filter |
//! | `limits` | subprocess | limits on CPU time and memory |
//! | `shared_memory` | both | bulk input, which only the parent writes |
//! | `descriptors` | both | passes the one file that a runner may read, its weights |
//! | `exporter` | both | the profile of the exporter, which is a Python program and serves no requests |
//!
//! Messages are length-prefixed byte strings on a Unix socket. The subprocess sends an empty
//! message once it is confined, and then one response per request. The last byte of a response says
//! whether the rest is a result or the workload's error as JSON, so the parent gets the same typed
//! error as a direct call would. A *workload* is the code that serves the requests, such as a model
//! or a decoder. The workloads are in `dlc_runners`.

mod descriptors;
mod exporter;
mod files;
mod limits;
mod on_demand;
mod process;
mod server;
mod shared_memory;
mod syscalls;

use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::exporter::{EXPORTER_WORKLOAD, ExporterProfile, NOT_STARTED_STATUS, exec_exporter};
pub use self::files::{has_landlock, vulkan_manifests};
pub use self::limits::{TimeLimit, limit_memory, limit_resident_memory, process_cpu_time};
pub use self::on_demand::OnDemandSandbox;
pub use self::process::{OWN_PROGRAM, Sandbox};
pub use self::server::{Request, Server, exit_after};
pub use self::shared_memory::SLOTS;

/// The first argument of a sandbox process. The next argument names the code to run, such as
/// `decode`.
pub const SANDBOX_FLAG: &str = "--sandbox";
/// The environment variable whose value `off` disables the restrictions on files and system calls.
const SWITCH_VARIABLE: &str = "DLC_SANDBOX";
/// The environment variable that names the scratch directory of a process with a GPU. Mesa looks
/// for this name.
const SCRATCH_VARIABLE: &str = "XDG_RUNTIME_DIR";
/// Size limit of a response, in bytes.
pub const RESPONSE_BYTES_MAX: usize = 2 << 30;
/// Size limit of an error that the sandboxed code returns as JSON, in bytes.
const ERROR_BYTES_MAX: usize = 64 << 10;
// The last byte of a response.
const SUCCESS: u8 = 1;
const FAILURE: u8 = 0;

/// Returns whether the user has turned the confinement off. Subprocesses are still used then, and
/// keep their time and memory limits.
pub fn is_off() -> bool {
    std::env::var_os(SWITCH_VARIABLE).is_some_and(|value| value == "off")
}

/// The hardware that a sandbox process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hardware {
    /// Only the CPU, and no device files.
    Cpu,
    /// The device files of GPUs, and what their drivers read in `/proc`, `/sys` and elsewhere.
    Gpu,
}

/// A failure of the sandbox itself, as opposed to an error that the sandboxed code returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SandboxError {
    /// The process could not be spawned or confined, for this reason.
    #[error("cannot start a sandbox process: {0}")]
    Spawn(String),
    /// A timer or a thread for a limit could not be created, for the operating system's reason.
    #[error("cannot limit the sandbox process: {0}")]
    Limit(String),
    /// The process exceeded its time limit.
    #[error("the sandbox process took too long and was killed")]
    TimedOut,
    /// The process made no progress, for example because it was stopped.
    #[error("the sandbox process did not respond and was killed")]
    Unresponsive,
    /// The process ended with this wait status before it responded.
    #[error(
        "the sandbox process crashed or needed too much memory ({})",
        ExitStatus::from_raw(*.0)
    )]
    Crashed(i32),
    /// The process had ended before it received the request, which is therefore not the cause.
    #[error("the sandbox process had already ended")]
    Gone,
    /// A request or a response could not be decoded, or is too large.
    #[error("a message to or from the sandbox process is malformed or too large")]
    MalformedMessage,
}

impl SandboxError {
    /// Returns whether the process died while it worked, perhaps because of the request.
    pub fn is_death(&self) -> bool {
        matches!(self, Self::TimedOut | Self::Unresponsive | Self::Crashed(_))
    }

    /// Returns whether the process has died, during this request or before it.
    pub fn has_ended(&self) -> bool {
        self.is_death() || *self == Self::Gone
    }

    /// Returns whether the process was ended by `SIGKILL`, which the OOM killer sends, or had
    /// already ended for an unknown reason.
    pub fn is_kill(&self) -> bool {
        matches!(self, Self::Crashed(libc::SIGKILL) | Self::Gone)
    }
}

/// Sends the concatenation of `parts`. A small message takes one system call, so that the receiver
/// wakes up once.
fn send(socket: impl Write, parts: &[&[u8]]) -> io::Result<()> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut socket = BufWriter::new(socket);
    socket.write_all(&length.to_le_bytes())?;
    parts.iter().try_for_each(|part| socket.write_all(part))?;
    socket.flush()
}

/// Receives a message. A message that exceeds `bytes_max` fails with [`ErrorKind::InvalidData`].
fn receive(socket: &mut impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut length = [0; size_of::<usize>()];
    socket.read_exact(&mut length)?;
    let length = usize::from_le_bytes(length);
    let mut message = Vec::new();
    if length > bytes_max || message.try_reserve_exact(length).is_err() {
        return Err(ErrorKind::InvalidData.into());
    }
    socket.take(length as u64).read_to_end(&mut message)?;
    if message.len() == length { Ok(message) } else { Err(ErrorKind::UnexpectedEof.into()) }
}

fn send_response<E: Serialize>(socket: impl Write, result: Result<Vec<u8>, E>) -> io::Result<()> {
    match result {
        Ok(response) => send(socket, &[&response, &[SUCCESS]]),
        Err(error) => send(socket, &[&serde_json::to_vec(&error)?, &[FAILURE]]),
    }
}

fn receive_response<E: DeserializeOwned>(socket: &mut impl Read) -> io::Result<Result<Vec<u8>, E>> {
    let mut response = receive(socket, RESPONSE_BYTES_MAX)?;
    match response.pop() {
        Some(SUCCESS) => Ok(Ok(response)),
        Some(FAILURE) if response.len() <= ERROR_BYTES_MAX => {
            serde_json::from_slice(&response).map(Err).map_err(|_| ErrorKind::InvalidData.into())
        }
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_and_typed_errors_survive_the_socket() {
        for result in [Ok(vec![]), Ok(vec![FAILURE]), Err(SandboxError::Limit("busy".into()))] {
            let mut bytes = Vec::new();
            send_response(&mut bytes, result.clone()).unwrap();
            assert_eq!(receive_response(&mut &bytes[..]).unwrap(), result);
        }
    }

    #[test]
    fn malformed_and_oversized_responses_are_refused() {
        let framed = |bytes: &[u8]| [&bytes.len().to_le_bytes(), bytes].concat();
        let oversized = (RESPONSE_BYTES_MAX + 1).to_le_bytes().to_vec();
        for bytes in [framed(&[]), framed(&[7]), framed(&[b'?', FAILURE]), oversized] {
            let error = receive_response::<SandboxError>(&mut &bytes[..]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{bytes:?}");
        }
    }
}
