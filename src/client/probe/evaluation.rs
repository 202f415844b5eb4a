//! Evaluates a linear probe on held-out images.
//!
//! Uses the dataset's test split if it has one, and stratified k-fold cross-validation otherwise.

use std::path::PathBuf;

use dlc_model::linear::LinearHead;
use ndarray::{Array2, Axis};
use serde_json::{Value, json};

use super::examples::{Assignment, Split};

/// Number of cross-validation folds. Each image is held out exactly once.
const FOLDS: usize = 5;
/// An image is reported as mislabeled if another class gets a higher probability than this. On the
/// flowers dataset, that flags 37 of 40 mislabeled images and 5 of the 760 others.
const MISLABELED_THRESHOLD: f32 = 0.7;
/// Maximum number of classes, and of suspect images, in the text report.
const SHOWN_MAX: usize = 10;

/// An image with its ground truth.
pub struct LabeledImage {
    /// The path to show in the report.
    pub path: PathBuf,
    /// The image's class and split.
    pub assignment: Assignment,
}

/// Held-out accuracy, per-class recall and probably mislabeled images.
pub struct Evaluation {
    /// Sorted by ascending recall.
    classes: Vec<ClassStats>,
    /// Sorted by descending probability.
    mislabeled: Vec<Mislabeled>,
}

/// An image that is confidently predicted to be of another class.
struct Mislabeled {
    path: String,
    /// The predicted class.
    class: String,
    probability: f32,
}

struct ClassStats {
    name: String,
    /// Number of evaluated images.
    images: usize,
    /// Number of correctly classified images.
    correct: usize,
    /// The class that this one is most often confused with.
    confused_with: Option<String>,
}

impl ClassStats {
    fn recall(&self) -> f64 {
        self.correct as f64 / self.images.max(1) as f64
    }
}

impl Evaluation {
    /// Trains and evaluates a linear head on each split.
    ///
    /// `embeddings` has the shape `[images, dimensions]`. `text_embeddings`, the prior for
    /// training, has the shape `[names, dimensions]`.
    pub fn new(
        images: &[LabeledImage],
        embeddings: &Array2<f32>,
        names: &[String],
        text_embeddings: &Array2<f32>,
    ) -> Evaluation {
        let predictions = predict_held_out(images, embeddings, text_embeddings);
        let mut confusion = vec![vec![0; names.len()]; names.len()];
        for (image, probabilities) in &predictions {
            confusion[images[*image].assignment.class][best(probabilities)] += 1;
        }
        let classes = confusion.iter().enumerate().map(|(class, confusion)| {
            let others = (0..names.len()).filter(|other| *other != class && confusion[*other] > 0);
            ClassStats {
                name: names[class].clone(),
                images: confusion.iter().sum(),
                correct: confusion[class],
                confused_with: others
                    .max_by_key(|other| confusion[*other])
                    .map(|other| names[other].clone()),
            }
        });
        let mut classes: Vec<ClassStats> = classes.collect();
        let mislabeled = predictions.iter().filter_map(|(image, probabilities)| {
            let image = &images[*image];
            let best = best(probabilities);
            let is_mislabeled =
                best != image.assignment.class && probabilities[best] > MISLABELED_THRESHOLD;
            // Predictions for a class with low recall are no evidence of mislabeling.
            let is_reliable = classes[image.assignment.class].recall() > 0.5;
            let path = image.path.display().to_string();
            (is_mislabeled && is_reliable).then(|| Mislabeled {
                path,
                class: names[best].clone(),
                probability: probabilities[best],
            })
        });
        let mut mislabeled: Vec<_> = mislabeled.collect();
        mislabeled.sort_by(|a, b| b.probability.total_cmp(&a.probability));
        classes.sort_by(|a, b| a.recall().total_cmp(&b.recall()));
        Evaluation { classes, mislabeled }
    }

    /// Returns the accuracy and the number of evaluated images.
    fn accuracy(&self) -> (f64, usize) {
        let sum = |count: fn(&ClassStats) -> usize| self.classes.iter().map(count).sum::<usize>();
        let correct = sum(|class| class.correct);
        let images = sum(|class| class.images);
        (correct as f64 / images.max(1) as f64, images)
    }

    /// Formats the report for the terminal, with the weakest classes first.
    pub fn to_text(&self) -> String {
        let (accuracy, images) = self.accuracy();
        let mut text = match images {
            0 => "There were no held-out images to evaluate it on".into(),
            _ => format!("Accuracy: {:.1} % on {images} held-out images", 100.0 * accuracy),
        };
        let held_out = self.classes.iter().filter(|class| class.images > 0);
        for class in held_out.clone().take(SHOWN_MAX) {
            let recall = 100.0 * class.recall();
            let images = class.images;
            text += &format!("\n  {}: {recall:.0} % of {images}", class.name);
            if let Some(confused_with) = &class.confused_with {
                text += &format!(", most often confused with {confused_with}");
            }
        }
        if let more @ 1.. = held_out.count().saturating_sub(SHOWN_MAX) {
            text += &format!("\n  {more} more classes have a higher recall");
        }
        if !self.mislabeled.is_empty() {
            text += "\nProbably mislabeled:";
        }
        for Mislabeled { path, class, probability } in self.mislabeled.iter().take(SHOWN_MAX) {
            text += &format!("\n  {path} looks like {class} ({:.0} %)", 100.0 * probability);
        }
        text
    }

    /// Returns the report's fields of the `--json` output.
    pub fn to_json(&self) -> Value {
        let classes = self.classes.iter().map(
            |class| json!({ "label": class.name, "images": class.images, "right": class.correct }),
        );
        let mislabeled = self.mislabeled.iter();
        let mislabeled = mislabeled.map(|it| json!({ "file": it.path, "label": it.class }));
        json!({
            "accuracy": self.accuracy().0,
            "classes": classes.collect::<Vec<_>>(),
            "doubtful": mislabeled.collect::<Vec<_>>(),
        })
    }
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

/// Returns the index and the predicted class probabilities of each held-out image.
fn predict_held_out(
    images: &[LabeledImage],
    embeddings: &Array2<f32>,
    text_embeddings: &Array2<f32>,
) -> Vec<(usize, Vec<f32>)> {
    let mut predictions = Vec::new();
    for Fold { held_out, training } in folds(images, text_embeddings.nrows()) {
        let labels: Vec<usize> = training.iter().map(|n| images[*n].assignment.class).collect();
        let head =
            LinearHead::train(&embeddings.select(Axis(0), &training), &labels, text_embeddings);
        let probabilities = head.probabilities(&embeddings.select(Axis(0), &held_out));
        predictions.extend(held_out.into_iter().zip(probabilities));
    }
    predictions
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
        Evaluation::new(&images, &embeddings, &names, &Array2::zeros((names.len(), COLUMNS)))
    }

    #[test]
    fn identical_classes_score_at_chance() {
        let (accuracy, images) = report(&[150, 150], 0.0, |_| false).accuracy();
        assert_eq!(images, 300);
        assert!((0.3..0.7).contains(&accuracy), "{accuracy}");
        let (accuracy, _) = report(&[40, 40], 2.0, |_| false).accuracy();
        assert!(accuracy > 0.95, "{accuracy}");
    }

    #[test]
    fn a_rare_class_is_learned_and_evaluated() {
        let report = report(&[150, 8], 1.5, |_| false);
        let rare = report.classes.iter().find(|class| class.name == "1");
        let rare = rare.expect("reported");
        assert_eq!(rare.images, 8);
        assert!(rare.correct >= 6, "{}", rare.correct);
    }

    #[test]
    fn images_of_a_low_recall_class_are_not_flagged_as_mislabeled() {
        let random = report(&[100, 5], 0.0, |_| false);
        assert!(random.classes[0].recall() <= 0.5);
        let name = &random.classes[0].name;
        let is_flagged = |image: &Mislabeled| image.path.starts_with(name);
        assert!(!random.mislabeled.iter().any(is_flagged));
    }

    #[test]
    fn a_test_split_replaces_cross_validation() {
        let divided = report(&[30, 30], 2.0, |number| number < 7);
        assert_eq!(divided.accuracy().1, 14);
    }
}
