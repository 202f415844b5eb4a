//! The sandboxed process that decodes one Parquet file, and answers the node's *queries* for its
//! columns and rows. It cannot open the file: one thread decodes, and the main thread passes that
//! thread's requests for byte ranges on to the node.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use dlc_sandbox::{
    Hardware, SANDBOX_FLAG, SandboxError, Server, TimeLimit, exit_after, limit_memory,
};
use dlc_types::{decode, encode};
use parking_lot::Mutex;

use super::decode::Decoder;
use super::{Query, Response, WORKLOAD};

/// The memory limit for a small file. A larger file also gets room for a dictionary and two data
/// pages.
const MEMORY_BYTES_MIN: u64 = 2 << 30;
/// The largest page that the Parquet format allows.
const PAGE_BYTES_MAX: u64 = 2 << 30;
/// The CPU time limit of one request to decode rows of a small Parquet file.
const CPU_TIME_MIN: Duration = Duration::from_secs(30);
/// The CPU time limit of a query grows by one second per this many bytes of the Parquet file,
/// counting at most `PAGE_BYTES_MAX`.
const BYTES_PER_SECOND: u64 = 16 << 20;

/// If this process was started as the sandbox for Parquet files, runs that and exits. Otherwise
/// returns immediately. The `main` of a program that lists datasets must call this first.
pub fn run_if_sandboxed() {
    let arguments = Vec::from_iter(std::env::args_os().skip(1));
    if let [flag, workload, file_bytes] = &arguments[..]
        && [flag, workload] == [SANDBOX_FLAG, WORKLOAD]
        && let Ok(file_bytes) = file_bytes.to_string_lossy().parse()
    {
        exit_after(serve(file_bytes));
    }
}

fn serve(file_bytes: u64) -> io::Result<()> {
    let page_bytes = file_bytes.min(PAGE_BYTES_MAX);
    limit_memory(Some(MEMORY_BYTES_MIN + 3 * page_bytes));
    let cpu_time = CPU_TIME_MIN + Duration::from_secs(page_bytes / BYTES_PER_SECOND);
    let server = Server::enter(Hardware::Cpu)?;
    let (messages, received) = sync_channel(1);
    let (respond, responses) = sync_channel(1);
    std::thread::Builder::new()
        .name("parquet".into())
        .spawn(|| answer_queries(received, respond))?;
    let mut running = None;
    server.serve::<SandboxError>(|request| {
        let limit = running.take().map_or_else(|| TimeLimit::of_process(cpu_time), Ok)?;
        // The send fails only if the decoder thread has ended, and then `recv` fails too.
        let _ = messages.send(request.message);
        let response = responses.recv().map_err(|_| SandboxError::MalformedMessage)?;
        // One time limit covers a whole query, across its requests for ranges.
        running = matches!(response, Response::Need(_)).then_some(limit);
        Ok(encode(&response))
    })
}

/// Runs the decoder thread. Each of the `messages` is a query, or the content of the byte range
/// that the decoder has just asked for. Returns `None` once a channel closes or a query is
/// malformed.
fn answer_queries(messages: Receiver<Vec<u8>>, respond: SyncSender<Response>) -> Option<()> {
    let messages = Arc::new(Mutex::new(messages));
    let ranges = messages.clone();
    let ask = respond.clone();
    let fetch = move |range| {
        let _ = ask.send(Response::Need(range));
        ranges.lock().recv().unwrap_or_default()
    };
    let next_query = || decode::<Query>(&messages.lock().recv().ok()?).ok();
    let mut query = next_query()?;
    let mut decoder = Decoder::open(&query, fetch);
    loop {
        let answer = match &mut decoder {
            Ok(decoder) => decoder.answer(&query.task),
            Err(error) => Err(error.clone()),
        };
        respond.send(Response::Done(answer.into())).ok()?;
        query = next_query()?;
    }
}
