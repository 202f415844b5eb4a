//! Reads a table of results without a cluster: a single file or a directory of parts, on this
//! machine or in a bucket.

mod embeddings;
pub(crate) mod files;
mod manifest;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use dlc_rows::{ReadError, Schema, TableFile, TableFormat, TableReader};
use dlc_tables::part::{DamagedPart, PART_BYTES_MAX, PartIndex};
use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::parts::{DestinationFile, Identity, VanishedWarning};
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::{ByteRange, FilePart, RelativePath};

use self::files::{OpenError, TableFiles};
pub(crate) use self::manifest::BYTES_MAX as MANIFEST_BYTES_MAX;
use self::manifest::{EarlierModel, Manifest, Options};
use crate::Source;
use dlc_storage::{Root, SourceError};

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
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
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
    /// The start of the prompt.
    pub prompt: Option<String>,
    /// The highest `--threshold` of any run.
    pub threshold: Option<f32>,
    /// The value of `--classes`.
    pub kept_classes: Vec<String>,
    /// The value of `--output`.
    pub output: Vec<String>,
    /// Whether the column `embedding` may have vectors that the recorded model does not give:
    /// `--keep` has copied it from the dataset, or an earlier run had another `--output`.
    pub has_other_embeddings: bool,
    /// Whether `--append` has added the rows of another dataset, which may repeat a name.
    pub has_several_datasets: bool,
    /// Whether the files say that none of their images is a link to another. Parts never say so.
    pub is_without_links: bool,
    /// Whether the table has `--append`, so that it may outlive its inputs.
    pub is_appending: bool,
    /// The dataset of a directory's latest run. A stranger may have chosen it.
    pub dataset: Option<String>,
    /// The value of `--column`, if [`RecordedJob::dataset`] is known.
    pub column: Option<String>,
    /// The number of rows that a completed run has left in a directory.
    pub rows: Option<u64>,
    /// Whether the job is still running, was cancelled or has failed.
    pub is_unfinished: bool,
    /// Whether `--allow-change model` has continued the table.
    pub has_earlier_models: bool,
    /// Whether the rows are known to be of several models, or of several sets of labels or tiles.
    pub is_mixed: bool,
    /// Whether a file has more rows than its metadata says, which thus describes only some rows.
    pub is_concatenated: bool,
    /// Whether a single file is too old to record `--output` and `--keep embedding`.
    pub lacks_options: bool,
    /// Whether a directory has parts, but no manifest that says whether they are all.
    pub lacks_manifest: bool,
    /// The warning of the results of vanished inputs that the last run has left.
    pub vanished: Option<VanishedWarning>,
}

impl RecordedJob {
    /// Returns [`RecordedJob::dataset`], unless that was a list on standard input.
    pub fn lasting_dataset(&self) -> Option<&str> {
        self.dataset.as_deref().filter(|dataset| *dataset != "-")
    }
}

/// What has become of the shards from which the rows of a table come.
pub enum Shards {
    /// The rows are not known to come from shards.
    None,
    /// No readable shard has changed, so the true labels that the table records are current.
    Unchanged,
    /// This shard has changed, and perhaps others.
    Changed(RelativePath),
}

/// An open table of results. All its methods may block.
pub struct SavedTable {
    /// The table, as the user has named it.
    name: String,
    /// The files, of which there is at least one.
    files: TableFiles,
}

impl SavedTable {
    /// Lists the files of the table `name`.
    ///
    /// # Errors
    /// The table is missing or inaccessible, has no files, or lacks a part.
    pub fn open(name: &str) -> Result<SavedTable, SavedTableError> {
        let failed = |fault: Fault| SavedTableError { path: name.into(), fault: fault.into() };
        let files = TableFiles::open(name).map_err(|error| failed(error.into()))?;
        if files.files.is_empty() {
            return Err(failed(Fault::NoFiles));
        }
        Ok(SavedTable { name: name.into(), files })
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
        // A damaged footer would otherwise be reported without its remedy.
        let metadata = self.newest().load()?.0.metadata().clone();
        let list_of =
            |key: &str| json::parse(metadata.get(key)?.as_bytes(), JsonKind::Settings).ok();
        let says_no_links = |metadata: &BTreeMap<String, String>| {
            metadata.get("links").is_some_and(|text| text == "false")
        };
        let mut job = RecordedJob {
            model: metadata.get("model").cloned(),
            digest: metadata.get("digest").cloned(),
            prompt: metadata.get("prompt").cloned(),
            classes: list_of("dlc.labels"),
            kept_classes: list_of("classes").unwrap_or_default(),
            output: Vec::from_iter(metadata.get("output").cloned()),
            has_other_embeddings: metadata.contains_key("kept_embedding"),
            threshold: metadata.get("threshold").and_then(|text| text.parse().ok()),
            is_unfinished: metadata.get("complete").is_some_and(|text| text == "false"),
            is_mixed: metadata.contains_key("mixed"),
            is_without_links: says_no_links(&metadata),
            vanished: metadata
                .get("vanished")
                .and_then(|text| VanishedWarning::new(text.parse().ok()?)),
            ..RecordedJob::default()
        };
        for file in self.files().filter(|file| !is_part(file.file)) {
            file.read(|reader| {
                job.is_concatenated |= reader.is_concatenated();
                job.is_without_links &= says_no_links(reader.metadata());
                job.lacks_options |= reader.dlc_version().is_some_and(lacks_options);
                Ok(())
            })?;
        }
        let Some(manifest) = &self.files.manifest else {
            job.lacks_manifest = self.files.is_directory && self.files.files.iter().any(is_part);
            return Ok(job);
        };
        let runs = manifest.earlier_models.iter().map(|earlier| &earlier.options);
        let thresholds = runs.chain([&manifest.options]).filter_map(|run| run.threshold.as_ref());
        job.threshold = thresholds.filter_map(|text| text.parse().ok()).reduce(f32::max);
        job.kept_classes = manifest.options.classes.clone();
        job.output = manifest.options.output.clone();
        let Options { embeddings, keep, output, .. } = &manifest.options;
        job.has_other_embeddings = !embeddings && keep.iter().any(|name| name == "embedding")
            || manifest.earlier_models.iter().any(|earlier| earlier.options.output != *output);
        job.dataset = manifest.dataset.clone();
        job.is_appending = manifest.append;
        job.has_several_datasets = manifest.has_several_datasets;
        job.column = manifest.options.column.clone();
        job.rows = manifest.rows;
        job.is_unfinished = !manifest.complete;
        job.has_earlier_models = !manifest.earlier_models.is_empty();
        job.is_mixed = manifest.earlier_models.iter().any(|EarlierModel { options }| {
            options.labels != manifest.options.labels || options.tile != manifest.options.tile
        });
        job.vanished = manifest.vanished_warning();
        Ok(job)
    }

    /// Compares the shards from which the rows come with those that `source` has now.
    ///
    /// # Errors
    /// A part is unreadable or damaged.
    pub fn compare_shards(&self, source: &Source) -> Result<Shards, SavedTableError> {
        let mut revisions = BTreeMap::new();
        for file in self.files() {
            for (input, _) in file.load()?.1.into_inputs() {
                if input.kind.is_member() {
                    revisions.entry(input.key).or_insert(input.revision);
                } else if !input.kind.is_fault() {
                    return Ok(Shards::None);
                }
            }
        }
        if revisions.is_empty() {
            return Ok(Shards::None);
        }
        let Ok(source) = source.clone().detect_format() else { return Ok(Shards::Unchanged) };
        for shard in source.files().into_iter().flatten().flatten() {
            let Identity { key, revision, .. } = Identity::of_shard(&shard.path.0, shard.stamp);
            if revisions.get(&key).is_some_and(|recorded| *recorded != revision) {
                return Ok(Shards::Changed(shard.path));
            }
        }
        Ok(Shards::Unchanged)
    }

    /// Returns the column `file` of up to `count` rows.
    ///
    /// # Errors
    /// The newest file is unreadable or malformed.
    pub fn sample_names(&self, count: usize) -> Result<Vec<String>, SavedTableError> {
        let schema = Schema::new(Vec::new());
        self.newest()
            .read(|reader| reader.rows(&schema)?.take(count).map(|row| Ok(row?.file)).collect())
    }

    /// Returns whether the table is a directory, and not a single file.
    pub fn is_directory(&self) -> bool {
        self.files.is_directory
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
    pub fn files(&self) -> impl DoubleEndedIterator<Item = SavedFile<'_>> {
        self.files.files.iter().rev().map(|file| SavedFile { table: self, file })
    }

    /// Returns the first of [`SavedTable::files`].
    pub fn newest(&self) -> SavedFile<'_> {
        self.files().next().expect("`open` refuses a table without files")
    }

    fn failure(&self, fault: Fault) -> SavedTableError {
        SavedTableError { path: self.name.clone(), fault: fault.into() }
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
#[derive(Clone, Copy)]
pub struct SavedFile<'a> {
    table: &'a SavedTable,
    file: &'a FilePart,
}

impl SavedFile<'_> {
    /// Opens the file, and passes it to `read`. This does not verify a part, so a caller that reads
    /// results must use [`SavedFile::load`].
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

    /// Opens the file. For a part, it also verifies the digest, because Parquet's pages have no
    /// checksums, and returns the part's index.
    ///
    /// # Errors
    /// The file is unreadable, malformed or damaged.
    pub fn load(&self) -> Result<(TableReader, PartIndex), SavedTableError> {
        if !is_part(self.file) {
            return Ok((self.read(Ok)?, PartIndex::default()));
        }
        let failed = |fault| self.table.error(&self.file.path, fault);
        let content = self.table.files.store.read_whole(&self.file.path, PART_BYTES_MAX);
        let content = content.map_err(|error| failed(error.into()))?;
        let index = match PartIndex::of_file(&content) {
            Ok(index) => index,
            // A part that another program has rewritten is an ordinary Parquet file.
            Err(DamagedPart::NoIndex) => PartIndex::default(),
            Err(damage) => return Err(failed(Fault::Damaged(damage))),
        };
        let reader = TableReader::open(TableFile::in_memory(content), TableFormat::Parquet);
        Ok((reader.map_err(|error| self.error(error))?, index))
    }

    /// Adds the file's name to an `error` of its reader.
    pub fn error(&self, error: ReadError) -> SavedTableError {
        self.table.error(&self.file.path, error.into())
    }
}

/// Returns whether this `version` of dlc is older than 0.5.
fn lacks_options(version: &str) -> bool {
    matches!(version.as_bytes(), [b'0', b'.', b'0'..=b'4', b'.', ..])
}

fn is_part(file: &FilePart) -> bool {
    matches!(DestinationFile::parse(&file.path.to_string()), Some(DestinationFile::Part(_)))
}
