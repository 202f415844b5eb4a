//! How the rows of a job compare with the labels of its dataset.

use std::collections::BTreeMap;

use crate::encoding::stored::converted;
use crate::migrations::ClassSampleV1;
use serde::{Deserialize, Serialize};

use crate::Digest;

/// A [`ClassSample`] has at most this many classes.
const CLASSES_MAX: usize = 128;

/// A job's top-1 accuracy against the labels of its dataset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accuracy {
    /// The number of rows with the correct label.
    pub correct: u64,
    /// The number of rows that have a ground-truth label, including error rows.
    pub labelled: u64,
    /// A sample of the distinct ground-truth labels.
    #[serde(deserialize_with = "converted::<2, ClassSampleV1, _, _>")]
    pub classes: ClassSample,
}

impl Accuracy {
    /// Returns the fraction of correct rows. Returns `None` if no row has a label, or if the
    /// accuracy is not [meaningful](is_meaningful).
    pub fn ratio(&self) -> Option<f64> {
        let classes = &self.classes.0;
        let unknown = classes.values().filter(|is_known| !**is_known).count();
        if self.labelled == 0 || !is_meaningful(classes.len(), unknown) {
            return None;
        }
        Some(self.correct as f64 / self.labelled as f64)
    }

    /// Returns whether the model cannot predict some class of the sample.
    pub fn has_unknown_classes(&self) -> bool {
        self.classes.0.values().any(|is_known| !is_known)
    }

    /// Adds the rows of `other`.
    pub fn merge(&mut self, other: &Accuracy) {
        self.correct += other.correct;
        self.labelled += other.labelled;
        for (hash, is_known) in &other.classes.0 {
            self.classes.insert(*hash, *is_known);
        }
    }
}

/// Returns whether accuracy is meaningful for a model that cannot predict `unknown` of the
/// dataset's `classes`. If most are unknown, the labels belong to another task, or are directory
/// names such as cameras or days.
pub fn is_meaningful(classes: usize, unknown: usize) -> bool {
    2 * unknown <= classes
}

/// A sample of a dataset's classes: the hash of each label, and whether the model can predict it.
///
/// The smallest hashes are kept (a bottom-k sketch), so the sample is uniform for any order of
/// rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassSample(BTreeMap<u32, bool>);

impl ClassSample {
    /// Adds the class `label`. `is_known` says whether the model can predict it.
    pub fn add(&mut self, label: &str, is_known: bool) {
        let Digest([a, b, c, d, ..]) = Digest::of(label.as_bytes());
        self.insert(u32::from_le_bytes([a, b, c, d]), is_known);
    }

    fn insert(&mut self, hash: u32, is_known: bool) {
        *self.0.entry(hash).or_default() |= is_known;
        if self.0.len() > CLASSES_MAX {
            self.0.pop_last();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the accuracy over `known` classes that the model can predict and `unknown` other
    /// classes. Each class is counted separately, with one of four rows correct, and then merged.
    fn ratio(known: usize, unknown: usize) -> Option<f64> {
        let mut total = Accuracy::default();
        for class in 0..known + unknown {
            let mut part = Accuracy { correct: 1, labelled: 4, ..Accuracy::default() };
            part.classes.add(&class.to_string(), class < known);
            total.merge(&part);
        }
        assert!(total.classes.0.len() <= CLASSES_MAX);
        total.ratio()
    }

    #[test]
    fn a_model_that_lacks_most_classes_has_no_accuracy() {
        assert_eq!([ratio(1, 0), ratio(2, 2), ratio(700, 300)], [Some(0.25); 3]);
        assert_eq!([ratio(0, 0), ratio(0, 1), ratio(1, 2), ratio(300, 700)], [None; 4]);
    }
}
