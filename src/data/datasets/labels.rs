//! The ground-truth labels of the files in a directory.
//!
//! That directory is the dataset's root. Here, a *split* is a subset such as `train` or `test`.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use dlc_types::Digest;
use dlc_types::outcome::TEXT_MAX;
use dlc_types::source::listing::{FilePart, RelativePath};
use unicode_normalization::UnicodeNormalization;

use crate::image_files::select_images;
use crate::shards::{LabelRow, LabelTable, ShardError};
use crate::source::Source;
use dlc_storage::names::has_image_extension;
use dlc_storage::{EntryKind, FileError, RootError, SourceError, Store, record_progress};

/// The table of labels in a dataset's directory, with the columns `file` and `label`.
pub const LABELS_FILE: &str = "labels.csv";

/// The number of listed files that are examined to decide whether the subdirectories of a dataset
/// are splits such as `train` and `test`, rather than classes.
const EXAMINED_ENTRIES: usize = 1_000;
/// The maximum number of labelled files, each of which takes up to 50 bytes of memory.
const FILES_MAX: usize = 50_000_000;
/// Memory for the distinct labels, each of which needs its text and [`LABEL_OVERHEAD_BYTES`].
const LABELS_BYTES_MAX: usize = 64 << 20;
const LABEL_OVERHEAD_BYTES: usize = 64;

/// Why a [`LABELS_FILE`] cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LabelsError {
    /// The file exists but cannot be read, or the whole dataset is inaccessible.
    #[error("cannot use {LABELS_FILE}: {0}")]
    Unreadable(#[from] SourceError),
    /// The file is no table with the columns `file` and `label`, for this reason.
    #[error(
        "cannot use {LABELS_FILE}: {0}. It needs the columns `file` and `label`. To do without true \
         labels, rename it"
    )]
    Malformed(String),
    /// The label on this line is too long, or has a line break.
    #[error(
        "cannot use {LABELS_FILE}: the label on line {0} must be one line of at most {TEXT_MAX} \
         bytes"
    )]
    InvalidLabel(u64),
    /// No entry names an image.
    #[error(
        "cannot use {LABELS_FILE}, which names none of the images: it has {entry:?}, but the paths \
         must look like {image:?}. Correct them, or rename the file"
    )]
    Unmatched {
        /// The first entry.
        entry: String,
        /// The path of an image.
        image: String,
    },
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

impl From<ShardError> for LabelsError {
    fn from(error: ShardError) -> LabelsError {
        match error {
            ShardError::Read(error) => LabelsError::Unreadable(error),
            error => LabelsError::Malformed(error.to_string()),
        }
    }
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

/// Returns the true labels of the images in `store`.
pub(crate) fn load_labels(store: &Arc<dyn Store>) -> Result<Labels, RootError> {
    match Labels::load(store.clone()) {
        Ok(labels) => Ok(labels),
        Err(LabelsError::Unreadable(SourceError::Root(error))) => Err(error),
        Err(LabelsError::Unreadable(SourceError::File(FileError::Download(cause))))
            if cause.is_transient() =>
        {
            let address = store.path().join(LABELS_FILE).display().to_string();
            Err(RootError::Bucket { address, cause })
        }
        Err(error) => Err(RootError::Dataset(format!("in {}, {error}", store.path().display()))),
    }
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
    /// The file is unusable.
    pub fn load(store: Arc<dyn Store>) -> Result<Labels, LabelsError> {
        let path = RelativePath(LABELS_FILE.as_bytes().into());
        let stamp = match store.stamp(&path) {
            Err(SourceError::File(FileError::Missing | FileError::ObjectMissing)) => {
                let are_splits = LazyLock::new(Box::new(|| has_only_splits(store)) as _);
                return Ok(Labels(Origin::Subdirectories { are_splits }));
            }
            stamp => stamp?,
        };
        let source = Source::new(store.clone(), Arc::default());
        let (labels, first_entry) = match Labels::read(&source, &FilePart::whole(path, stamp))? {
            (labels, Some(first_entry)) => (labels, first_entry),
            (labels, None) => return Ok(labels),
        };
        match labels.find_unmatched_image(store, &first_entry).map_err(SourceError::from)? {
            Some(image) => Err(LabelsError::Unmatched { entry: first_entry, image }),
            None => Ok(labels),
        }
    }

    /// Reads a [`LABELS_FILE`], and also returns its first labelled entry. Other columns are
    /// ignored, and an empty cell is no label.
    fn read(source: &Source, file: &FilePart) -> Result<(Labels, Option<String>), LabelsError> {
        let root = format!("{}/", source.store().path().display());
        let mut first_entry = None;
        let mut files = HashMap::new();
        let mut labels: Vec<Arc<str>> = Vec::new();
        let mut indexes: HashMap<Arc<str>, u32> = HashMap::new();
        let mut labels_bytes = 0;
        let mut table = LabelTable::open(source, file)?;
        while let Some(LabelRow { line, file, label }) = table.next_row()? {
            record_progress();
            if label.len() > TEXT_MAX || label.contains('\n') {
                return Err(LabelsError::InvalidLabel(line));
            }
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
            let path = normalize(file.strip_prefix(&root).unwrap_or(file));
            if files.insert(name_key(&path), index).is_some_and(|old| old != index) {
                return Err(LabelsError::Contradictory { line, file: file.into() });
            }
            first_entry.get_or_insert(path);
        }
        Ok((Labels(Origin::Table { files, labels }), first_entry))
    }

    /// Returns the first image in `store`, if none of its images has a label. They are listed only
    /// if `first_entry` does not exist.
    fn find_unmatched_image(
        &self,
        store: Arc<dyn Store>,
        first_entry: &str,
    ) -> Result<Option<String>, RootError> {
        let is_below = !first_entry.split('/').any(|name| name == "..");
        if is_below && store.stamp(&RelativePath(first_entry.as_bytes().into())).is_ok() {
            return Ok(None);
        }
        let mut first_image = None;
        for entry in select_images(store.clone(), store.preview(None)?) {
            record_progress();
            let entry = entry?;
            let path = entry.path.to_string();
            if self.get(&path).is_some() {
                return Ok(None);
            }
            if matches!(entry.kind, EntryKind::File(..)) {
                first_image.get_or_insert(path);
            }
        }
        Ok(first_image)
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
                files.get(&name_key(key)).map(|index| labels[*index as usize].to_string())
            }
        }
    }

    /// Returns whether `path` would have given the labels, if its name were in lower case.
    pub(crate) fn has_overlooked(&self, path: &RelativePath) -> bool {
        matches!(self.0, Origin::Subdirectories { .. })
            && path.0.eq_ignore_ascii_case(LABELS_FILE.as_bytes())
    }

    /// Returns the number of files that the [`LABELS_FILE`] gives a label, or 0 if there is none.
    pub fn table_length(&self) -> u64 {
        if let Origin::Table { files, .. } = &self.0 { files.len() as u64 } else { 0 }
    }
}

/// Returns the key of `path`, which is the same for both Unicode forms of its accents, for the
/// separators of Windows, and with spaces around the path.
fn name_key(path: &str) -> PathKey {
    let path = path.trim().replace('\\', "/");
    path_key(&if path.is_ascii() { path } else { path.nfc().collect() })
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
fn normalize(path: &str) -> String {
    let names = path.split(['/', '\\']).filter(|name| !matches!(*name, "" | "."));
    Vec::from_iter(names).join("/")
}
