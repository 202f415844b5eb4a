//! Decodes a part in a sandbox. Anyone who can write to the destination could forge a part that
//! makes the Parquet decoder allocate all memory.

use std::io;
use std::time::Duration;

use dlc_model::postprocess;
use dlc_sandbox::{
    Hardware, OnDemandSandbox, SANDBOX_FLAG, SandboxError, Server, TimeLimit, exit_after,
    limit_memory,
};
use dlc_types::job::OutputSpec;
use dlc_types::row::Row;
use dlc_types::{decode_large, encode};
use serde::{Deserialize, Serialize};

/// The command-line argument that makes a sandbox process serve as this Parquet decoder.
const WORKLOAD: &str = "part";
const MEMORY_BYTES_MAX: u64 = 4 << 30;
const CPU_TIME_MAX: Duration = Duration::from_secs(60);

/// Why a part could not be decoded.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum DecodeFailure {
    /// The sandbox has failed, or has exceeded a limit.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    /// The Parquet decoder rejected the file, with this message.
    #[error("{0}")]
    Damaged(String),
}

/// Decodes the Parquet `file` in a sandbox, with the schema that `output` implies. May block.
///
/// # Errors
/// The file is damaged, or its decoding exceeds a limit on time or memory.
pub fn decode(output: &OutputSpec, file: &[u8]) -> Result<Vec<Row>, DecodeFailure> {
    let length = (file.len() as u64).to_le_bytes();
    let request = [&length, file, &encode(output)];
    let rows = OnDemandSandbox::new(WORKLOAD).request::<DecodeFailure>(&request)?;
    Ok(decode_large(&rows).map_err(|_| SandboxError::MalformedMessage)?)
}

/// Serves decode requests and exits, if this process was started as the sandbox that decodes parts.
/// Otherwise returns immediately. The `main` of a node must call this function first.
pub fn run_if_sandboxed() {
    if std::env::args_os().skip(1).eq([SANDBOX_FLAG, WORKLOAD]) {
        exit_after(serve());
    }
}

fn serve() -> io::Result<()> {
    limit_memory(Some(MEMORY_BYTES_MAX));
    Server::enter(Hardware::Cpu)?.serve::<DecodeFailure>(|request| {
        let _limit = TimeLimit::of_process(CPU_TIME_MAX)?;
        let (file, output) = split(&request.message).ok_or(SandboxError::MalformedMessage)?;
        let rows = dlc_rows::decode_parquet(&postprocess::schema(&output), file.into());
        Ok(encode(&rows.map_err(|error| DecodeFailure::Damaged(error.to_string()))?))
    })
}

/// Parses a request: the file's length as a little-endian `u64`, the file, and the encoded
/// `OutputSpec`. Returns `None` if the request is malformed.
fn split(request: &[u8]) -> Option<(&[u8], OutputSpec)> {
    let (length, rest) = request.split_first_chunk()?;
    let (file, output) = rest.split_at_checked(u64::from_le_bytes(*length) as usize)?;
    Some((file, decode_large(output).ok()?))
}
