//! Streams the embeddings of a table, with several threads, and in the order of its rows.
//!
//! The threads take turns at the *pieces* of the table. A part is one piece, because its digest is
//! verified before it is decoded. Any other file has one piece per row group.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use crossbeam_channel::{Sender, bounded};
use dlc_rows::{EmbeddingRow, TableFormat, TableReader};
use dlc_tables::part::PartIndex;
use dlc_types::source::address::is_in_bucket;

use super::files::{is_single_file, open_store};
use super::manifest::{Manifest, ManifestError};
use super::{Fault, SavedFile, SavedTable, SavedTableError, is_part};

/// The maximum number of threads for row groups, and for parts. A thread holds a whole part, which
/// takes about 90 MB with the allocator's reserves.
const THREADS_MAX: usize = 8;
const THREADS_FOR_PARTS_MAX: usize = 2;
/// How many batches of about 1 MB a thread may be ahead. That is a whole part, so that no thread
/// waits for its turn.
const BATCHES_AHEAD: usize = 64;
/// The number of a directory's entries that are searched for a Parquet file, so that a large
/// directory of images is not listed.
const SEARCHED_ENTRIES: usize = 32;

enum Piece<'a> {
    Part(SavedFile<'a>),
    RowGroup(SavedFile<'a>, Arc<TableReader>, usize),
}

/// The result for one batch of rows, or `None` at the end of a piece.
type Message<T> = Result<Option<T>, SavedTableError>;

impl SavedTable {
    /// Returns whether `name` is a Parquet table with the column `embedding`. A damaged directory
    /// of parts counts too, so that the caller opens it and reports the damage.
    pub fn has_embeddings(name: &str) -> bool {
        let has_manifest = || {
            open_store(name).is_ok_and(|store| {
                matches!(
                    Manifest::read(&*store),
                    Ok(Some(_)) | Err(ManifestError::UnknownVersion(_))
                )
            })
        };
        let is_parquet = |path: &Path| TableFormat::of_path(path) == Ok(TableFormat::Parquet);
        let may_be_table = if is_single_file(name) {
            is_parquet(name.as_ref())
        } else if is_in_bucket(name) {
            has_manifest()
        } else {
            let entries = Path::new(name).read_dir().into_iter().flatten().flatten();
            entries.take(SEARCHED_ENTRIES).any(|entry| is_parquet(&entry.path()))
        };
        let has_columns =
            |table: SavedTable| table.newest().read(|reader| Ok(reader.has_embeddings()));
        may_be_table
            && SavedTable::open(name).and_then(has_columns).unwrap_or_else(|_| has_manifest())
    }

    /// Calls `compute` with each batch of rows, on several threads. Calls `visit` with the results,
    /// in the order of the rows. The rows of parts have their identities and true labels, and all
    /// rows have their values of the columns `kept`.
    ///
    /// # Errors
    /// A file is damaged, or has no valid embeddings, or `visit` fails.
    pub fn scan_embeddings<T: Send, E: From<SavedTableError>>(
        &self,
        kept: &[String],
        compute: impl Fn(Vec<EmbeddingRow>) -> T + Sync,
        mut visit: impl FnMut(T) -> Result<(), E>,
    ) -> Result<(), E> {
        let pieces = self.pieces()?;
        let has_parts = pieces.iter().any(|piece| matches!(piece, Piece::Part(_)));
        let threads_max = if has_parts { THREADS_FOR_PARTS_MAX } else { THREADS_MAX };
        let threads = thread::available_parallelism().map_or(1, NonZero::get).min(threads_max);
        thread::scope(|scope| {
            // Dropping a receiver ends its thread.
            let mut receivers = Vec::new();
            for first in 0..threads {
                let (sender, receiver) = bounded(BATCHES_AHEAD);
                let own = pieces.iter().skip(first).step_by(threads);
                let compute = &compute;
                thread::Builder::new()
                    .spawn_scoped(scope, move || read_pieces(own, kept, compute, &sender))
                    .map_err(|error| self.failure(Fault::Thread(error)))?;
                receivers.push(receiver);
            }
            for receiver in receivers.iter().cycle().take(pieces.len()) {
                while let Some(result) = receiver.recv().expect("a thread ends each piece")? {
                    visit(result)?;
                }
            }
            Ok(())
        })
    }

    fn pieces(&self) -> Result<Vec<Piece<'_>>, SavedTableError> {
        let mut pieces = Vec::new();
        for file in self.files().rev() {
            if is_part(file.file) {
                pieces.push(Piece::Part(file));
                continue;
            }
            let reader = file.read(|reader| Ok(Arc::new(reader)))?;
            for group in 0..reader.row_groups() {
                pieces.push(Piece::RowGroup(file, reader.clone(), group));
            }
        }
        Ok(pieces)
    }
}

fn read_pieces<'a, T>(
    pieces: impl Iterator<Item = &'a Piece<'a>>,
    kept: &[String],
    compute: &impl Fn(Vec<EmbeddingRow>) -> T,
    sender: &Sender<Message<T>>,
) {
    for piece in pieces {
        let ended = piece.read(kept, |rows| sender.send(Ok(Some(compute(rows)))).is_ok());
        let has_failed = ended.is_err();
        if sender.send(ended.map(|()| None)).is_err() || has_failed {
            return;
        }
    }
}

impl Piece<'_> {
    /// Passes each batch of rows to `visit`, for as long as that returns `true`.
    fn read(
        &self,
        kept: &[String],
        mut visit: impl FnMut(Vec<EmbeddingRow>) -> bool,
    ) -> Result<(), SavedTableError> {
        let (file, reader, index, groups) = match self {
            Piece::RowGroup(file, reader, group) => {
                (file, reader.clone(), PartIndex::default(), *group..group + 1)
            }
            Piece::Part(file) => {
                let (reader, index) = file.load()?;
                let groups = 0..reader.row_groups();
                (file, Arc::new(reader), index, groups)
            }
        };
        let mut inputs = index.into_inputs();
        for rows in reader.embeddings(groups, kept).map_err(|error| file.error(error))? {
            let mut rows = rows.map_err(|error| file.error(error))?;
            for (row, (identity, truth)) in rows.iter_mut().zip(&mut inputs) {
                row.identity = Some(identity);
                row.truth = truth;
            }
            if !visit(rows) {
                break;
            }
        }
        Ok(())
    }
}
