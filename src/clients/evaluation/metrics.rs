//! Compares predictions with the ground truth, for `evaluate` and for linear probes.
//!
//! The definitions are scikit-learn's, with `labels` set to the sorted true classes and
//! `zero_division=0`. A prediction that is no true class is wrong, and lowers no class's precision.
//! The confusion matrix has one more column for such predictions and for failed images, so that
//! each of its rows adds up to the class's support.
//!
//! Predictions are streamed. Memory grows only with the nonzero cells of the matrix.

use std::collections::{BTreeMap, HashMap};

use dlc_os::terminal::counted;
use dlc_types::row::RowImage;
use indicatif::HumanCount;

/// The title of the confusion matrix's last column, which counts failed images and predictions that
/// are not a true class.
pub const OTHER: &str = "other";
/// Maximum number of true classes. It bounds memory if every file has a label of its own.
pub const CLASSES_MAX: usize = 100_000;

/// The ground truth has more than [`CLASSES_MAX`] distinct labels.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot evaluate more than {CLASSES_MAX} distinct true labels: check that the dataset's labels \
     are classes, and not ids or captions"
)]
pub struct TooManyClasses;

/// What a model returned for one image.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Prediction<'a> {
    /// The model's top-1 prediction.
    Label {
        /// The label.
        label: &'a str,
        /// The label's probability, from 0 to 1.
        confidence: f32,
    },
    /// The image has an error row.
    Error,
}

/// An image whose predicted label differs from its true label.
#[derive(Clone, Debug, PartialEq)]
pub struct Mistake {
    /// The image's name and version.
    pub image: RowImage,
    /// The image's true label.
    pub truth: String,
    /// The predicted label.
    pub label: String,
    /// The probability of the predicted label.
    pub confidence: f32,
}

/// The results for the images of one true class.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Class {
    /// The true label.
    pub label: String,
    /// The number of images of this class.
    pub support: u64,
    /// The number of the class's images that were classified correctly.
    pub correct: u64,
    /// The number of the class's images that have an error row.
    pub errors: u64,
    /// The number of images of any class for which this label was predicted.
    pub predicted: u64,
    /// The most frequent wrong prediction for the class's images, which need not be a true class.
    pub confused_with: Option<String>,
    /// The nonzero cells of the class's row in the confusion matrix, without the column [`OTHER`].
    cells: Vec<Cell>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Cell {
    /// The index of the predicted class.
    column: usize,
    count: u64,
}

impl Class {
    /// Returns the precision, which is undefined if the label was never predicted.
    pub fn precision(&self) -> Option<f64> {
        (self.predicted > 0).then(|| self.correct as f64 / self.predicted as f64)
    }

    /// Returns the number of the class's images that have got a wrong label.
    pub fn mistakes(&self) -> u64 {
        self.support - self.correct - self.errors
    }

    /// Returns the recall.
    pub fn recall(&self) -> f64 {
        self.correct as f64 / self.support as f64
    }
}

/// The metrics of a set of predictions.
#[derive(Clone, Debug, PartialEq)]
pub struct Evaluation {
    /// The true classes, sorted by label. Each has at least one image.
    pub classes: Vec<Class>,
    /// The most confident mistakes, in descending order. Ties are in input order.
    pub mistakes: Vec<Mistake>,
}

impl Evaluation {
    /// Adds up a count over all classes.
    pub fn total(&self, count: impl Fn(&Class) -> u64) -> u64 {
        self.classes.iter().map(count).sum()
    }

    /// Returns the number of evaluated images, which is the denominator of the accuracy.
    pub fn labelled(&self) -> u64 {
        self.total(|class| class.support)
    }

    /// Returns the number of correct predictions.
    pub fn correct(&self) -> u64 {
        self.total(|class| class.correct)
    }

    /// Returns the top-1 accuracy, from 0 to 1.
    pub fn accuracy(&self) -> f64 {
        self.correct() as f64 / self.labelled().max(1) as f64
    }

    /// Formats the accuracy with its denominator. `noun` names what was evaluated, in the singular.
    pub fn describe_accuracy(&self, noun: &str) -> String {
        describe_accuracy(self.correct(), self.labelled(), noun)
    }

    /// Returns the index of the true class `label`.
    pub fn position(&self, label: &str) -> Option<usize> {
        self.classes.binary_search_by(|class| class.label.as_str().cmp(label)).ok()
    }

    /// Returns the row of `class` in the confusion matrix: a count for each of [`Self::classes`],
    /// and a final count for all other predictions.
    pub fn confusion_row(&self, class: &Class) -> Vec<u64> {
        let mut row = vec![0; self.classes.len()];
        class.cells.iter().for_each(|cell| row[cell.column] = cell.count);
        row.push(class.support - class.cells.iter().map(|cell| cell.count).sum::<u64>());
        row
    }

    /// Returns the classes by ascending recall. Among equals, larger classes come first.
    pub fn weakest_first(&self) -> Vec<&Class> {
        let mut classes: Vec<&Class> = self.classes.iter().collect();
        classes.sort_by(|a, b| a.recall().total_cmp(&b.recall()).then(b.support.cmp(&a.support)));
        classes
    }
}

/// Accumulates an [`Evaluation`], one prediction at a time.
pub struct Evaluator {
    /// The prediction counts of each class, by true label.
    tallies: HashMap<String, Tally>,
    /// The distinct predicted labels, numbered in the order of their first occurrence.
    label_ids: HashMap<String, u32>,
    /// The most confident mistakes, and further mistakes that have not been trimmed away yet.
    pub(crate) mistakes: Vec<Mistake>,
    mistakes_max: usize,
}

/// The predictions for one true class.
#[derive(Default)]
struct Tally {
    /// The number of images, by the id of their predicted label.
    labels: BTreeMap<u32, u64>,
    errors: u64,
}

impl Evaluator {
    /// Creates an evaluator that keeps the `mistakes_max` most confident mistakes.
    pub fn new(mistakes_max: usize) -> Evaluator {
        let mistakes = Vec::new();
        Evaluator { tallies: HashMap::new(), label_ids: HashMap::new(), mistakes, mistakes_max }
    }

    /// Counts the prediction for `image`, whose true label is `truth`.
    ///
    /// # Errors
    /// `truth` is a new class, and there are already `CLASSES_MAX` classes.
    pub fn add(
        &mut self,
        image: RowImage,
        truth: &str,
        prediction: Prediction,
    ) -> Result<(), TooManyClasses> {
        let is_full = self.tallies.len() == CLASSES_MAX;
        // `entry` would allocate the key for every row.
        let tally = match self.tallies.get_mut(truth) {
            Some(tally) => tally,
            None if is_full => return Err(TooManyClasses),
            None => self.tallies.entry(truth.into()).or_default(),
        };
        match prediction {
            Prediction::Error => tally.errors += 1,
            Prediction::Label { label, confidence } => {
                let next = self.label_ids.len() as u32;
                let id = self.label_ids.get(label).copied();
                let id = id.unwrap_or_else(|| *self.label_ids.entry(label.into()).or_insert(next));
                *tally.labels.entry(id).or_default() += 1;
                if label != truth {
                    self.add_mistake(Mistake {
                        image,
                        truth: truth.into(),
                        label: label.into(),
                        confidence,
                    });
                }
            }
        }
        Ok(())
    }

    fn add_mistake(&mut self, mistake: Mistake) {
        self.mistakes.push(mistake);
        // Let the list grow to twice its limit, so that it is rarely sorted.
        if self.mistakes.len() / 2 > self.mistakes_max {
            self.trim_mistakes();
        }
    }

    fn trim_mistakes(&mut self) {
        self.mistakes.sort_by(|a, b| b.confidence.total_cmp(&a.confidence));
        self.mistakes.truncate(self.mistakes_max);
    }

    /// Computes the metrics.
    pub fn finish(mut self) -> Evaluation {
        self.trim_mistakes();
        let mut tallies: Vec<(String, Tally)> = self.tallies.into_iter().collect();
        tallies.sort_by(|a, b| a.0.cmp(&b.0));
        let mut labels = vec![PredictedLabel::default(); self.label_ids.len()];
        for (name, id) in self.label_ids {
            let column = tallies.binary_search_by(|(truth, _)| truth.cmp(&name)).ok();
            labels[id as usize] = PredictedLabel { name, column };
        }
        let classes = tallies.into_iter().map(|(truth, tally)| tally.into_class(truth, &labels));
        let mut classes: Vec<Class> = classes.collect();
        let mut predicted = vec![0; classes.len()];
        for cell in classes.iter().flat_map(|class| &class.cells) {
            predicted[cell.column] += cell.count;
        }
        for (class, count) in classes.iter_mut().zip(predicted) {
            class.predicted = count;
        }
        Evaluation { classes, mistakes: self.mistakes }
    }
}

#[derive(Clone, Default)]
struct PredictedLabel {
    name: String,
    /// The index of the true class with this name, or `None` if no image has this true label.
    column: Option<usize>,
}

impl Tally {
    /// Returns the results for the class `truth`. [`Class::predicted`] stays 0, because it depends
    /// on the other classes. `labels` is indexed by label id.
    fn into_class(self, truth: String, labels: &[PredictedLabel]) -> Class {
        let Tally { labels: counts, errors } = self;
        let support = errors + counts.values().sum::<u64>();
        let mut class = Class { label: truth, support, errors, ..Class::default() };
        let mut confused_max = 0;
        for (id, count) in counts {
            let PredictedLabel { name, column } = &labels[id as usize];
            class.cells.extend(column.map(|column| Cell { column, count }));
            if *name == class.label {
                class.correct = count;
            } else if count > confused_max {
                confused_max = count;
                class.confused_with = Some(name.clone());
            }
        }
        class
    }
}

/// Formats an accuracy with its counts. `noun` names what was evaluated, in the singular.
pub fn describe_accuracy(correct: u64, labelled: u64, noun: &str) -> String {
    let accuracy = 100.0 * (correct as f64 / labelled.max(1) as f64);
    format!("Accuracy: {accuracy:.2} % ({} of {})", HumanCount(correct), counted(labelled, noun))
}

/// Formats a ratio from 0 to 1 as a percentage, and `None` as `-`.
pub fn percent(ratio: impl Into<Option<f64>>) -> String {
    ratio.into().map_or("-".into(), |ratio| format!("{:.1} %", 100.0 * ratio))
}
