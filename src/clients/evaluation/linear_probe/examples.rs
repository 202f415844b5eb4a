//! The labelled images from which a linear probe learns.
//!
//! The classes are the same true labels that any job over the dataset gets, so `evaluate` later
//! compares the same names.

use std::collections::{BTreeMap, BTreeSet};

use dlc_datasets::Split;
use dlc_model::manifest::{InvalidLabel, check_label};
use dlc_os::terminal::counted;
use dlc_types::source::selection::Format;

/// Minimum number of training images per class.
const IMAGES_MIN: u64 = 5;

/// Why a linear probe cannot be trained on a dataset.
#[derive(Debug, thiserror::Error)]
#[error("cannot train on {dataset}: {problem}")]
pub struct ExamplesError {
    dataset: String,
    problem: Problem,
}

#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error(transparent)]
    Label(#[from] InvalidLabel),
    #[error(
        "none of its images has a true label: use one subdirectory per class, a labels.csv, a \
         column `label` in Parquet files or lists, or `.cls` members in tar shards. The predictions \
         in a table of results do not count"
    )]
    NoLabels,
    #[error("its only class is {0:?}, but at least 2 are needed: add images of another class")]
    OneClass(String),
    #[error(
        "the class {class:?} has {} for training, but at least {IMAGES_MIN} are needed: add some, \
         or remove the class",
        counted(*.count, "usable image")
    )]
    TooFewImages { class: String, count: u64 },
    #[error("its subdirectories {0:?} mix splits and classes: move those out that are no splits")]
    SplitsAmongClasses(Vec<String>),
    #[error("the embeddings of its images differ in length: choose another --model")]
    Dimensions,
}

/// An image with its ground truth.
pub struct Example {
    /// The image's name, from the column `file`.
    pub file: String,
    /// The image's true label.
    pub truth: String,
    /// The image's embedding, of unit length. Empty while only the layout of a dataset is checked.
    pub embedding: Vec<f32>,
}

impl Example {
    /// Returns the image's split, training or test. The path of its shard decides, as in
    /// `data/test-00000.parquet#7`, or else the name of its top-level directory.
    fn split(&self) -> Split {
        if let Some(shard) = self.shard() {
            return shard.rsplit('/').find_map(Split::of).unwrap_or(Split::Training);
        }
        match self.file.split_once('/') {
            // A directory that names the class is not a split, even with a name such as "test
            // tube".
            Some((first, _)) if first != self.truth => Split::of(first).unwrap_or(Split::Training),
            _ => Split::Training,
        }
    }

    /// Returns the path of the image's shard, if `file` is `SHARD/MEMBER` or `SHARD#ROW`.
    fn shard(&self) -> Option<&str> {
        let mut paths = self.file.match_indices(['/', '#']).map(|(end, _)| &self.file[..end]);
        paths.find(|path| matches!(Format::of(path), Format::Tar | Format::Parquet))
    }
}

/// Labelled images that have been checked to be sufficient for training a linear probe.
pub struct Examples {
    /// The distinct true labels, sorted.
    pub classes: Vec<String>,
    /// The labelled images. All their embeddings have the same length.
    pub images: Vec<Example>,
    /// The indexes of the images on which the probe is not trained.
    pub(super) test_split: BTreeSet<usize>,
}

impl Examples {
    /// Finds and validates the classes of `images`. Each `expected` class needs enough images too,
    /// so a class whose images were all unusable is reported. `dataset` appears in error messages.
    ///
    /// # Errors
    /// There are fewer than two classes, or one has an invalid name or too few training images.
    pub fn new(
        dataset: &str,
        images: Vec<Example>,
        expected: &BTreeSet<String>,
    ) -> Result<Examples, ExamplesError> {
        let test_split = find_test_split(&images);
        match find_classes(&images, &test_split, expected) {
            Ok(classes) => Ok(Examples { classes, images, test_split }),
            Err(problem) => Err(ExamplesError { dataset: dataset.into(), problem }),
        }
    }

    /// Returns the position in `classes` of the true label of `images[image]`.
    pub(super) fn class_of(&self, image: usize) -> usize {
        self.classes.binary_search(&self.images[image].truth).expect("each true label is a class")
    }
}

/// Returns no images if the dataset has only a test split, such as `val.parquet`, because the user
/// then means to train on that split.
fn find_test_split(images: &[Example]) -> BTreeSet<usize> {
    let is_test = |index: &usize| images[*index].split() == Split::Test;
    let test_split = BTreeSet::from_iter((0..images.len()).filter(is_test));
    if test_split.len() == images.len() { BTreeSet::new() } else { test_split }
}

fn find_classes(
    images: &[Example],
    test_split: &BTreeSet<usize>,
    expected: &BTreeSet<String>,
) -> Result<Vec<String>, Problem> {
    let mut counts: BTreeMap<&str, u64> =
        expected.iter().map(|class| (class.as_str(), 0)).collect();
    for (index, image) in images.iter().enumerate() {
        *counts.entry(&image.truth).or_default() += u64::from(!test_split.contains(&index));
    }
    let classes = Vec::from_iter(counts.keys().map(|class| class.to_string()));
    match &classes[..] {
        [] => return Err(Problem::NoLabels),
        [class] => return Err(Problem::OneClass(class.clone())),
        _ => {}
    }
    // If the dataset has a top-level directory that is not a split, such as `unsorted/`, then all
    // top-level directories become class labels, including `train/` and `test/`. Refuse that
    // layout, because the probe would learn to tell the splits apart.
    let is_taken_for_class = |split| {
        let mut nested = images.iter().filter(|image| image.file.matches('/').count() > 1);
        nested.any(|image| {
            image.file.starts_with(&image.truth) && Split::of(&image.truth) == Some(split)
        })
    };
    if is_taken_for_class(Split::Training) && is_taken_for_class(Split::Test) {
        return Err(Problem::SplitsAmongClasses(classes));
    }
    for (class, count) in counts {
        check_label(class)?;
        if count < IMAGES_MIN {
            return Err(Problem::TooFewImages { class: class.into(), count });
        }
    }
    if images.iter().any(|image| image.embedding.len() != images[0].embedding.len()) {
        return Err(Problem::Dimensions);
    }
    Ok(classes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_of_a_shard_names_its_split() {
        for (file, split) in [
            ("data/test-00000-of-00001.parquet#7", Split::Test),
            ("default/validation/0000.parquet#7.1", Split::Test),
            ("shards/val-000.tar.gz/a.jpg", Split::Test),
            ("test-run/train-000.tar/test/a.jpg", Split::Training),
            ("photos.parquet#7", Split::Training),
            ("cat/test#1.jpg", Split::Training),
        ] {
            let example = Example { file: file.into(), truth: "cat".into(), embedding: Vec::new() };
            assert_eq!(example.split(), split, "{file}");
        }
    }
}
