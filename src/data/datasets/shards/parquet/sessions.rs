//! The node's side of the sandboxed process that decodes a Parquet file.
//!
//! Seeking to a row of a Parquet file is expensive: a page may hold gigabytes, and without an
//! offset index it is found only through all pages before it. So a sandbox keeps its position, and
//! waits a while for the next query about its file. Answers never depend on whether a sandbox is
//! reused, and no sandbox sees a second file.
//!
//! A query asks for the file's columns, for given rows, or for the next
//! [section](crate::shards::section).

use std::path::PathBuf;
use std::sync::Once;
use std::time::{Duration, Instant};

use dlc_sandbox::{OWN_PROGRAM, Sandbox, SandboxError};
use dlc_types::source::listing::{ByteRange, FilePart, PAGE_INPUTS_MAX};
use dlc_types::source::selection::Selection;
use dlc_types::{decode_large, encode};
use parking_lot::Mutex;

use super::{Query, RANGE_BYTES_MAX, Response, Task, WORKLOAD};
use crate::content::ContentError;
use crate::shards::error::ShardError;
use crate::shards::section::Section;
use dlc_storage::{Store, without_stalling};

/// The maximum number of idle sandboxes. The sandbox that expires first is evicted.
const IDLE_MAX: usize = 8;
/// How long a sandbox waits for the request to list the next range of its file. That request comes
/// only when the model has nearly finished the previous range.
const WAIT_FOR_SECTION: Duration = Duration::from_secs(300);
/// How long an idle sandbox is kept for reuse after it has read specific rows of its Parquet file.
const WAIT_FOR_ROWS: Duration = Duration::from_secs(10);
const EXPIRY_PERIOD: Duration = Duration::from_secs(5);
/// For one answer, the Parquet decoder may read this many times the size of its file, plus
/// [`EXTRA_BYTES_MAX`].
const PASSES_MAX: u64 = 4;
const EXTRA_BYTES_MAX: u64 = 320 << 20;
/// Each read counts as at least this many bytes toward the total that the Parquet decoder may read
/// (see `PASSES_MAX`), so that the number of reads is bounded too.
const REQUEST_BYTES_MIN: u64 = 16 << 10;

static IDLE: Mutex<Vec<Session>> = Mutex::new(Vec::new());

struct Session {
    key: SessionKey,
    sandbox: Sandbox,
    expiry: Instant,
}

/// The file and the choice of columns that a sandbox serves. Only equal keys reuse a sandbox.
#[derive(PartialEq)]
struct SessionKey {
    root: PathBuf,
    file: FilePart,
    selection: Selection,
}

/// Runs `task` in an idle or a new sandbox. Returns the name of the input column, and the rows.
pub(super) fn ask(
    store: &dyn Store,
    file: &FilePart,
    selection: Selection,
    task: Task,
) -> Result<(String, Section), ShardError> {
    let key = SessionKey { root: store.path().into(), file: file.clone(), selection };
    let idle = IDLE.lock().extract_if(.., |session| session.key == key).next();
    let sandbox = match idle {
        Some(Session { sandbox, .. }) if sandbox.is_running() => sandbox,
        _ => {
            let arguments = [WORKLOAD, &file.stamp.bytes.to_string()];
            // The decoder needs no shared memory and no library directory.
            Sandbox::start(OWN_PROGRAM.as_ref(), &arguments, 0, None)?
        }
    };
    let selection = key.selection.clone();
    let query =
        Query { file_bytes: file.stamp.bytes, path_bytes: file.path.0.len(), selection, task };
    let (column, section) = run_query(&sandbox, store, file, &query)?;
    let wait = match query.task {
        Task::Rows(_) => Some(WAIT_FOR_ROWS),
        _ => section.next.as_ref().map(|_| WAIT_FOR_SECTION),
    };
    if let Some(wait) = wait {
        keep(Session { key, sandbox, expiry: Instant::now() + wait });
    }
    Ok((column, section))
}

/// Sends `query` to `sandbox`, and serves its requests for byte ranges until it answers.
fn run_query(
    sandbox: &Sandbox,
    store: &dyn Store,
    file: &FilePart,
    query: &Query,
) -> Result<(String, Section), ShardError> {
    let mut message = encode(query);
    let mut bytes: u64 = 0;
    while bytes.saturating_sub(EXTRA_BYTES_MAX) / PASSES_MAX <= file.stamp.bytes {
        let exchange = || {
            let response = sandbox.request::<SandboxError>(&[&std::mem::take(&mut message)])??;
            decode_large(&response).map_err(|_| SandboxError::MalformedMessage)
        };
        match without_stalling(exchange)? {
            Response::Need(ByteRange { offset, length }) if length <= RANGE_BYTES_MAX => {
                bytes += length.max(REQUEST_BYTES_MIN);
                message = store.read(&file.part(offset, length))?;
            }
            Response::Need(_) => break,
            Response::Done(answer) => {
                // If the sandbox has answered from memory, read one byte anyway, to check that the
                // store works and that the file has not changed.
                if bytes == 0 {
                    store.read(&file.part(0, 1))?;
                }
                match (*answer)? {
                    // A section must fit into one page. The sandbox is untrusted, so the node
                    // enforces that limit itself.
                    (_, section) if section.samples.len() >= PAGE_INPUTS_MAX => break,
                    answer => return Ok(answer),
                }
            }
        }
    }
    Err(ContentError::ParquetTooLarge.into())
}

fn keep(session: Session) {
    static EXPIRY_THREAD: Once = Once::new();
    // Without the thread, sandboxes still end when others need their room.
    EXPIRY_THREAD
        .call_once(|| drop(std::thread::Builder::new().name("parquet".into()).spawn(expire)));
    let mut idle = IDLE.lock();
    idle.push(session);
    idle.sort_by_key(|session| std::cmp::Reverse(session.expiry));
    idle.truncate(IDLE_MAX);
}

fn expire() {
    loop {
        std::thread::sleep(EXPIRY_PERIOD);
        IDLE.lock().retain(|session| Instant::now() < session.expiry);
    }
}
