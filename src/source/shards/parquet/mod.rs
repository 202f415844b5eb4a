//! Parquet files with images, as Hugging Face `datasets` and img2dataset write them, or with addresses.
//!
//! A few bytes of Parquet can make its decoder allocate all memory, so it runs in a sandbox. The
//! sandbox has no access to the file, and asks the node for each range.
//!
//! ```text
//! node ── Query ─► sandbox ── Need(range) ─► node ── bytes ─► sandbox … ── Done(answer) ─► node
//! ```

mod column;
pub(super) mod decode;
mod layout;
mod remote_file;
mod server;

use std::ops::RangeInclusive;

use dlc_protocol::listing::{ByteRange, FilePart, PAGE_INPUTS_MAX};
use dlc_protocol::selection::Selection;
use dlc_protocol::{decode_large, encode};
use dlc_sandbox::{OnDemandSandbox, SandboxError};
use serde::{Deserialize, Serialize};

pub use self::server::run_if_sandboxed;
use super::piece::{Piece, Position};
use crate::content::ContentError;
use crate::shards::error::ShardError;
use crate::store::Store;

/// The name of the sandbox workload.
const WORKLOAD: &str = "parquet";
/// A range has at most this many bytes, which limits the size of a data page.
const RANGE_BYTES_MAX: u64 = 512 << 20;
/// One query reads at most this many ranges, so that it ends even if the file has endless pages.
const RANGES_MAX: usize = 20_000;

/// What the decoder is asked for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Query {
    pub(super) file_bytes: u64,
    /// The length of the file's path.
    pub(super) path_bytes: usize,
    pub(super) selection: Selection,
    pub(super) task: Task,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Task {
    /// Complete the selection.
    Resolve,
    Piece(Position),
    Rows(RangeInclusive<u64>),
}

/// The resolved selection, and the rows, if the task has any.
pub(super) type Answer = Result<(Selection, Piece), ContentError>;

#[derive(Serialize, Deserialize)]
enum Response {
    Need(ByteRange),
    Done(Box<Answer>),
}

pub(super) fn resolve(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
) -> Result<Selection, ShardError> {
    Ok(ask(store, file, selection, Task::Resolve)?.0)
}

pub(super) fn read_piece(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
    start: Position,
) -> Result<Piece, ShardError> {
    Ok(ask(store, file, selection, Task::Piece(start))?.1)
}

pub(super) fn read_rows(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
    rows: RangeInclusive<u64>,
) -> Result<Piece, ShardError> {
    let selection = Selection { kept: Vec::new(), ..selection.clone() };
    Ok(ask(store, file, &selection, Task::Rows(rows))?.1)
}

/// Decodes the first rows of `file` without a sandbox, for fuzzing. Returns how many there are.
///
/// # Errors
/// The file is damaged, or has no column of inputs.
pub fn check_parquet(file: Vec<u8>) -> Result<usize, ContentError> {
    let task = Task::Piece(Position::START);
    let query = Query {
        file_bytes: file.len() as u64,
        path_bytes: 0,
        selection: Selection::default(),
        task,
    };
    let fetch =
        move |range: ByteRange| file[range.offset as usize..][..range.length as usize].to_vec();
    Ok(decode::answer(&query, fetch)?.1.samples.len())
}

fn ask(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
    task: Task,
) -> Result<(Selection, Piece), ShardError> {
    let selection = selection.clone();
    let path_bytes = file.path.0.len();
    let mut message = encode(&Query { file_bytes: file.stamp.bytes, path_bytes, selection, task });
    let mut sandbox = OnDemandSandbox::new(WORKLOAD);
    for _ in 0..RANGES_MAX {
        let response = sandbox.request::<SandboxError>(&[&message])?;
        match decode_large(&response).map_err(|_| SandboxError::MalformedMessage)? {
            Response::Need(ByteRange { offset, length }) if length <= RANGE_BYTES_MAX => {
                message = store.read(&file.part(offset, length))?;
            }
            Response::Need(_) => break,
            Response::Done(answer) => match (*answer)? {
                (_, piece) if piece.samples.len() >= PAGE_INPUTS_MAX => break,
                answer => return Ok(answer),
            },
        }
    }
    Err(ContentError::ParquetTooLarge.into())
}
