//! Evaluates a linear probe on held-out images.
//!
//! Uses the dataset's test split if it has one, and stratified k-fold cross-validation otherwise.

use std::path::PathBuf;

use dlc_model::probe::detect_outliers;
use ndarray::{Array2, Axis};

use super::Trainer;
use super::examples::{Assignment, Split};
use crate::evaluation::{Evaluation, Evaluator, Mistake, Prediction, TooManyClasses};
use crate::images::files::escape_path;

/// Number of cross-validation folds. Each image is held out exactly once.
pub const FOLDS: usize = 5;
/// An image is reported as mislabeled if another class gets a higher probability than this. On the
/// flowers dataset, that flags 37 of 40 mislabeled images and 5 of the 760 others.
const MISLABELED_THRESHOLD: f32 = 0.7;

/// An image with its ground truth.
pub struct LabeledImage {
    /// The path to show in the report.
    pub path: PathBuf,
    /// The image's class and split.
    pub assignment: Assignment,
}

/// Trains a probe on each split, and evaluates it on the held-out images.
///
/// `embeddings` has the shape `[images, dimensions]`.
///
/// # Errors
/// There are too many classes.
pub fn validate(
    images: &[LabeledImage],
    embeddings: &Array2<f32>,
    trainer: &Trainer,
) -> Result<Evaluation, TooManyClasses> {
    let names = trainer.classes;
    let mut evaluator = Evaluator::new(images.len());
    for Fold { held_out, training } in folds(images, names.len()) {
        let labels: Vec<usize> = training.iter().map(|n| images[*n].assignment.class).collect();
        let probe = trainer.train(&embeddings.select(Axis(0), &training), &labels);
        let embeddings = embeddings.select(Axis(0), &held_out);
        let outliers = detect_outliers(probe.support.as_ref(), &embeddings);
        let results = probe.head.probabilities(&embeddings).into_iter().zip(outliers);
        for (image, (probabilities, outlier)) in held_out.into_iter().zip(results) {
            let LabeledImage { path, assignment } = &images[image];
            let best = best(&probabilities);
            let prediction = match outlier {
                Some(_) => Prediction::NotSure,
                None => Prediction::Label { label: &names[best], confidence: probabilities[best] },
            };
            evaluator.add(&escape_path(path), &names[assignment.class], prediction)?;
        }
    }
    Ok(evaluator.finish())
}

/// Returns the mistakes whose true label is probably wrong, the most confident first.
pub fn mislabeled(evaluation: &Evaluation) -> impl Iterator<Item = &Mistake> {
    evaluation.mistakes.iter().filter(|mistake| {
        // Predictions for a class with low recall are no evidence of mislabeling.
        let class = evaluation.position(&mistake.truth).map(|index| &evaluation.classes[index]);
        mistake.confidence > MISLABELED_THRESHOLD && class.is_some_and(|class| class.recall() > 0.5)
    })
}

fn best(probabilities: &[f32]) -> usize {
    let best =
        (0..probabilities.len()).max_by(|a, b| probabilities[*a].total_cmp(&probabilities[*b]));
    best.unwrap_or_default()
}

/// One round of training and evaluation, as indexes of images.
struct Fold {
    held_out: Vec<usize>,
    training: Vec<usize>,
}

impl Fold {
    fn new(images: usize, is_held_out: impl Fn(usize) -> bool) -> Fold {
        let (held_out, training) = (0..images).partition(|image| is_held_out(*image));
        Fold { held_out, training }
    }
}

fn folds(images: &[LabeledImage], classes: usize) -> Vec<Fold> {
    let given = Fold::new(images.len(), |image| images[image].assignment.split == Split::Test);
    if !given.held_out.is_empty() {
        return vec![given];
    }
    // Stratify by dealing each class round-robin over the folds.
    let mut dealt: Vec<usize> = (0..classes).collect();
    let folds = images.iter().map(|image| {
        let dealt = &mut dealt[image.assignment.class];
        *dealt += 1;
        *dealt % FOLDS
    });
    let folds: Vec<usize> = folds.collect();
    (0..FOLDS).map(|fold| Fold::new(images.len(), |image| folds[image] == fold)).collect()
}

#[cfg(test)]
mod tests {
    use dlc_protocol::types::Rng;

    use super::*;

    const COLUMNS: usize = 40;

    /// Evaluates synthetic classes that differ by `distance` in one dimension, with noise in all.
    fn report(counts: &[usize], distance: f32, is_test: fn(usize) -> bool) -> Evaluation {
        let mut random = Rng::new(5);
        let mut images = Vec::new();
        let mut data: Vec<f32> = Vec::new();
        for (class, count) in counts.iter().enumerate() {
            for number in 0..*count {
                let begin = data.len();
                data.extend((0..COLUMNS).map(|_| random.next_f32()));
                data[begin + class] += distance;
                images.push(LabeledImage {
                    path: format!("{class}/{number}").into(),
                    assignment: Assignment {
                        class,
                        split: if is_test(number) { Split::Test } else { Split::Training },
                    },
                });
            }
        }
        let embeddings = Array2::from_shape_vec((images.len(), COLUMNS), data).unwrap();
        let names: Vec<String> = (0..counts.len()).map(|class| class.to_string()).collect();
        let text_embeddings = Array2::zeros((names.len(), COLUMNS));
        let trainer = Trainer { classes: &names, text_embeddings, calibration: None };
        validate(&images, &embeddings, &trainer).unwrap()
    }

    #[test]
    fn identical_classes_score_at_chance() {
        let identical = report(&[150, 150], 0.0, |_| false);
        assert_eq!(identical.labelled(), 300);
        assert!((0.3..0.7).contains(&identical.accuracy()), "{}", identical.accuracy());
        let accuracy = report(&[40, 40], 2.0, |_| false).accuracy();
        assert!(accuracy > 0.95, "{accuracy}");
    }

    #[test]
    fn a_rare_class_is_learned_and_evaluated() {
        let rare = &report(&[150, 8], 1.5, |_| false).classes[1];
        assert_eq!(rare.support, 8);
        assert!(rare.correct >= 6, "{}", rare.correct);
    }

    #[test]
    fn only_confident_mistakes_in_a_class_with_high_recall_are_flagged_as_mislabeled() {
        let mut evaluator = Evaluator::new(10);
        let mut add = |file, truth, label, confidence| {
            evaluator.add(file, truth, Prediction::Label { label, confidence }).unwrap();
        };
        (0..3).for_each(|_| add("right", "cat", "cat", 0.9));
        add("confident", "cat", "dog", 0.9);
        add("unsure", "cat", "dog", 0.6);
        add("not learned", "dog", "cat", 0.9);
        let evaluation = evaluator.finish();
        let flagged: Vec<&str> =
            mislabeled(&evaluation).map(|mistake| mistake.file.as_str()).collect();
        assert_eq!(flagged, ["confident"]);
    }

    #[test]
    fn a_test_split_replaces_cross_validation() {
        let divided = report(&[30, 30], 2.0, |number| number < 7);
        assert_eq!(divided.labelled(), 14);
    }
}
