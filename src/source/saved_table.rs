//! Reads a table of results without a cluster: a single file or a directory of parts, on this
//! machine or in a bucket.

pub(crate) mod files;
mod manifest;

use std::io;
use std::path::Path;
use std::sync::Arc;

use dlc_protocol::encoding::json::{self, JsonKind};
use dlc_protocol::parts::DestinationFile;
use dlc_protocol::results::VanishedWarning;
use dlc_protocol::source::address::is_in_bucket;
use dlc_protocol::source::listing::{ByteRange, FilePart, RelativePath};
use dlc_sink::part::{DamagedPart, PART_BYTES_MAX, PartIndex};
use dlc_table::{ReadError, TableFile, TableFormat, TableReader};

use self::files::{OpenError, TableFiles};
use self::manifest::Manifest;
use crate::directory::Root;
use crate::error::SourceError;
use crate::store::Store;

/// A table of results cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the table {path}: {fault}")]
pub struct SavedTableError {
    /// The table as the user has named it, or the file in it that is at fault.
    path: String,
    fault: Box<Fault>,
}

#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("{0}: restore it, or delete it and run `infer` again")]
    Damaged(DamagedPart),
    #[error(
        "it has no Parquet files, and subdirectories are not searched: name the file or the \
         directory that `infer --out` wrote"
    )]
    NoFiles,
}

/// What a table records about the job that has written it. CSV and JSON Lines record nothing.
#[derive(Debug, Default)]
pub struct RecordedJob {
    /// The name of the model.
    pub model: Option<String>,
    /// The digest of the model's files.
    pub digest: Option<String>,
    /// The classes of the model.
    pub classes: Option<Vec<String>>,
    /// The value of `--threshold`.
    pub threshold: Option<f32>,
    /// The number of rows that a completed run has left in a directory.
    pub rows: Option<u64>,
    /// Whether the job is still running, was cancelled or has failed.
    pub is_unfinished: bool,
    /// Whether `--allow-change model` has continued the table.
    pub has_earlier_models: bool,
    /// Whether a directory has parts, but no manifest that says whether they are all.
    pub lacks_manifest: bool,
    /// The warning of the results of vanished inputs that the last run has left.
    pub vanished: Option<VanishedWarning>,
}

/// An open table of results. All its methods may block.
pub struct SavedTable {
    /// The table, as the user has named it.
    name: String,
    /// The files, of which there is at least one.
    files: TableFiles,
}

impl SavedTable {
    /// Lists the files of the table `name`, and verifies the digests of its parts.
    ///
    /// # Errors
    /// The table is missing or inaccessible, has no files, or has a damaged or missing part.
    pub fn open(name: &str) -> Result<SavedTable, SavedTableError> {
        let failed = |fault: Fault| SavedTableError { path: name.into(), fault: fault.into() };
        let files = TableFiles::open(name).map_err(|error| failed(error.into()))?;
        if files.files.is_empty() {
            return Err(failed(Fault::NoFiles));
        }
        let table = SavedTable { name: name.into(), files };
        for file in &table.files.files {
            verify(&*table.files.store, file).map_err(|fault| table.error(&file.path, fault))?;
        }
        Ok(table)
    }

    /// Returns the warning of the results of vanished inputs in the local `directory`, if that is a
    /// table with such results.
    pub fn vanished_warning(directory: &Path) -> Option<VanishedWarning> {
        Manifest::read(&Root::local(directory).ok()?).ok()??.vanished_warning()
    }

    /// Returns what the newest file and the manifest say about the table's job.
    ///
    /// # Errors
    /// The newest file is unreadable or malformed.
    pub fn recorded_job(&self) -> Result<RecordedJob, SavedTableError> {
        let metadata = self.newest().read(|reader| Ok(reader.metadata().clone()))?;
        let classes = metadata.get("dlc.labels");
        let mut job = RecordedJob {
            model: metadata.get("model").cloned(),
            digest: metadata.get("digest").cloned(),
            classes: classes.and_then(|list| json::parse(list.as_bytes(), JsonKind::Settings).ok()),
            threshold: metadata.get("threshold").and_then(|text| text.parse().ok()),
            is_unfinished: metadata.get("complete").is_some_and(|text| text == "false"),
            ..RecordedJob::default()
        };
        let Some(manifest) = &self.files.manifest else {
            job.lacks_manifest = self.files.is_directory && self.files.files.iter().any(is_part);
            return Ok(job);
        };
        job.threshold = manifest.options.threshold.as_ref().and_then(|text| text.parse().ok());
        job.rows = manifest.rows;
        job.is_unfinished = !manifest.complete;
        job.has_earlier_models = !manifest.earlier_models.is_empty();
        job.vanished = manifest.vanished_warning();
        Ok(job)
    }

    /// Returns when the table was last written, in milliseconds since 1970. Returns `None` for a
    /// table in a bucket, whose listing keeps no times.
    pub fn modified_ms(&self) -> Option<i64> {
        if is_in_bucket(&self.name) {
            return None;
        }
        self.files.files.iter().map(|file| file.stamp.revision).max()
    }

    /// Iterates over the table's files. Newer parts come first, because their rows replace the rows
    /// of older parts.
    pub fn files(&self) -> impl Iterator<Item = SavedFile<'_>> {
        self.files.files.iter().rev().map(|file| SavedFile { table: self, file })
    }

    /// Returns the first of [`SavedTable::files`].
    pub fn newest(&self) -> SavedFile<'_> {
        self.files().next().expect("`open` refuses a table without files")
    }

    fn error(&self, file: &RelativePath, fault: Fault) -> SavedTableError {
        let mut path = self.name.clone();
        if self.files.is_directory {
            path = format!("{}/{file}", path.trim_end_matches('/'));
        }
        SavedTableError { path, fault: fault.into() }
    }
}

/// One file of a [`SavedTable`].
pub struct SavedFile<'a> {
    table: &'a SavedTable,
    file: &'a FilePart,
}

impl SavedFile<'_> {
    /// Opens the file, and passes it to `read`.
    ///
    /// # Errors
    /// The file is unreadable or malformed, or `read` fails.
    pub fn read<T>(
        &self,
        read: impl FnOnce(TableReader) -> Result<T, ReadError>,
    ) -> Result<T, SavedTableError> {
        let store = Arc::clone(&self.table.files.store);
        let file = self.file.clone();
        let format = TableFormat::of_path(file.path.as_path()).unwrap_or(TableFormat::Parquet);
        let content = TableFile::new(file.stamp.bytes, move |ByteRange { offset, length }| {
            store.read(&file.part(offset, length)).map_err(io::Error::other)
        });
        TableReader::open(content, format).and_then(read).map_err(|error| self.error(error))
    }

    /// Adds the file's name to an `error` of its reader.
    pub fn error(&self, error: ReadError) -> SavedTableError {
        self.table.error(&self.file.path, error.into())
    }
}

fn is_part(file: &FilePart) -> bool {
    matches!(DestinationFile::parse(&file.path.to_string()), Some(DestinationFile::Part(_)))
}

/// Checks the digest of `file` if it is a part, because its Parquet pages have no checksums.
fn verify(store: &dyn Store, file: &FilePart) -> Result<(), Fault> {
    if !is_part(file) {
        return Ok(());
    }
    match PartIndex::of_file(&store.read_whole(&file.path, PART_BYTES_MAX)?) {
        // A part that another program has rewritten is an ordinary Parquet file.
        Ok(_) | Err(DamagedPart::NoIndex) => Ok(()),
        Err(damage) => Err(Fault::Damaged(damage)),
    }
}
