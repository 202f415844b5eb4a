//! Parquet files with images, as Hugging Face `datasets` and img2dataset write them, or with
//! addresses.
//!
//! A few bytes of Parquet can make its decoder allocate all memory, so it runs in a sandbox. The
//! sandbox has no access to the file, and asks the node for each range.
//!
//! ```text
//! node ── Query ─► sandbox ── Need(range) ─► node ── bytes ─► sandbox … ── Done(answer) ─► node
//! ```
//!
//! | module | side | contents |
//! |---|---|---|
//! | [`sessions`] | node | serves ranges, and keeps a sandbox for the next section of its file |
//! | [`server`] | sandbox | the limits in time and memory |
//! | [`decode`] | sandbox | cuts the rows into sections |
//! | [`layout`], [`inputs`] | sandbox | which columns are read, and what their values mean |
//! | [`mod@file`], [`remote_file`] | sandbox | the footer and the rows, in few requests |

mod decode;
mod file;
mod inputs;
mod layout;
mod remote_file;
mod server;
mod sessions;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use dlc_types::source::kept::KeptColumn;
use dlc_types::source::listing::{ByteRange, FilePart};
use dlc_types::source::selection::Selection;
use serde::{Deserialize, Serialize};

pub use self::server::run_if_sandboxed;
use self::sessions::ask;
use super::section::{Position, SECTION_BYTES, Section};
use crate::content::ContentError;
use crate::shards::error::ShardError;
use dlc_storage::Store;

/// The argument that makes a sandboxed process run the Parquet decoder.
const WORKLOAD: &str = "parquet";
/// The sandbox may ask the node for at most this many bytes at once, so that only the sandbox ever
/// holds a large Parquet page.
const RANGE_BYTES_MAX: u64 = SECTION_BYTES + SECTION_BYTES / 4;

/// What the decoder is asked for. The queries to one sandbox differ only in the field `task`.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Query {
    file_bytes: u64,
    /// The length of the file's path, which counts toward the size of each listed input.
    path_bytes: usize,
    selection: Selection,
    task: Task,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Task {
    /// Choose the input column, and check that the kept columns exist.
    Resolve,
    Section(Position),
    Rows(RangeInclusive<u64>),
}

/// The sandbox's reply to a query: the name of the input column, and any rows that were requested.
type Answer = Result<(String, Section), ContentError>;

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
    let (column, _) = ask(store, file, selection.clone(), Task::Resolve)?;
    Ok(Selection { column: Some(column), ..selection.clone() })
}

pub(super) fn read_section(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
    start: Position,
) -> Result<Section, ShardError> {
    // Send only the names of the kept columns. Their types change while a job runs, and a changed
    // selection would start a new sandbox.
    let kept = selection.kept.iter().map(|column| KeptColumn::new(&column.name)).collect();
    match ask(store, file, Selection { kept, ..selection.clone() }, Task::Section(start)) {
        // An empty file has no inputs, which is not an error.
        Err(ShardError::Content(ContentError::NoRows)) => Ok(Section::default()),
        answer => Ok(answer?.1),
    }
}

pub(super) fn read_rows(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
    rows: RangeInclusive<u64>,
) -> Result<Section, ShardError> {
    // Select only the input column. Each distinct selection gets its own sandbox, so this read does
    // not move the position of the sandbox that is listing the file.
    let selection = Selection { column: selection.column.clone(), ..Selection::default() };
    Ok(ask(store, file, selection, Task::Rows(rows))?.1)
}

/// Decodes the first rows of `file` without a sandbox, for fuzzing. Returns how many there are.
///
/// # Errors
/// The file is damaged, or has no column of inputs.
pub fn check_parquet(file: Vec<u8>) -> Result<usize, ContentError> {
    let task = Task::Section(Position::START);
    let query = Query {
        file_bytes: file.len() as u64,
        path_bytes: 0,
        selection: Selection::default(),
        task,
    };
    let fetch =
        move |range: ByteRange| file[range.offset as usize..][..range.length as usize].to_vec();
    Ok(decode::Decoder::open(&query, fetch)?.answer(&query.task)?.1.samples.len())
}
