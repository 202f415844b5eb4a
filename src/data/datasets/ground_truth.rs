//! The inputs of a dataset with their true labels, for matching with the rows of a table.
//!
//! The dataset is listed as a job would list it, so the inputs have the same keys and labels.
//! Memory grows by 40 bytes per input, because only digests of its key and its address are kept.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use dlc_types::parts::{hash, without_signature};
use dlc_types::source::listing::{Cursor, FilePart, ListedFile, Locator};
use dlc_types::source::selection::Selection;

use crate::labels::{PathKey, path_key};
use crate::listing::Listing;
use crate::shards::list_shard;
use crate::source::Source;
use dlc_storage::{RootError, SourceError};

/// Memory for the distinct labels, each of which needs its text and [`LABEL_OVERHEAD_BYTES`].
const LABELS_BYTES_MAX: usize = 64 << 20;
const LABEL_OVERHEAD_BYTES: usize = 64;
/// The index of the label of an input that has none.
const UNLABELLED: u32 = u32::MAX;
/// The index of the label of an input whose key also names another image with another label.
const AMBIGUOUS: u32 = u32::MAX - 1;

/// Why the true labels of a dataset cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum GroundTruthError {
    /// The dataset cannot be listed.
    #[error(transparent)]
    Root(#[from] RootError),
    /// A shard cannot be read.
    #[error("cannot read a file of the dataset: {0}")]
    Shard(#[from] SourceError),
    /// The distinct labels would need too much memory.
    #[error(
        "the dataset has too many distinct labels: check that they are classes, and not ids or \
         captions"
    )]
    TooManyLabels,
}

/// What is kept of one input.
struct Input {
    key: PathKey,
    /// The absolute path or the address of the image.
    address: PathKey,
    /// An index into [`GroundTruth::labels`], or [`UNLABELLED`] or [`AMBIGUOUS`].
    label: u32,
    /// A hash of where the image is.
    place: u32,
}

/// The inputs of a dataset, and their true labels.
#[derive(Default)]
pub struct GroundTruth {
    /// The inputs, sorted by key. A list may repeat a key.
    inputs: Vec<Input>,
    labels: Vec<Arc<str>>,
    indexes: HashMap<Arc<str>, u32>,
    labels_bytes: usize,
    labelled_inputs: u64,
    labels_csv_entries: u64,
    first_key: Option<String>,
    /// The image file or the shard with the highest revision.
    newest_file: Option<FilePart>,
    selection: Arc<Selection>,
    /// The directory of the dataset.
    root: String,
    /// The directory to which the names of rows are relative, if rows are matched by address.
    root_of_rows: Option<String>,
    has_rows: bool,
}

impl GroundTruth {
    /// Lists `source`, and reports the number of inputs so far to `on_progress`. Shards are read in
    /// full. Call [`GroundTruth::prepare_for`] next. May block.
    ///
    /// # Errors
    /// The dataset, one of its shards or its `labels.csv` cannot be read.
    pub fn list(
        mut source: Source,
        on_progress: impl Fn(u64),
    ) -> Result<GroundTruth, GroundTruthError> {
        let root = source.store().path().to_string_lossy().into_owned();
        let mut truth = GroundTruth { root, ..GroundTruth::default() };
        let mut listing = Listing::new(source.clone(), Cursor::default())?;
        loop {
            let page = listing.next_page()?;
            if let Some(survey) = page.findings.survey {
                truth.labels_csv_entries = survey.labelled_files;
                source = source.selecting(&survey.selection);
            }
            truth.add(page.files)?;
            on_progress(truth.input_count());
            for first in page.findings.shards {
                let mut cursor = Some(first);
                while let Some(start) = cursor {
                    let section = list_shard(&source, &start, &[])?;
                    section.error.map_or(Ok(()), Err)?;
                    truth.add(section.page.files)?;
                    on_progress(truth.input_count());
                    cursor = section.page.findings.next;
                }
            }
            if page.findings.next.is_none() {
                break;
            }
        }
        Ok(GroundTruth { selection: source.selection, ..truth })
    }

    /// Prepares to match the rows of a table, of which `names` are a sample. `root` is the
    /// directory from which the table was computed, if that is known.
    ///
    /// A list may spell the paths of the same images differently. So rows are matched by the
    /// addresses of their images if more of the sample match that way than by their names.
    pub fn prepare_for(mut self, names: &[String], root: Option<&str>) -> GroundTruth {
        let root = root.unwrap_or_default();
        let keys = HashSet::<_>::from_iter(names.iter().map(|name| match_key(name)));
        let addresses = HashSet::<_>::from_iter(names.iter().map(|name| address_key(root, name)));
        let by_name = self.inputs.iter().filter(|input| keys.contains(&input.key));
        let by_address = self.inputs.iter().filter(|input| addresses.contains(&input.address));
        let [by_name, by_address] = [by_name.count(), by_address.count()];
        self.has_rows = by_name + by_address > 0;
        if by_address > by_name {
            self.inputs.iter_mut().for_each(|input| input.key = input.address);
            self.root_of_rows = Some(root.into());
        }
        self.inputs.sort_by_key(|input| input.key);
        mark_ambiguous(&mut self.inputs);
        self
    }

    /// Returns whether any row of the sample belongs to an input.
    pub fn has_rows(&self) -> bool {
        self.has_rows
    }

    /// Returns whether the rows name their images as the dataset does.
    pub fn has_names_of_rows(&self) -> bool {
        self.root_of_rows.is_none()
    }

    fn add(&mut self, inputs: Vec<ListedFile>) -> Result<(), GroundTruthError> {
        for ListedFile { key, truth, locator, .. } in inputs {
            let place = match locator.as_ref().ok().and_then(Locator::url) {
                Some(url) => hash(&without_signature(url)) as u32,
                None => hash(&locator.as_ref().ok()) as u32,
            };
            let address = match &locator {
                Ok(Locator::Address(address)) => match_key(address),
                _ => address_key(&self.root, &key),
            };
            if let Ok(
                Locator::Bytes(file) | Locator::Row { file, .. } | Locator::Compressed { file, .. },
            ) = locator
            {
                let files = self.newest_file.take().into_iter().chain([file]);
                self.newest_file = files.max_by_key(|file| file.stamp.revision);
            }
            self.labelled_inputs += u64::from(truth.is_some());
            let label = truth.map_or(UNLABELLED, |label| self.intern(&label));
            if self.labels_bytes > LABELS_BYTES_MAX {
                return Err(GroundTruthError::TooManyLabels);
            }
            self.inputs.push(Input { key: match_key(&key), address, label, place });
            self.first_key.get_or_insert(key);
        }
        Ok(())
    }

    fn intern(&mut self, label: &str) -> u32 {
        *self.indexes.entry(label.into()).or_insert_with_key(|label| {
            self.labels_bytes += label.len() + LABEL_OVERHEAD_BYTES;
            self.labels.push(label.clone());
            self.labels.len() as u32 - 1
        })
    }

    fn input_count(&self) -> u64 {
        self.inputs.len() as u64
    }

    /// Returns the number of labelled inputs, including files that only `labels.csv` names.
    pub fn labelled(&self) -> u64 {
        self.labelled_inputs.max(self.labels_csv_entries)
    }

    /// Returns the key of the first input, as an example.
    pub fn first_key(&self) -> Option<&str> {
        self.first_key.as_deref()
    }

    /// Returns the image file or the shard that was modified last. The result means nothing for a
    /// dataset in a bucket, whose revisions are not times.
    pub fn newest_file(&self) -> Option<&FilePart> {
        self.newest_file.as_ref()
    }

    /// Returns the selection with the format and the column that the listing has found.
    pub fn selection(&self) -> &Arc<Selection> {
        &self.selection
    }

    /// Begins to match the rows of a table with the inputs.
    pub fn matcher(&self) -> Matcher<'_> {
        Matcher { truth: self, rows: vec![0; self.inputs.len()] }
    }
}

/// Returns what a row and its input have in common. The row of a URL may have an older signature.
fn match_key(key: &str) -> PathKey {
    path_key(&without_signature(key))
}

/// Returns the key of the address that a `name` has, if it is relative to `root`.
fn address_key(root: &str, name: &str) -> PathKey {
    if name.starts_with('/') || name.contains("://") {
        return match_key(name);
    }
    match_key(&format!("{}/{}", root.trim_end_matches('/'), name.trim_start_matches("./")))
}

/// Marks the sorted `inputs` whose rows cannot be told apart, although their labels differ. For
/// example, two lists in different directories may both have the entry `1.jpg`.
fn mark_ambiguous(inputs: &mut [Input]) {
    for namesakes in inputs.chunk_by_mut(|left, right| left.key == right.key) {
        let first = &namesakes[0];
        let has_other_label = namesakes.iter().any(|input| input.label != first.label);
        // The rows of one image have the same prediction, so it does not matter which row gets
        // which label.
        let has_other_image = namesakes.iter().any(|input| input.place != first.place);
        if has_other_label && has_other_image {
            for input in namesakes {
                input.label = AMBIGUOUS;
            }
        }
    }
}

/// Gives each input of a dataset to at most one row.
pub struct Matcher<'a> {
    truth: &'a GroundTruth,
    /// At the position of the first input with each key: the number of rows with that key so far.
    rows: Vec<u32>,
}

/// How a row relates to the inputs of a dataset.
#[derive(Debug, PartialEq, Eq)]
pub enum Match<'a> {
    /// The row belongs to an input, which may have a true label.
    Input(Option<&'a str>),
    /// Each input with the row's key belongs to an earlier row.
    Repeated,
    /// Different images with different labels have the row's key.
    Ambiguous,
    /// No input has the row's key.
    Nothing,
}

impl<'a> Match<'a> {
    /// Takes the label that a table has `recorded` for a row, if its name alone does not tell.
    pub fn or_recorded(self, recorded: Option<&'a str>) -> Match<'a> {
        match self {
            Match::Repeated | Match::Ambiguous => Match::Input(recorded),
            Match::Input(_) | Match::Nothing => self,
        }
    }
}

impl<'a> Matcher<'a> {
    /// Matches the next row, whose column `file` is `key`.
    pub fn match_row(&mut self, key: &str) -> Match<'a> {
        let GroundTruth { inputs, labels, root_of_rows, .. } = self.truth;
        let key = match root_of_rows {
            Some(root) => address_key(root, key),
            None => match_key(key),
        };
        let first = inputs.partition_point(|input| input.key < key);
        let label_at = |position: usize| match inputs.get(position) {
            Some(input) if input.key == key => Some(input.label),
            _ => None,
        };
        if label_at(first).is_none() {
            return Match::Nothing;
        }
        let Some(label) = label_at(first + self.rows[first] as usize) else {
            return Match::Repeated;
        };
        self.rows[first] += 1;
        match label {
            AMBIGUOUS => Match::Ambiguous,
            UNLABELLED => Match::Input(None),
            index => Match::Input(Some(&labels[index as usize])),
        }
    }
}
