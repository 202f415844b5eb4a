//! Evaluates a linear probe on held-out images.
//!
//! Uses the dataset's test split if it has one, and stratified k-fold cross-validation otherwise.

use std::path::PathBuf;

use dlc_model::linear::{Layer, Matrix};
use serde_json::{Value, json};

use super::examples::Place;

/// Number of cross-validation folds. Each image is held out exactly once.
const FOLDS: usize = 5;
/// An image is reported as mislabeled if another class gets a higher probability than this. On the
/// flowers dataset, that flags 37 of 40 mislabeled images and 5 of the 760 others.
const DOUBT: f32 = 0.7;
/// Maximum number of classes, and of suspect images, in the text report.
const SHOWN_MAX: usize = 10;

/// An image with its ground truth.
pub struct Image {
    /// The path to show in the report.
    pub path: PathBuf,
    /// The image's class and split.
    pub place: Place,
}

/// Held-out accuracy, per-class recall and probably mislabeled images.
pub struct Report {
    /// Sorted by ascending recall.
    classes: Vec<Class>,
    /// Probably mislabeled images: the path, the predicted class and its probability.
    doubtful: Vec<(String, String, f32)>,
}

struct Class {
    name: String,
    /// Number of evaluated images.
    images: usize,
    /// Number of correctly classified images.
    right: usize,
    /// The class that this one is most often confused with.
    rival: Option<String>,
}

impl Class {
    fn recall(&self) -> f64 {
        self.right as f64 / self.images.max(1) as f64
    }
}

impl Report {
    /// Trains and evaluates a linear head on each split.
    ///
    /// `embeddings` has the shape `[images, dimensions]`. `text_embeddings`, the prior for
    /// training, has the shape `[names, dimensions]`.
    pub fn new(images: &[Image], samples: &Matrix, names: &[String], texts: &Matrix) -> Report {
        let answers = judge(images, samples, texts);
        let mut taken = vec![vec![0; names.len()]; names.len()];
        for (image, shares) in &answers {
            taken[images[*image].place.class][best(shares)] += 1;
        }
        let classes = taken.iter().enumerate().map(|(class, taken)| {
            let others = (0..names.len()).filter(|other| *other != class && taken[*other] > 0);
            Class {
                name: names[class].clone(),
                images: taken.iter().sum(),
                right: taken[class],
                rival: others.max_by_key(|other| taken[*other]).map(|other| names[other].clone()),
            }
        });
        let mut classes: Vec<Class> = classes.collect();
        let doubtful = answers.iter().filter_map(|(image, shares)| {
            let (image, best) = (&images[*image], best(shares));
            let is_doubtful = best != image.place.class && shares[best] > DOUBT;
            // Predictions for a class with low recall are no evidence of mislabeling.
            let is_known = classes[image.place.class].recall() > 0.5;
            let path = image.path.display().to_string();
            (is_doubtful && is_known).then(|| (path, names[best].clone(), shares[best]))
        });
        let mut doubtful: Vec<_> = doubtful.collect();
        doubtful.sort_by(|a, b| b.2.total_cmp(&a.2));
        classes.sort_by(|a, b| a.recall().total_cmp(&b.recall()));
        Report { classes, doubtful }
    }

    /// Returns the accuracy and the number of evaluated images.
    fn accuracy(&self) -> (f64, usize) {
        let sum = |count: fn(&Class) -> usize| self.classes.iter().map(count).sum::<usize>();
        let (right, images) = (sum(|class| class.right), sum(|class| class.images));
        (right as f64 / images.max(1) as f64, images)
    }

    /// Formats the report for the terminal, with the weakest classes first.
    pub fn text(&self) -> String {
        let (accuracy, images) = self.accuracy();
        let mut text = match images {
            0 => "There were no held-out images to evaluate it on".into(),
            _ => format!("Accuracy: {:.1} % on {images} held-out images", 100.0 * accuracy),
        };
        let judged = self.classes.iter().filter(|class| class.images > 0);
        for class in judged.take(SHOWN_MAX) {
            let (recall, images) = (100.0 * class.recall(), class.images);
            text += &format!("\n  {}: {recall:.0} % of {images}", class.name);
            if let Some(rival) = &class.rival {
                text += &format!(", most often confused with {rival}");
            }
        }
        if let more @ 1.. = self.classes.len().saturating_sub(SHOWN_MAX) {
            text += &format!("\n  {more} more classes have a higher recall");
        }
        if !self.doubtful.is_empty() {
            text += "\nProbably mislabeled:";
        }
        for (path, class, share) in self.doubtful.iter().take(SHOWN_MAX) {
            text += &format!("\n  {path} looks like {class} ({:.0} %)", 100.0 * share);
        }
        text
    }

    /// Returns the report's fields of the `--json` output.
    pub fn json(&self) -> Value {
        let classes = self.classes.iter().map(
            |class| json!({ "label": class.name, "images": class.images, "right": class.right }),
        );
        let doubtful = self.doubtful.iter();
        let doubtful = doubtful.map(|(path, class, _)| json!({ "file": path, "label": class }));
        json!({
            "accuracy": self.accuracy().0,
            "classes": classes.collect::<Vec<_>>(),
            "doubtful": doubtful.collect::<Vec<_>>(),
        })
    }
}

fn best(shares: &[f32]) -> usize {
    let best = (0..shares.len()).max_by(|a, b| shares[*a].total_cmp(&shares[*b]));
    best.unwrap_or_default()
}

/// The indexes of the test images and of the training images.
type Split = (Vec<usize>, Vec<usize>);

fn splits(images: &[Image], classes: usize) -> Vec<Split> {
    let all = 0..images.len();
    let (judged, learned): Split = all.clone().partition(|it| images[*it].place.is_test);
    if !judged.is_empty() {
        return vec![(judged, learned)];
    }
    // Stratify by dealing each class round-robin over the folds.
    let mut dealt: Vec<usize> = (0..classes).collect();
    let folds = images.iter().map(|image| {
        let dealt = &mut dealt[image.place.class];
        *dealt += 1;
        *dealt % FOLDS
    });
    let folds: Vec<usize> = folds.collect();
    let split = |held| all.clone().partition(|image| folds[*image] == held);
    (0..FOLDS).map(split).collect()
}

/// Returns the index and the predicted class probabilities of each held-out image.
fn judge(images: &[Image], samples: &Matrix, texts: &Matrix) -> Vec<(usize, Vec<f32>)> {
    let mut answers = Vec::new();
    for (judged, learned) in splits(images, texts.rows) {
        let labels: Vec<usize> = learned.iter().map(|n| images[*n].place.class).collect();
        let layer = Layer::train(&samples.select(&learned), &labels, texts);
        let shares = layer.probabilities(&samples.select(&judged));
        let judged = judged.into_iter().enumerate();
        answers.extend(judged.map(|(row, image)| (image, shares.row(row).to_vec())));
    }
    answers
}

#[cfg(test)]
mod tests {
    use dlc_protocol::types::Rng;

    use super::*;

    const COLUMNS: usize = 40;

    /// Evaluates synthetic classes that differ by `distance` in one dimension, with noise in all.
    fn report(counts: &[usize], distance: f32, is_test: fn(usize) -> bool) -> Report {
        let (mut random, mut images) = (Rng::new(5), Vec::new());
        let mut numbers: Vec<f32> = Vec::new();
        for (class, count) in counts.iter().enumerate() {
            for number in 0..*count {
                let begin = numbers.len();
                numbers.extend((0..COLUMNS).map(|_| random.unit()));
                numbers[begin + class] += distance;
                images.push(Image {
                    path: format!("{class}/{number}").into(),
                    place: Place { class, is_test: is_test(number) },
                });
            }
        }
        let samples = Matrix { rows: images.len(), columns: COLUMNS, numbers };
        let names: Vec<String> = (0..counts.len()).map(|class| class.to_string()).collect();
        Report::new(&images, &samples, &names, &Matrix::zeros(names.len(), COLUMNS))
    }

    #[test]
    fn classes_that_do_not_differ_are_guessed() {
        let (accuracy, images) = report(&[150, 150], 0.0, |_| false).accuracy();
        assert_eq!(images, 300);
        assert!((0.3..0.7).contains(&accuracy), "{accuracy}");
        let (accuracy, _) = report(&[40, 40], 2.0, |_| false).accuracy();
        assert!(accuracy > 0.95, "{accuracy}");
    }

    #[test]
    fn a_class_with_few_images_is_recognised_and_judged() {
        let report = report(&[150, 8], 1.5, |_| false);
        let rare = report.classes.iter().find(|class| class.name == "1");
        let rare = rare.expect("reported");
        assert_eq!(rare.images, 8);
        assert!(rare.right >= 6, "{}", rare.right);
    }

    #[test]
    fn images_of_a_class_that_is_not_recognised_are_not_called_misfiled() {
        let random = report(&[100, 5], 0.0, |_| false);
        assert!(random.classes[0].recall() <= 0.5);
        let name = &random.classes[0].name;
        let is_blamed = |(path, ..): &(String, String, f32)| path.starts_with(name);
        assert!(!random.doubtful.iter().any(is_blamed));
    }

    #[test]
    fn images_that_were_set_aside_are_the_judges() {
        let divided = report(&[30, 30], 2.0, |number| number < 7);
        assert_eq!(divided.accuracy().1, 14);
    }
}
