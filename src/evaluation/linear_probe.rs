//! Fits a linear probe to embeddings, and evaluates it on held-out images.
//!
//! Uses the dataset's test split if it has one, and stratified k-fold cross-validation otherwise.

mod examples;

use dlc_model::linear::{LinearHead, stack_rows};
use dlc_protocol::results::RowImage;
use dlc_source::Split;
use ndarray::Array2;

pub use self::examples::{Example, Examples, ExamplesError};
use crate::job::EvaluationError;
use crate::metrics::{Evaluation, Evaluator, Mistake, Prediction};

/// Number of cross-validation folds. Each image is held out exactly once.
pub const FOLDS: usize = 5;
/// An image is reported as mislabeled if another class gets a higher probability than this. On the
/// flowers dataset, that flags 37 of 40 mislabeled images and 5 of the 760 others.
const MISLABELED_THRESHOLD: f32 = 0.7;

/// Fits a linear classifier to the embeddings of all images outside the test split.
pub fn fit(examples: &Examples) -> LinearHead {
    fit_to(examples, &Fold::given(examples).training)
}

/// Fits a head for each fold, and evaluates it on the held-out images.
///
/// # Errors
/// There are too many classes.
pub fn validate(examples: &Examples) -> Result<Evaluation, EvaluationError> {
    let mut evaluator = Evaluator::new(examples.images.len());
    for Fold { held_out, training } in folds(examples) {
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

/// Returns the misclassified images whose label in the dataset is probably wrong, with the most
/// confident prediction first.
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
    /// Returns the dataset's own division into a test split and a training split.
    fn given(Examples { images, .. }: &Examples) -> Fold {
        Fold::new(images.len(), |image| images[image].split() == Split::Test)
    }

    fn new(images: usize, is_held_out: impl Fn(usize) -> bool) -> Fold {
        let (held_out, training) = (0..images).partition(|image| is_held_out(*image));
        Fold { held_out, training }
    }
}

fn folds(examples: &Examples) -> Vec<Fold> {
    let Examples { classes, images } = examples;
    let given = Fold::given(examples);
    if !given.held_out.is_empty() {
        return vec![given];
    }
    // Stratify by dealing each class round-robin over the folds. Consecutive classes start at
    // different folds, which evens out the sizes of the folds.
    let mut dealt: Vec<usize> = (0..classes.len()).collect();
    let mut folds = Vec::with_capacity(images.len());
    for image in 0..images.len() {
        let class = examples.class_of(image);
        dealt[class] += 1;
        folds.push(dealt[class] % FOLDS);
    }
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
        for (class, count) in counts.iter().enumerate() {
            for number in 0..*count {
                let mut embedding = Vec::from_iter((0..COLUMNS).map(|_| random.next_f32()));
                embedding[class] += distance;
                let split = if is_test(number) { "test" } else { "train" };
                let file = format!("{split}/{class}/{number}");
                images.push(Example { file, truth: class.to_string(), embedding });
            }
        }
        validate(&Examples::new("pets", images, &Default::default()).unwrap()).unwrap()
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
        let evaluation = evaluator.finish();
        let flagged: Vec<&str> =
            mislabeled(&evaluation).map(|mistake| mistake.image.file.as_str()).collect();
        assert_eq!(flagged, ["confident"]);
    }

    #[test]
    fn a_test_split_replaces_cross_validation() {
        let divided = report(&[30, 30], 2.0, |number| number < 7);
        assert_eq!(divided.labelled(), 14);
    }
}
