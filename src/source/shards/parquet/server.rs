//! The sandbox's side: one thread decodes, and the main thread passes on its requests for ranges.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use dlc_protocol::{decode, encode};
use dlc_sandbox::{
    Hardware, SANDBOX_FLAG, SandboxError, Server, TimeLimit, exit_after, limit_memory,
};

use super::{Query, Response, WORKLOAD};

/// Enough for the largest range, its decompressed pages and a piece.
const MEMORY_BYTES_MAX: u64 = 2 << 30;
/// The limit between two requests for a range.
const CPU_TIME_MAX: Duration = Duration::from_secs(30);

/// If this process was started as the sandbox for Parquet files, runs that and exits. Otherwise
/// returns immediately. The `main` of a node must call this first.
pub fn run_if_sandboxed() {
    if std::env::args_os().skip(1).eq([SANDBOX_FLAG, WORKLOAD]) {
        exit_after(serve());
    }
}

fn serve() -> io::Result<()> {
    limit_memory(Some(MEMORY_BYTES_MAX));
    let mut decoder: Option<Decoder> = None;
    Server::enter(Hardware::Cpu)?.serve::<SandboxError>(|request| {
        let _limit = TimeLimit::of_process(CPU_TIME_MAX)?;
        let decoder = match &mut decoder {
            Some(decoder) => {
                // It has ended if nobody receives, which the next line reports.
                let _ = decoder.ranges.send(request.message);
                decoder
            }
            None => decoder.insert(Decoder::start(&request.message)?),
        };
        let response = decoder.responses.recv().map_err(|_| SandboxError::MalformedMessage)?;
        Ok(encode(&response))
    })
}

struct Decoder {
    ranges: SyncSender<Vec<u8>>,
    responses: Receiver<Response>,
}

impl Decoder {
    fn start(query: &[u8]) -> Result<Decoder, SandboxError> {
        let query: Query = decode(query).map_err(|_| SandboxError::MalformedMessage)?;
        let (ranges, received) = sync_channel(1);
        let (respond, responses) = sync_channel(1);
        let ask = respond.clone();
        let fetch = move |range| {
            let _ = ask.send(Response::Need(range));
            received.recv().unwrap_or_default()
        };
        let run = move || respond.send(Response::Done(super::decode::answer(&query, fetch).into()));
        let thread = std::thread::Builder::new().name("parquet".into()).spawn(run);
        thread.map_err(|error| SandboxError::Spawn(error.to_string()))?;
        Ok(Decoder { ranges, responses })
    }
}
