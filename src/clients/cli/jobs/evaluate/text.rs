//! Formats an [`Evaluation`] for a terminal. The length does not depend on the number of classes.

use dlc_evaluation::linear_probe::Conflict;
use dlc_evaluation::metrics::{Evaluation, Mistake, OTHER, percent};
use dlc_os::terminal;
use indicatif::HumanCount;

use crate::output::tables;

/// Maximum number of classes in the table and in the confusion matrix.
const CLASSES_SHOWN_MAX: usize = 20;
pub(crate) const MISTAKES_SHOWN_MAX: usize = 10;
/// Maximum length of a label in a table, in characters. Longer labels are truncated.
pub(super) const LABEL_CHARS_MAX: usize = 20;

/// Renders the metrics of each class, or of the weakest classes if there are many.
pub(crate) fn class_table(evaluation: &Evaluation) -> String {
    let count = evaluation.classes.len();
    let is_cut = count > CLASSES_SHOWN_MAX;
    let classes =
        if is_cut { evaluation.weakest_first() } else { evaluation.classes.iter().collect() };
    let rows = classes.into_iter().take(CLASSES_SHOWN_MAX).map(|class| {
        let mistaken_for = class.confused_with.as_deref();
        vec![
            shorten(&class.label, LABEL_CHARS_MAX),
            class.support.to_string(),
            percent(class.precision()),
            percent(class.recall()),
            shorten(mistaken_for.unwrap_or_default(), LABEL_CHARS_MAX),
        ]
    });
    let table = tables::table(&["Class", "Support", "Precision", "Recall", "Mistaken for"], rows);
    if !is_cut {
        return table;
    }
    let count = HumanCount(count as u64);
    format!("The {CLASSES_SHOWN_MAX} of {count} classes with the lowest recall:\n{table}")
}

/// Renders the confusion matrix, or says where to find it if it does not fit.
pub(super) fn matrix(evaluation: &Evaluation) -> String {
    match fit_matrix(evaluation, terminal::width().unwrap_or(usize::MAX)) {
        Some(matrix) => format!(
            "Confusion matrix (rows: true class; columns: prediction; {OTHER}: an error, or \
             a label that is no true class):\n{matrix}"
        ),
        None => {
            "The confusion matrix is too large to show: use --report FILE.html or --json".into()
        }
    }
}

/// Renders the confusion matrix within `width` characters, or returns `None` if it cannot fit.
/// Column titles are shortened as needed, down to three characters, because the row titles repeat
/// them in the same order.
fn fit_matrix(evaluation: &Evaluation, width: usize) -> Option<String> {
    if evaluation.classes.len() > CLASSES_SHOWN_MAX {
        return None;
    }
    let mut matrices = (3..=LABEL_CHARS_MAX).rev().map(|chars| draw_matrix(evaluation, chars));
    matrices.find(|matrix| matrix.lines().all(|line| line.chars().count() <= width))
}

fn draw_matrix(evaluation: &Evaluation, title_chars_max: usize) -> String {
    let titles = evaluation.classes.iter().map(|class| shorten(&class.label, title_chars_max));
    let mut lines = vec![[vec![String::new()], titles.collect(), vec![OTHER.into()]].concat()];
    for class in &evaluation.classes {
        let mut line = vec![shorten(&class.label, LABEL_CHARS_MAX)];
        line.extend(evaluation.confusion_row(class).iter().map(u64::to_string));
        lines.push(line);
    }
    let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max();
    let widths: Vec<usize> = (0..lines[0].len()).filter_map(width).collect();
    let draw_line = |line: &Vec<String>| -> String {
        line.iter().zip(&widths).map(|(cell, width)| format!("  {cell:>width$}")).collect()
    };
    lines.iter().map(draw_line).collect::<Vec<_>>().join("\n")
}

/// Lists the first few mistakes below `title`. Returns `None` if there are none.
pub(crate) fn mistakes<'a>(
    title: &str,
    mistakes: impl IntoIterator<Item = &'a Mistake>,
) -> Option<String> {
    let mut lines = String::new();
    for Mistake { image, truth, label, confidence } in mistakes.into_iter().take(MISTAKES_SHOWN_MAX)
    {
        let file = dlc_types::source::address::redact_url(&image.file);
        let line =
            format!("{file}: {truth}, predicted {label} ({})", percent(f64::from(*confidence)));
        lines += &format!("\n  {}", single_line(&line));
    }
    if lines.is_empty() { None } else { Some(format!("{title}:{lines}")) }
}

/// Lists the first few copies with different labels. Returns `None` if there are none.
pub(crate) fn conflicts(conflicts: &[Conflict]) -> Option<String> {
    if conflicts.is_empty() {
        return None;
    }
    let mut text = format!("{} images have a copy with another label, such as:", conflicts.len());
    for Conflict { file, truth } in conflicts.iter().take(MISTAKES_SHOWN_MAX) {
        let file = dlc_types::source::address::redact_url(file);
        text += &format!("\n  {}", single_line(&format!("{file}: {truth}")));
    }
    Some(text)
}

fn single_line(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

pub(super) fn shorten(label: &str, chars_max: usize) -> String {
    let label = single_line(label);
    if label.chars().count() <= chars_max {
        return label;
    }
    label.chars().take(chars_max - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use dlc_evaluation::metrics::{Evaluator, Prediction};

    use super::*;

    fn evaluate(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Evaluation {
        let mut evaluator = Evaluator::new(100);
        for (truth, label) in pairs {
            let prediction = Prediction::Label { label: label.as_ref(), confidence: 0.5 };
            evaluator.add(Default::default(), truth.as_ref(), prediction).unwrap();
        }
        evaluator.finish()
    }

    #[test]
    fn the_titles_of_the_matrix_shrink_to_fit() {
        let evaluation =
            evaluate([("dandelion", "dandelion"), ("dandelion", "bee"), ("rose", "dandelion")]);
        let expected = [
            "             dan…  rose  other",
            "  dandelion     1     0      1",
            "       rose     1     0      0",
        ];
        assert_eq!(fit_matrix(&evaluation, 30), Some(expected.join("\n")));
        assert_eq!(fit_matrix(&evaluation, 27), None);
    }

    #[test]
    fn of_a_thousand_classes_only_the_weakest_are_shown() {
        let predicted = |class| if class == 777 { 5 } else { class };
        let pairs = (0..1000).map(|class| (format!("c{class}"), format!("c{}", predicted(class))));
        let evaluation = evaluate(pairs);
        let table = class_table(&evaluation);
        assert!(table.starts_with("The 20 of 1,000 classes"), "{table}");
        assert!(table.contains("c777") && !table.contains("c999"), "{table}");
        assert_eq!(fit_matrix(&evaluation, usize::MAX), None);
    }
}
