//! The labelled images from which a linear probe learns.
//!
//! The classes are the same true labels that any job over the dataset gets, so `evaluate` later
//! compares the same names.

use std::collections::{BTreeMap, BTreeSet};

use dlc_model::manifest::{InvalidLabel, check_label};
use dlc_source::Split;
use dlc_util::terminal::counted;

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
        "its classes are {0:?}, but at least 2 are needed: name a directory with one subdirectory \
         per class"
    )]
    TooFewClasses(Vec<String>),
    #[error(
        "the class {class:?} has {} for training, but at least {IMAGES_MIN} are needed: add some, \
         or remove its directory",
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
    /// Returns the image's split, training or test, from the name of its top-level directory.
    pub fn split(&self) -> Split {
        match self.file.split_once('/') {
            // A directory that names the class is not a split, even with a name such as "test
            // tube".
            Some((first, _)) if first != self.truth => Split::of(first).unwrap_or(Split::Training),
            _ => Split::Training,
        }
    }
}

/// Labelled images that have been checked to be sufficient for training a linear probe.
#[non_exhaustive]
pub struct Examples {
    /// The distinct true labels, sorted.
    pub classes: Vec<String>,
    /// The labelled images. All their embeddings have the same length.
    pub images: Vec<Example>,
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
        match find_classes(&images, expected) {
            Ok(classes) => Ok(Examples { classes, images }),
            Err(problem) => Err(ExamplesError { dataset: dataset.into(), problem }),
        }
    }

    /// Returns the position in `classes` of the true label of `images[image]`.
    pub(super) fn class_of(&self, image: usize) -> usize {
        self.classes.binary_search(&self.images[image].truth).expect("each true label is a class")
    }
}

fn find_classes(images: &[Example], expected: &BTreeSet<String>) -> Result<Vec<String>, Problem> {
    let mut counts: BTreeMap<&str, u64> =
        expected.iter().map(|class| (class.as_str(), 0)).collect();
    for image in images {
        *counts.entry(&image.truth).or_default() += u64::from(image.split() == Split::Training);
    }
    let classes = Vec::from_iter(counts.keys().map(|class| class.to_string()));
    if classes.len() < 2 {
        return Err(Problem::TooFewClasses(classes));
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
