//! Fits a linear probe to embeddings, and evaluates it on held-out images.
//!
//! Uses the dataset's test split if it has one, and stratified k-fold cross-validation otherwise.
//! The training images are cross-validated in either case, to find their label errors.

mod examples;

use dlc_model::linear::{LinearHead, stack_rows};
use dlc_protocol::results::RowImage;
use ndarray::Array2;

pub use self::examples::{Example, Examples, ExamplesError};
use crate::job::EvaluationError;
use crate::metrics::{Evaluation, Evaluator, Mistake, Prediction};

/// Number of cross-validation folds. Each image is held out exactly once.
const FOLDS: usize = 5;
/// An image is reported as mislabeled if another class gets a higher probability than this. On the
/// flowers dataset, that flags 37 of 40 mislabeled images and 5 of the 760 others.
const MISLABELED_THRESHOLD: f32 = 0.7;

/// Fits a linear classifier to the embeddings of all images outside the test split.
pub fn fit(examples: &Examples) -> LinearHead {
    fit_to(examples, &Fold::given(examples).training)
}

/// How well a linear probe classifies images on which it was not trained.
pub struct Validation {
    /// The metrics of the test split, or else of the cross-validation. Its mistakes have moved to
    /// `suspects` and `other_mistakes`.
    pub evaluation: Evaluation,
    pub(crate) has_test_split: bool,
    /// The images of all splits whose labels are probably wrong, most confident prediction first.
    pub suspects: Vec<Mistake>,
    /// The other misclassified images, in the same order.
    pub(crate) other_mistakes: Vec<Mistake>,
}

impl Validation {
    /// Formats the accuracy, and says on which images it was measured.
    pub fn describe_accuracy(&self) -> String {
        if self.has_test_split {
            return self.evaluation.describe_accuracy("held-out image");
        }
        format!("{} in {FOLDS}-fold cross-validation", self.evaluation.describe_accuracy("image"))
    }
}

/// Classifies each image with a head that was fitted without it.
///
/// # Errors
/// There are too many classes.
pub fn validate(examples: &Examples) -> Result<Validation, EvaluationError> {
    let given = Fold::given(examples);
    let has_test_split = !given.held_out.is_empty();
    let mut evaluation = evaluate(examples, folds(examples, &given.training))?;
    let mut suspects = take_suspects(&mut evaluation);
    let mut other_mistakes = std::mem::take(&mut evaluation.mistakes);
    if has_test_split {
        evaluation = evaluate(examples, vec![given])?;
        suspects.extend(take_suspects(&mut evaluation));
        other_mistakes.append(&mut evaluation.mistakes);
    }
    for mistakes in [&mut suspects, &mut other_mistakes] {
        mistakes.sort_by(|a, b| b.confidence.total_cmp(&a.confidence));
    }
    Ok(Validation { evaluation, has_test_split, suspects, other_mistakes })
}

/// Fits a head for each fold, and evaluates it on the held-out images.
fn evaluate(examples: &Examples, folds: Vec<Fold>) -> Result<Evaluation, EvaluationError> {
    let mut evaluator = Evaluator::new(examples.images.len());
    for Fold { held_out, training } in folds {
        let head = fit_to(examples, &training);
        let results = head.probabilities(&embeddings(examples, &held_out));
        for (image, probabilities) in held_out.into_iter().zip(results) {
            let Example { file, truth, .. } = &examples.images[image];
            let best = best(&probabilities);
            let label = &examples.classes[best];
            evaluator.add(
                RowImage::of_dataset(file),
                truth,
                Prediction::Label { label, confidence: probabilities[best] },
            )?;
        }
    }
    Ok(evaluator.finish())
}

fn fit_to(examples: &Examples, images: &[usize]) -> LinearHead {
    let labels = Vec::from_iter(images.iter().map(|image| examples.class_of(*image)));
    LinearHead::train(&embeddings(examples, images), &labels, examples.classes.len())
}

fn embeddings(examples: &Examples, images: &[usize]) -> Array2<f32> {
    let rows = Vec::from_iter(images.iter().map(|image| examples.images[*image].embedding.clone()));
    stack_rows(&rows).expect("all examples have the same dimension")
}

/// Removes the mistakes whose label in the dataset is probably wrong, and returns them.
fn take_suspects(evaluation: &mut Evaluation) -> Vec<Mistake> {
    let mistakes = std::mem::take(&mut evaluation.mistakes);
    let (suspects, others) = mistakes.into_iter().partition(|mistake| {
        // Predictions for a class with low recall are no evidence of mislabeling.
        let class = evaluation.position(&mistake.truth).map(|index| &evaluation.classes[index]);
        mistake.confidence > MISLABELED_THRESHOLD && class.is_some_and(|class| class.recall() > 0.5)
    });
    evaluation.mistakes = others;
    suspects
}

fn best(probabilities: &[f32]) -> usize {
    let best =
        (0..probabilities.len()).max_by(|a, b| probabilities[*a].total_cmp(&probabilities[*b]));
    best.unwrap_or_default()
}

/// One round of training and evaluation, as indexes of images.
#[derive(Clone, Default)]
struct Fold {
    held_out: Vec<usize>,
    training: Vec<usize>,
}

impl Fold {
    /// Returns the dataset's own division into a test split and a training split.
    fn given(Examples { images, test_split, .. }: &Examples) -> Fold {
        let is_test = |image: &usize| test_split.contains(image);
        let (held_out, training) = (0..images.len()).partition(is_test);
        Fold { held_out, training }
    }
}

/// Divides `images` for cross-validation.
fn folds(examples: &Examples, images: &[usize]) -> Vec<Fold> {
    let mut folds = vec![Fold::default(); FOLDS];
    // Stratify by dealing each class round-robin over the folds. Consecutive classes start at
    // different folds, which evens out the sizes of the folds.
    let mut dealt: Vec<usize> = (0..examples.classes.len()).collect();
    for image in images {
        let class = examples.class_of(*image);
        dealt[class] += 1;
        for (number, fold) in folds.iter_mut().enumerate() {
            if number == dealt[class] % FOLDS {
                fold.held_out.push(*image);
            } else {
                fold.training.push(*image);
            }
        }
    }
    folds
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
        for (class, count) in counts.iter().enumerate() {
            for number in 0..*count {
                let mut embedding = Vec::from_iter((0..COLUMNS).map(|_| random.next_f32()));
                embedding[class] += distance;
                let split = if is_test(number) { "test" } else { "train" };
                let file = format!("{split}/{class}/{number}");
                images.push(Example { file, truth: class.to_string(), embedding });
            }
        }
        validate(&Examples::new("pets", images, &Default::default()).unwrap()).unwrap().evaluation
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
            let image = RowImage::of_dataset(file);
            evaluator.add(image, truth, Prediction::Label { label, confidence }).unwrap();
        };
        (0..3).for_each(|_| add("right", "cat", "cat", 0.9));
        add("confident", "cat", "dog", 0.9);
        add("unsure", "cat", "dog", 0.6);
        add("not learned", "dog", "cat", 0.9);
        let suspects = take_suspects(&mut evaluator.finish());
        let flagged = Vec::from_iter(suspects.iter().map(|mistake| &mistake.image.file));
        assert_eq!(flagged, ["confident"]);
    }

    #[test]
    fn a_test_split_replaces_cross_validation() {
        let divided = report(&[30, 30], 2.0, |number| number < 7);
        assert_eq!(divided.labelled(), 14);
        assert_eq!(report(&[30, 30], 2.0, |_| true).labelled(), 60, "there is no other split");
    }
}
