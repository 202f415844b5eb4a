//! The part of a report that compares predicted and true labels.

use std::collections::BTreeSet;

use askama::Template;
use askama::filters::HtmlSafe;
use indicatif::HumanCount;

use super::page;
use crate::job::EndedJob;
use crate::metrics::{Class, Evaluation, percent};
use crate::tile::{Figure, Size, Tile};

/// Maximum number of classes in the confusion matrix.
const MATRIX_CLASSES_MAX: usize = 30;

/// The confusion matrix, the most confident mistakes and the classes.
#[derive(Template)]
#[template(path = "labels.html")]
pub(super) struct LabelSections<'a> {
    matrix: Vec<MatrixRow<'a>>,
    mistakes: Option<Vec<Figure>>,
    classes: &'a [Class],
}

// Its template has escaped it, so another template must not escape it again.
impl HtmlSafe for LabelSections<'_> {}

impl<'a> LabelSections<'a> {
    pub(super) fn new(job: &mut impl EndedJob, evaluation: &'a Evaluation) -> LabelSections<'a> {
        let tiles = Vec::from_iter(evaluation.mistakes.iter().map(Tile::of_mistake));
        let mistakes = Some(page::draw(job, &tiles, Size::Small));
        LabelSections { mistakes, ..LabelSections::without_mistakes(evaluation) }
    }

    pub(super) fn without_mistakes(evaluation: &'a Evaluation) -> LabelSections<'a> {
        LabelSections { matrix: matrix(evaluation), mistakes: None, classes: &evaluation.classes }
    }

    fn class_count(&self) -> HumanCount {
        HumanCount(self.classes.len() as u64)
    }
}

/// The predictions for the images of one true class.
struct MatrixRow<'a> {
    class: &'a Class,
    /// A count for each class of the matrix, and a last count for all other predictions.
    counts: Vec<u64>,
}

impl MatrixRow<'_> {
    fn share(&self, count: u64) -> f64 {
        count as f64 / self.class.support as f64
    }
}

/// Returns the indexes of the classes that the confusion matrix shows: the classes with the lowest
/// recall, and the classes that they are mistaken for.
fn matrix_classes(evaluation: &Evaluation) -> Vec<usize> {
    let weakest = evaluation.weakest_first().into_iter();
    let labels = weakest.flat_map(|class| [Some(&class.label), class.confused_with.as_ref()]);
    let mut indexes = labels.flatten().filter_map(|label| evaluation.position(label));
    let mut shown = BTreeSet::new();
    while shown.len() < MATRIX_CLASSES_MAX
        && let Some(index) = indexes.next()
    {
        shown.insert(index);
    }
    shown.into_iter().collect()
}

fn matrix(evaluation: &Evaluation) -> Vec<MatrixRow<'_>> {
    let shown = matrix_classes(evaluation);
    let mut rows = Vec::new();
    for index in &shown {
        let class = &evaluation.classes[*index];
        let confusions = evaluation.confusion_row(class);
        let mut counts = Vec::from_iter(shown.iter().map(|column| confusions[*column]));
        counts.push(class.support - counts.iter().sum::<u64>());
        rows.push(MatrixRow { class, counts });
    }
    rows
}

#[cfg(test)]
mod tests {
    use dlc_types::row::RowImage;

    use super::*;
    use crate::metrics::{Evaluator, Prediction};

    #[test]
    fn a_large_matrix_shows_the_weakest_classes_and_their_confusions() {
        let mut evaluator = Evaluator::new(0);
        for class in 0..1000 {
            let label = &format!("c{}", if class == 777 { 999 } else { class });
            let prediction = Prediction::Label { label, confidence: 0.5 };
            evaluator.add(RowImage::default(), &format!("c{class}"), prediction).unwrap();
        }
        let sections = LabelSections::new(&mut Vec::new(), &evaluator.finish()).to_string();
        let (html, _) = sections.split_once("</table>").unwrap();
        assert_eq!(html.matches("<tr>").count(), 1 + MATRIX_CLASSES_MAX);
        assert!(html.contains(">c777<") && html.contains(">c999<") && !html.contains(">c998<"));
        assert_eq!(html.matches("\"wrong\"").count(), 1);
    }
}
