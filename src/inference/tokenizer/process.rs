//! The sandbox process in which a tokenizer runs, and the request to it.
//!
//! A request is one line with a [`Header`] as JSON, and then the contents of the files. The
//! response is a JSON list with the token ids of each text.

use std::io;
use std::time::Duration;

use dlc_sandbox::{
    Hardware, OnDemandSandbox, SandboxError, Server, TimeLimit, limit_resident_memory,
};
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use serde::{Deserialize, Serialize};

use crate::{
    FILES, Files, JSON_FILE, Request, SENTENCEPIECE_FILE, SETTINGS_FILE, TokenizerError, encode,
    invalid,
};

/// The name of the sandbox workload that [`serve`] implements.
pub const WORKLOAD: &str = "tokenizer";
/// The memory limit of the process, in bytes. SigLIP 2 needs two thirds of it.
const MEMORY_BYTES: u64 = 320 << 20;
/// The CPU time for loading a tokenizer. SigLIP 2 needs a second.
const LOAD_TIME: Duration = Duration::from_secs(20);
/// The further CPU time for each byte of the texts.
const TIME_PER_BYTE: Duration = Duration::from_micros(50);

#[derive(Serialize, Deserialize)]
struct Header {
    request: Request,
    /// The name and the size in bytes of each file that follows.
    files: Vec<(String, usize)>,
}

/// Returns the token ids of each text of `request`, with the tokenizer in `files`. The calling
/// program must serve the [`WORKLOAD`]. A hostile tokenizer can return any ids.
///
/// # Errors
/// dlc cannot reproduce the tokenizer, a file is invalid, or it exceeds a limit on time or memory.
pub fn tokenize(files: &Files, request: &Request) -> Result<Vec<Vec<u32>>, TokenizerError> {
    let response = send(files, request.clone())?;
    let tokens: Vec<Vec<u32>> =
        json::parse(&response, JsonKind::Embeddings).or(Err(SandboxError::MalformedMessage))?;
    if tokens.len() != request.texts.len()
        || tokens.iter().any(|ids| ids.len() > request.length.max())
    {
        return Err(SandboxError::MalformedMessage.into());
    }
    Ok(tokens)
}

fn send(files: &Files, request: Request) -> Result<Vec<u8>, TokenizerError> {
    let sizes = files.iter().map(|(name, content)| (name.to_string(), content.len()));
    let header = Header { request, files: sizes.collect() };
    let header = serde_json::to_vec(&header).expect("plain values serialize to JSON");
    let mut parts = vec![&header[..], b"\n"];
    parts.extend(files.values().map(|content| &content[..]));
    match OnDemandSandbox::new(WORKLOAD).request(&parts) {
        Err(TokenizerError::Sandbox(error)) if error.is_death() => {
            let mut suspects = vec![JSON_FILE, SENTENCEPIECE_FILE];
            suspects.retain(|name| files.contains_key(name));
            let suspects = if suspects.is_empty() { vec![SETTINGS_FILE] } else { suspects };
            Err(invalid(&suspects.join(" or "), error))
        }
        response => response,
    }
}

/// Runs the request loop of the sandbox process.
///
/// # Errors
/// Returns only with an error, normally because the parent has closed the socket.
pub fn serve() -> io::Result<()> {
    let server = Server::enter(Hardware::Cpu)?;
    // The allocator has reserved a gigabyte already, so a limit on reserved memory would not do.
    limit_resident_memory(Some(MEMORY_BYTES)).map_err(io::Error::other)?;
    server.serve(|request| respond(&request.message))
}

fn respond(message: &[u8]) -> Result<Vec<u8>, TokenizerError> {
    let (request, files) = split(message).ok_or(SandboxError::MalformedMessage)?;
    let bytes: usize = request.texts.iter().map(String::len).sum();
    let _limit = TimeLimit::of_process(LOAD_TIME + TIME_PER_BYTE.mul_f64(bytes as f64))?;
    let tokens = encode(&files, &request)?;
    Ok(serde_json::to_vec(&tokens).expect("plain values serialize to JSON"))
}

fn split(message: &[u8]) -> Option<(Request, Files<'_>)> {
    let end = message.iter().position(|byte| *byte == b'\n')?;
    let header: Header = serde_json::from_slice(&message[..end]).ok()?;
    let mut rest = &message[end + 1..];
    let mut files = Files::new();
    for (name, bytes) in header.files {
        let name = FILES.into_iter().find(|known| *known == name)?;
        files.insert(name, rest.split_off(..bytes)?.into());
    }
    Some((header.request, files))
}
