//! Fits a linear probe to embeddings, and evaluates it on held-out images.
//!
//! Uses the dataset's test split if it has one, and stratified k-fold cross-validation otherwise.
//! The training images are cross-validated in either case, to find their label errors.

mod copies;
mod examples;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use dlc_model::linear::LinearHead;
use dlc_os::terminal::counted;
use dlc_types::row::RowImage;
use ndarray::Array2;

pub use self::examples::{Example, Examples, ExamplesError};
use crate::job::EvaluationError;
use crate::metrics::{Evaluation, Evaluator, Mistake, Prediction};

/// Number of cross-validation folds. Each image is held out exactly once.
const FOLDS: usize = 5;
/// The number of held-out images whose embeddings are copied at once.
const BLOCK_ROWS: usize = 256;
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
    /// Whether the images of each class are copies of each other, so that the metrics are those of
    /// training images.
    pub(crate) has_only_copies: bool,
    /// The number of held-out images that do not count, because they are copies of training images.
    pub(crate) omitted_copies: u64,
    /// The images that have a copy with another label. The copies of an image follow each other.
    pub conflicts: Vec<Conflict>,
    /// The other images of all splits whose labels are probably wrong, most confident prediction
    /// first.
    pub suspects: Vec<Mistake>,
    /// The other misclassified images, in the same order.
    pub(crate) other_mistakes: Vec<Mistake>,
}

/// An image that has a copy with another label, so that one of the two labels is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The image's name in the dataset.
    pub file: String,
    /// The image's own label.
    pub truth: String,
}

impl Validation {
    /// Returns how many images were held out, and how many of those have got their right label.
    pub fn held_out(&self) -> [u64; 2] {
        let counts = [self.evaluation.labelled(), self.evaluation.correct()];
        if self.has_only_copies { [0; 2] } else { counts }
    }

    /// Formats the accuracy, and says on which images it was measured.
    pub fn describe_accuracy(&self) -> String {
        if self.has_only_copies {
            let accuracy = self.evaluation.describe_accuracy("training image");
            return format!(
                "{accuracy}. None was held out, because each class has copies of one image"
            );
        }
        if self.has_test_split {
            return self.evaluation.describe_accuracy("held-out image");
        }
        format!("{} in {FOLDS}-fold cross-validation", self.evaluation.describe_accuracy("image"))
    }

    /// Says how copies of images affect the accuracy, if they do.
    pub fn warning(&self) -> Option<String> {
        let copies = counted(self.omitted_copies, "held-out image");
        let remark = format!("Not counted: {copies} with a copy among the training images.");
        (self.omitted_copies > 0).then_some(remark)
    }
}

/// Classifies each image with a head that was fitted without it.
///
/// # Errors
/// There are too many classes.
pub fn validate(examples: &Examples) -> Result<Validation, EvaluationError> {
    let originals = copies::find_originals(&examples.images);
    let mut given = Fold::given(examples);
    let mut omitted_copies = given.remove_leaks(&originals);
    let has_test_split = !given.held_out.is_empty();
    let mut folds = folds(examples, &given.training, &originals);
    // A fold has leaks only if all images of a class are copies of each other.
    let mut without_leaks = folds.clone();
    let leaks: u64 = without_leaks.iter_mut().map(|fold| fold.remove_leaks(&originals)).sum();
    without_leaks.retain(|fold| !fold.held_out.is_empty());
    let has_only_copies = !has_test_split && without_leaks.is_empty();
    if !has_test_split && !has_only_copies {
        omitted_copies += leaks;
        folds = without_leaks;
    }
    let mut cross_validation = evaluate(examples, folds)?;
    let mut suspects = take_suspects(&mut cross_validation);
    let mut other_mistakes = std::mem::take(&mut cross_validation.mistakes);
    let evaluation = if has_test_split {
        let mut on_test_split = evaluate(examples, vec![given])?;
        suspects.extend(take_suspects(&mut on_test_split));
        other_mistakes.append(&mut on_test_split.mistakes);
        on_test_split
    } else {
        cross_validation
    };
    let conflicts = find_conflicts(&examples.images, &originals);
    let conflicting = BTreeSet::from_iter(conflicts.iter().map(|conflict| &conflict.file));
    for mistakes in [&mut suspects, &mut other_mistakes] {
        mistakes.retain(|mistake| !conflicting.contains(&mistake.image.file));
        mistakes.sort_by(|a, b| b.confidence.total_cmp(&a.confidence));
    }
    Ok(Validation {
        evaluation,
        has_test_split,
        has_only_copies,
        omitted_copies,
        conflicts,
        suspects,
        other_mistakes,
    })
}

/// Returns the images that have a copy with another label, grouped by their `originals`.
fn find_conflicts(images: &[Example], originals: &[usize]) -> Vec<Conflict> {
    let mut groups: BTreeMap<usize, Vec<&Example>> = BTreeMap::new();
    for (image, original) in images.iter().zip(originals) {
        groups.entry(*original).or_default().push(image);
    }
    groups.retain(|_, copies| copies.iter().any(|copy| copy.truth != copies[0].truth));
    let conflict = |copy: &Example| Conflict { file: copy.file.clone(), truth: copy.truth.clone() };
    groups.into_values().flatten().map(conflict).collect()
}

/// Fits a head for each fold, and evaluates it on the held-out images.
fn evaluate(examples: &Examples, folds: Vec<Fold>) -> Result<Evaluation, EvaluationError> {
    let mut evaluator = Evaluator::new(examples.images.len());
    for Fold { held_out, training } in folds {
        let head = fit_to(examples, &training);
        let blocks = held_out.chunks(BLOCK_ROWS);
        let results = blocks.flat_map(|block| head.probabilities(&embeddings(examples, block)));
        for (&image, probabilities) in held_out.iter().zip(results) {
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
    let embeddings = images.iter().map(|image| &examples.images[*image].embedding[..]);
    LinearHead::train(&Vec::from_iter(embeddings), &labels, examples.classes.len())
}

fn embeddings(examples: &Examples, images: &[usize]) -> Array2<f32> {
    let length = examples.images.first().map_or(0, |image| image.embedding.len());
    let mut values = Vec::with_capacity(images.len() * length);
    images.iter().for_each(|image| values.extend(&examples.images[*image].embedding));
    Array2::from_shape_vec((images.len(), length), values).expect("all examples have one length")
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

    /// Removes the held-out images that have a copy among the training images, and counts them.
    fn remove_leaks(&mut self, originals: &[usize]) -> u64 {
        let seen = BTreeSet::from_iter(self.training.iter().map(|image| originals[*image]));
        self.held_out.extract_if(.., |image| seen.contains(&originals[*image])).count() as u64
    }
}

/// Divides `images` for cross-validation. The copies of an image are held out together, as in
/// scikit-learn's `StratifiedGroupKFold`.
fn folds(examples: &Examples, images: &[usize], originals: &[usize]) -> Vec<Fold> {
    let mut distinct = vec![BTreeSet::new(); examples.classes.len()];
    for image in images {
        distinct[examples.class_of(*image)].insert(originals[*image]);
    }
    // Stratify by dealing each class round-robin over the folds. Consecutive classes start at
    // different folds, which evens out the sizes of the folds.
    let mut dealt: Vec<usize> = (0..examples.classes.len()).collect();
    let mut fold_of_original = HashMap::new();
    let mut folds = vec![Fold::default(); FOLDS];
    for image in images {
        let class = examples.class_of(*image);
        let mut deal = || {
            dealt[class] += 1;
            dealt[class] % FOLDS
        };
        let held_out_in = if distinct[class].len() == 1 {
            // Holding out all these copies would leave no example of their class to learn from.
            deal()
        } else {
            *fold_of_original.entry(originals[*image]).or_insert_with(deal)
        };
        for (number, fold) in folds.iter_mut().enumerate() {
            if number == held_out_in {
                fold.held_out.push(*image);
            } else {
                fold.training.push(*image);
            }
        }
    }
    // With few distinct images, some folds hold out nothing.
    folds.retain(|fold| !fold.held_out.is_empty());
    folds
}

#[cfg(test)]
mod tests {
    use dlc_types::Rng;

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

    /// Validates two classes of `distinct` random images, with a copy in each of `directories`.
    fn validate_copies(distinct: usize, directories: &[&str]) -> Validation {
        let mut random = Rng::new(5);
        let mut images = Vec::new();
        for number in 0..2 * distinct {
            let original = Vec::from_iter((0..COLUMNS).map(|_| random.next_f32()));
            for (copy, directory) in directories.iter().enumerate() {
                // Another processor rounds differently.
                let rounded = original.iter().map(|value| value + 1e-6 * random.next_f32());
                images.push(Example {
                    file: format!("{directory}/{number}-{copy}"),
                    truth: (number % 2).to_string(),
                    embedding: rounded.collect(),
                });
            }
        }
        validate(&Examples::new("pets", images, &Default::default()).unwrap()).unwrap()
    }

    #[test]
    fn copies_of_an_image_are_held_out_together() {
        let validation = validate_copies(20, &["train"; 3]);
        assert_eq!(validation.evaluation.labelled(), 120);
        assert!(validation.evaluation.accuracy() < 0.7, "{}", validation.describe_accuracy());
        assert_eq!(validation.warning(), None);
        assert_eq!(validate_copies(2, &["train"; 3]).evaluation.labelled(), 12);
    }

    #[test]
    fn copies_that_cannot_be_held_out_together_do_not_count() {
        let in_test_split = validate_copies(20, &["train", "test"]);
        assert!(in_test_split.warning().unwrap().contains("Not counted: 40 held-out images"));
        assert!(in_test_split.evaluation.accuracy() < 0.7);
        let example = |(number, (truth, value)): (usize, &(&str, f32))| Example {
            file: number.to_string(),
            truth: truth.to_string(),
            embedding: vec![1.0, *value],
        };
        let validate_values = |values: &[(&str, f32)]| {
            let images = values.iter().enumerate().map(example).collect();
            validate(&Examples::new("pets", images, &Default::default()).unwrap()).unwrap()
        };
        let mut values = [[("cat", 1.0); 5], [("dog", -1.0); 5]].concat();
        let only_copies = validate_values(&values);
        assert_eq!(only_copies.held_out(), [0, 0]);
        assert!(only_copies.describe_accuracy().contains("10 of 10 training images"));
        values.push(("dog", -2.0));
        let validation = validate_values(&values);
        assert_eq!([validation.evaluation.labelled(), validation.omitted_copies], [6, 5]);
    }

    #[test]
    fn copies_with_different_labels_are_always_listed() {
        assert_eq!(validate_copies(20, &["train"; 3]).conflicts, []);
        let mut random = Rng::new(5);
        let mut images = Vec::new();
        for number in 0..40 {
            let embedding = Vec::from_iter((0..COLUMNS).map(|_| random.next_f32()));
            let truth = (number % 2).to_string();
            images.push(Example { file: format!("{truth}/{number}"), truth, embedding });
        }
        images[7].embedding = images[4].embedding.clone();
        let validation = validate(&Examples::new("pets", images, &Default::default()).unwrap());
        let conflicts = validation.unwrap().conflicts.into_iter().map(|conflict| conflict.file);
        assert_eq!(Vec::from_iter(conflicts), ["0/4", "1/7"]);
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
