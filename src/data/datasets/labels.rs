//! The ground-truth labels of the files in a directory.
//!
//! That directory is the dataset's root. Here, a *split* is a subset such as `train` or `test`.

use std::collections::HashMap;
use std::io::{Read, Take};
use std::sync::{Arc, LazyLock};

use dlc_rows::FormulaEscape;
use dlc_types::Digest;
use dlc_types::outcome::TEXT_MAX;
use dlc_types::source::listing::{FilePart, RelativePath};

use dlc_storage::names::has_image_extension;
use dlc_storage::{FileError, FileReader, SourceError, Store};

/// The table of labels in a dataset's directory, with the columns `file` and `label`.
pub const LABELS_FILE: &str = "labels.csv";

/// The number of listed files that are examined to decide whether the subdirectories of a dataset
/// are splits such as `train` and `test`, rather than classes.
const EXAMINED_ENTRIES: usize = 1_000;
/// The maximum size of a CSV record. This bounds the parser's memory, which is 8 bytes per field.
const RECORD_BYTES_MAX: u64 = 2 << 20;
/// The maximum number of labelled files, each of which takes up to 50 bytes of memory.
const FILES_MAX: usize = 50_000_000;
/// Memory for the distinct labels, each of which needs its text and [`LABEL_OVERHEAD_BYTES`].
const LABELS_BYTES_MAX: usize = 64 << 20;
const LABEL_OVERHEAD_BYTES: usize = 64;

/// Why a [`LABELS_FILE`] cannot be used. The dataset then has no labels.
#[derive(Debug, thiserror::Error)]
pub enum LabelsError {
    /// The file exists but cannot be read, or the whole dataset is inaccessible.
    #[error("cannot use {LABELS_FILE}: {0}")]
    Unreadable(#[from] SourceError),
    /// The file is not valid CSV.
    #[error("cannot use {LABELS_FILE}: {0}")]
    Malformed(#[from] csv::Error),
    /// The file's header lacks this column.
    #[error("cannot use {LABELS_FILE}, which has no column {0:?}: its header must be file,label")]
    MissingColumn(&'static str),
    /// The label on this line is not UTF-8, is too long, or has a line break, as after an unclosed
    /// quote.
    #[error(
        "cannot use {LABELS_FILE}: the label on line {0} must be one line of UTF-8, of at most \
         {TEXT_MAX} bytes"
    )]
    InvalidLabel(u64),
    /// The record that begins on this line is too long.
    #[error(
        "cannot use {LABELS_FILE}: the record on line {0} is longer than {limit} MiB: check its \
         quotes, or remove other columns",
        limit = RECORD_BYTES_MAX >> 20
    )]
    LongRecord(u64),
    /// From this line on, the table would need too much memory.
    #[error(
        "cannot use {LABELS_FILE}, which has too many files or distinct labels from line {0} on: \
         split the dataset"
    )]
    TooLarge(u64),
    /// A file has two different labels.
    #[error(
        "cannot use {LABELS_FILE}: line {line} gives {file} a second label: remove one of them"
    )]
    Contradictory {
        /// The line of the second label.
        line: u64,
        /// The file.
        file: String,
    },
}

/// The labels of a dataset. The default is none.
#[derive(Debug, Default)]
pub struct Labels(Origin);

/// Where the labels of a dataset come from.
#[derive(Debug, Default)]
enum Origin {
    #[default]
    Nowhere,
    Subdirectories {
        /// Whether the subdirectories of the root are dataset splits rather than classes. Finding
        /// out lists the root, so this is evaluated only for a subdirectory with the name of a
        /// split.
        are_splits: LazyLock<bool, Box<dyn FnOnce() -> bool + Send>>,
    },
    Table {
        /// The label of each file, as an index into `labels`.
        files: HashMap<PathKey, u32>,
        labels: Vec<Arc<str>>,
    },
}

/// The start of a path's digest. For ten million files, the paths themselves would take a gigabyte.
pub(crate) type PathKey = [u8; 16];

pub(crate) fn path_key(path: &str) -> PathKey {
    let digest = Digest::of(path.as_bytes());
    std::array::from_fn(|index| digest.0[index])
}

impl Labels {
    /// Reads the [`LABELS_FILE`] in `store`. Without one, a file's label is the directory `CLASS`
    /// in its path, which is `CLASS/...` or `SPLIT/CLASS/...`.
    ///
    /// # Errors
    /// The file is unusable. Callers report that, and continue with [`Labels::default`].
    pub fn load(store: Arc<dyn Store>) -> Result<Labels, LabelsError> {
        let path = RelativePath(LABELS_FILE.as_bytes().into());
        let stamp = match store.stamp(&path) {
            Err(SourceError::File(FileError::Missing | FileError::ObjectMissing)) => {
                let are_splits = LazyLock::new(Box::new(|| has_only_splits(store)) as _);
                return Ok(Labels(Origin::Subdirectories { are_splits }));
            }
            stamp => stamp?,
        };
        let labels = Labels::parse(FileReader::new(store, FilePart::whole(path, stamp)));
        if let Err(LabelsError::Malformed(error)) = &labels
            && let csv::ErrorKind::Io(error) = error.kind()
            && let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref())
        {
            return Err(LabelsError::Unreadable(SourceError::clone(cause)));
        }
        labels
    }

    /// Parses the content of a [`LABELS_FILE`]. Other columns are ignored, and an empty cell is no
    /// label.
    ///
    /// # Errors
    /// The table is malformed, lacks a column, contradicts itself, or exceeds a limit.
    pub fn parse(table: impl Read) -> Result<Labels, LabelsError> {
        // `read_record` sets a new limit for each record.
        let mut reader = csv::ReaderBuilder::new().has_headers(false).from_reader(table.take(0));
        let mut header = csv::ByteRecord::new();
        read_record(&mut reader, &mut header)?;
        let column = |name: &'static str| {
            let is_it = |cell: &[u8]| cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes());
            header.iter().position(is_it).ok_or(LabelsError::MissingColumn(name))
        };
        let file_column = column("file")?;
        let label_column = column("label")?;
        let mut files = HashMap::new();
        let mut labels: Vec<Arc<str>> = Vec::new();
        let mut indexes: HashMap<Arc<str>, u32> = HashMap::new();
        let mut labels_bytes = 0;
        let mut record = csv::ByteRecord::new();
        while read_record(&mut reader, &mut record)? {
            let line = record.position().map_or(0, csv::Position::line);
            let file = &record[file_column];
            let label = str::from_utf8(&record[label_column]).ok().map(str::trim);
            let label = label.filter(|label| label.len() <= TEXT_MAX && !label.contains('\n'));
            let label = FormulaEscape::Text.undo(label.ok_or(LabelsError::InvalidLabel(line))?);
            if label.is_empty() || file.is_empty() {
                continue;
            }
            let index = *indexes.entry(label.into()).or_insert_with_key(|label| {
                labels_bytes += label.len() + LABEL_OVERHEAD_BYTES;
                labels.push(label.clone());
                labels.len() as u32 - 1
            });
            if labels_bytes > LABELS_BYTES_MAX || files.len() == FILES_MAX {
                return Err(LabelsError::TooLarge(line));
            }
            if files.insert(path_key(&normalize(file)), index).is_some_and(|old| old != index) {
                let file = String::from_utf8_lossy(file).into();
                return Err(LabelsError::Contradictory { line, file });
            }
        }
        Ok(Labels(Origin::Table { files, labels }))
    }

    /// Returns the label of the input whose path in the dataset is `key`, if it has one.
    pub fn get(&self, key: &str) -> Option<String> {
        match &self.0 {
            Origin::Nowhere => None,
            Origin::Subdirectories { are_splits } => {
                let (first, rest) = key.split_once('/')?;
                if Split::of(first).is_none() || !**are_splits {
                    return Some(first.into());
                }
                match rest.split_once('/') {
                    Some((class, _)) => Some(class.into()),
                    // A file directly in `test/` is unlabelled. A training split would have class
                    // directories, so a file directly in `train/` is probably a picture of a train.
                    None => first.eq_ignore_ascii_case("train").then(|| first.into()),
                }
            }
            Origin::Table { files, labels } => {
                files.get(&path_key(key)).map(|index| labels[*index as usize].to_string())
            }
        }
    }

    /// Returns the number of files that the [`LABELS_FILE`] gives a label, or 0 if there is none.
    pub fn table_length(&self) -> u64 {
        if let Origin::Table { files, .. } = &self.0 { files.len() as u64 } else { 0 }
    }
}

/// Reads a record of up to about [`RECORD_BYTES_MAX`]. Returns `false` at the end of the table.
fn read_record(
    reader: &mut csv::Reader<Take<impl Read>>,
    record: &mut csv::ByteRecord,
) -> Result<bool, LabelsError> {
    let line = reader.position().line();
    reader.get_mut().set_limit(RECORD_BYTES_MAX);
    let result = reader.read_byte_record(record);
    if reader.get_ref().limit() == 0 { Err(LabelsError::LongRecord(line)) } else { Ok(result?) }
}

/// A part of a dataset in the layout `SPLIT/CLASS/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// The split on which models are trained.
    Training,
    /// A split that is held out for evaluation.
    Test,
}

impl Split {
    /// Recognizes a directory's `name` such as `train`, `Validation`, `val2017` or `seg_test`.
    pub fn of(name: &str) -> Option<Split> {
        // Whole words only: "festival" and "devices" are not splits.
        let mut words = name.split(|letter: char| !letter.is_alphabetic());
        words.find_map(|word| match word.to_ascii_lowercase().as_str() {
            "extra" | "train" | "training" | "trainset" => Some(Split::Training),
            "dev" | "eval" | "evaluation" | "holdout" | "test" | "testing" | "testset" | "val"
            | "valid" | "validation" => Some(Split::Test),
            _ => None,
        })
    }
}

/// Returns whether the first images of `store` are all in the root or in subdirectories named after
/// dataset splits, such as `train` and `test`. Beside a directory such as `bus`, `train` is a class
/// instead. Errors are ignored here, because the listing of the inputs reports them.
fn has_only_splits(store: Arc<dyn Store>) -> bool {
    let entries = store.preview(None).into_iter().flatten().map_while(Result::ok);
    let paths = entries.take(EXAMINED_ENTRIES).map(|entry| entry.path);
    let mut images = paths.filter(|path| has_image_extension(path.as_path()));
    images.all(|path| {
        path.to_string().split_once('/').is_none_or(|(first, _)| Split::of(first).is_some())
    })
}

/// Returns whether [`Labels::load`] reads `path`, which therefore does not count as skipped.
pub fn is_labels_file(path: &RelativePath) -> bool {
    *path.0 == *LABELS_FILE.as_bytes()
}

/// Returns `path` as the listing names it, without `./` and repeated slashes.
fn normalize(path: &[u8]) -> String {
    let names = path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
    RelativePath(names.collect::<Vec<_>>().join(&b'/').into()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_record_is_refused() {
        for (start, line) in [("file,label", 1), ("file,label\na,b", 2), ("file,label\na,\"", 2)] {
            let parsed = Labels::parse(start.as_bytes().chain(std::io::repeat(b',')));
            assert!(matches!(parsed, Err(LabelsError::LongRecord(found)) if found == line));
        }
    }
}
