//! The part of a report that compares predicted and true labels.

use std::collections::BTreeSet;

use dlc_protocol::results::{ResultSummary, RowImage};
use indicatif::HumanCount;

use super::html::{self, escape, paragraphs, table_row};
use crate::classification::{headline, remarks, warnings};
use crate::job::EndedJob;
use crate::metrics::{Class, Evaluation, Mistake, OTHER, percent};

/// Maximum number of classes in the confusion matrix.
const MATRIX_CLASSES_MAX: usize = 30;

/// Renders the accuracy, the confusion matrix, the most confident mistakes and the classes.
pub(super) fn render(
    job: &mut impl EndedJob,
    summary: &ResultSummary,
    evaluation: &Evaluation,
) -> String {
    let accuracy = headline(summary, evaluation);
    let remarks = paragraphs("dim", &remarks(summary, evaluation));
    let warnings = paragraphs("warning", &warnings(summary, evaluation));
    let matrix = matrix(evaluation);
    let classes: String = evaluation.classes.iter().map(class_row).collect();
    let entries = Vec::from_iter(evaluation.mistakes.iter().map(mistake_card));
    let cards = html::cards(job, &entries, |_, jpeg| jpeg);
    let mistakes_note = match evaluation.mistakes[..] {
        [] => "No image has a wrong label.",
        _ => "The images are those that had these names when the report was written.",
    };
    format!(
        r#"<p class="accuracy">{accuracy}</p>
{remarks}{warnings}<h2>Confusion matrix</h2>
{matrix}
<h2>Most confident mistakes</h2>
<p class="dim">{mistakes_note}</p>
{cards}<h2>Classes</h2>
<div class="scroll" tabindex="0"><table class="classes">
<tr><th>Class</th><th>Support</th><th>Precision</th><th>Recall</th><th>Errors</th>
<th>Most often mistaken for</th></tr>
{classes}</table></div>
"#
    )
}

fn class_row(class: &Class) -> String {
    let cells = [
        HumanCount(class.support).to_string(),
        percent(class.precision()),
        percent(class.recall()),
        HumanCount(class.errors).to_string(),
        escape(class.confused_with.as_deref().unwrap_or_default()),
    ];
    table_row(&class.label, &cells)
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

fn matrix(evaluation: &Evaluation) -> String {
    let shown = matrix_classes(evaluation);
    let labels = shown.iter().map(|index| evaluation.classes[*index].label.as_str());
    let titles: String = labels.chain([OTHER]).map(|label| matrix_title(label, "col")).collect();
    let rows: String = shown.iter().map(|index| matrix_row(evaluation, *index, &shown)).collect();
    let selection = match evaluation.classes.len() {
        ..=MATRIX_CLASSES_MAX => String::new(),
        count => format!(
            " Of {} classes, these are the weakest and those that they are mistaken for; --json \
             has all.",
            HumanCount(count as u64)
        ),
    };
    format!(
        "<p class=\"dim\">Rows are true classes, and columns are predictions. The last column \
         counts errors, and labels without a column. The shade is the share of \
         the row.{selection}</p>\n<div class=\"scroll\" tabindex=\"0\"><table class=\"matrix\">\n\
         <tr><td></td>{titles}</tr>\n{rows}</table></div>"
    )
}

fn matrix_title(label: &str, scope: &str) -> String {
    let label = escape(label);
    format!("<th scope=\"{scope}\" title=\"{label}\"><span>{label}</span></th>")
}

/// Renders the confusion matrix's row for the true class `index`. `shown` has the indexes of the
/// classes that have a column.
fn matrix_row(evaluation: &Evaluation, index: usize, shown: &[usize]) -> String {
    let class = &evaluation.classes[index];
    let row = evaluation.confusion_row(class);
    let cell = |kind: &str, count: u64| match count {
        0 => "<td class=\"dim\">0</td>".into(),
        _ => {
            let share = count as f64 / class.support as f64;
            format!("<td class=\"{kind}\" style=\"--share:{share:.3}\">{count}</td>")
        }
    };
    let kind = |column: usize| if column == index { "correct" } else { "wrong" };
    let cells: String = shown.iter().map(|column| cell(kind(*column), row[*column])).collect();
    let other = class.support - shown.iter().map(|column| row[*column]).sum::<u64>();
    format!("<tr>{}{cells}{}</tr>\n", matrix_title(&class.label, "row"), cell("wrong", other))
}

/// Returns a misclassified image, and its caption in HTML.
fn mistake_card(mistake: &Mistake) -> (RowImage, String) {
    let truth = escape(&mistake.truth);
    let label = escape(&mistake.label);
    let confidence = percent(f64::from(mistake.confidence));
    let caption = format!("True: <b>{truth}</b><br>Predicted: <b>{label}</b> ({confidence})<br>");
    (mistake.image.clone(), caption)
}

#[cfg(test)]
mod tests {
    use crate::metrics::{Evaluator, Prediction};

    use super::*;

    #[test]
    fn a_large_matrix_shows_the_weakest_classes_and_their_confusions() {
        let mut evaluator = Evaluator::new(0);
        for class in 0..1000 {
            let label = &format!("c{}", if class == 777 { 999 } else { class });
            let prediction = Prediction::Label { label, confidence: 0.5 };
            evaluator.add(RowImage::default(), &format!("c{class}"), prediction).unwrap();
        }
        let html = matrix(&evaluator.finish());
        assert_eq!(html.matches("<tr>").count(), 1 + MATRIX_CLASSES_MAX);
        assert!(html.contains(">c777<") && html.contains(">c999<") && !html.contains(">c998<"));
        assert_eq!(html.matches("\"wrong\"").count(), 1);
    }
}
