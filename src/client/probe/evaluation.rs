//! How good a network for classes of one's own is, judged on images that it has not learned from.

use std::path::PathBuf;

use dlc_model::linear::{Layer, Matrix};
use serde_json::{Value, json};

use super::examples::Place;

/// Unless the user has set images aside, each one is held out once: it is judged by a layer that was trained without this
/// share of the images.
const FOLDS: usize = 5;
/// An image for which another class gets more than this is probably in the wrong folder. Of 40 misfiled flowers this names
/// 37, and 5 of 760 others.
const DOUBT: f32 = 0.7;
/// How many classes and doubtful images are shown.
const SHOWN_MAX: usize = 10;

pub struct Image {
    pub path: PathBuf,
    pub place: Place,
}

pub struct Report {
    /// The least recognised one first.
    classes: Vec<Class>,
    /// Images that are probably in the wrong folder: the path, the class that they look like, and its share.
    doubtful: Vec<(String, String, f32)>,
}

struct Class {
    name: String,
    /// Images that were judged.
    images: usize,
    /// Those that were recognised.
    right: usize,
    /// The class for which the others were taken most often.
    rival: Option<String>,
}

impl Class {
    fn recall(&self) -> f64 {
        self.right as f64 / self.images.max(1) as f64
    }
}

impl Report {
    /// `samples` has a row for each image, and `texts` one for each name.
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
            // A class that is hardly recognised says nothing about its images.
            let is_known = classes[image.place.class].recall() > 0.5;
            let path = image.path.display().to_string();
            (is_doubtful && is_known).then(|| (path, names[best].clone(), shares[best]))
        });
        let mut doubtful: Vec<_> = doubtful.collect();
        doubtful.sort_by(|a, b| b.2.total_cmp(&a.2));
        classes.sort_by(|a, b| a.recall().total_cmp(&b.recall()));
        Report { classes, doubtful }
    }

    /// The share of right answers, and the number of images.
    fn accuracy(&self) -> (f64, usize) {
        let sum = |count: fn(&Class) -> usize| self.classes.iter().map(count).sum::<usize>();
        let (right, images) = (sum(|class| class.right), sum(|class| class.images));
        (right as f64 / images.max(1) as f64, images)
    }

    pub fn text(&self) -> String {
        let (accuracy, images) = self.accuracy();
        let mut text = match images {
            0 => "There were no images to judge it".into(),
            _ => format!(
                "It was right on {:.1} % of {images} images that it had not learned from",
                100.0 * accuracy
            ),
        };
        let judged = self.classes.iter().filter(|class| class.images > 0);
        for class in judged.take(SHOWN_MAX) {
            let (recall, images) = (100.0 * class.recall(), class.images);
            text += &format!("\n  {}: {recall:.0} % of {images}", class.name);
            if let Some(rival) = &class.rival {
                text += &format!(", the others look most like {rival}");
            }
        }
        if let more @ 1.. = self.classes.len().saturating_sub(SHOWN_MAX) {
            text += &format!("\n  {more} more classes were recognised better");
        }
        if !self.doubtful.is_empty() {
            text += "\nProbably in the wrong folder:";
        }
        for (path, class, share) in self.doubtful.iter().take(SHOWN_MAX) {
            text += &format!("\n  {path} looks like {class} ({:.0} %)", 100.0 * share);
        }
        text
    }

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

/// The images to judge and the images to learn from before.
type Split = (Vec<usize>, Vec<usize>);

fn splits(images: &[Image], classes: usize) -> Vec<Split> {
    let all = 0..images.len();
    let (judged, learned): Split = all.clone().partition(|it| images[*it].place.is_test);
    if !judged.is_empty() {
        return vec![(judged, learned)];
    }
    // Each part has as many images of a class.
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

/// The shares of the classes for the images that can be judged, by the numbers of these.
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

    /// Images of classes that differ by `distance` in one feature, and have noise in all.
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
