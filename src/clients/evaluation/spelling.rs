//! Makes "did you mean" suggestions for true labels that a model does not know.

use indicatif::HumanCount;
use unicode_normalization::UnicodeNormalization as _;

/// Maximum number of unknown labels that the text and the report name. `--json` has all.
const UNKNOWN_LABELS_SHOWN_MAX: usize = 10;
/// Minimum length of a word in which a typo is tolerated. Shorter words that differ in one letter,
/// such as "cat" and "car", are rarely misspellings.
const MISSPELLING_CHARS_MIN: usize = 5;

/// Lists the first few `labels`, each with a "did you mean" from `model_labels` if there is a
/// match.
pub(crate) fn list_labels(labels: &[&str], model_labels: &[String]) -> String {
    let describe = |label: &&str| match similar_label(label, model_labels) {
        Some(similar) => format!("{label:?} (did you mean {similar:?}?)"),
        None => format!("{label:?}"),
    };
    let shown = labels.iter().take(UNKNOWN_LABELS_SHOWN_MAX);
    let mut list = shown.map(describe).collect::<Vec<_>>().join(", ");
    if let more @ 1.. = labels.len().saturating_sub(UNKNOWN_LABELS_SHOWN_MAX) {
        list += &format!(" and {} more", HumanCount(more as u64));
    }
    list
}

/// Returns the label in `model_labels` that is probably another spelling of `label`.
pub(crate) fn similar_label<'a>(label: &str, model_labels: &'a [String]) -> Option<&'a str> {
    let folded = fold(label);
    if folded.is_empty() {
        return None;
    }
    let is_word = folded.chars().all(char::is_alphabetic);
    let distance_max = usize::from(is_word && folded.chars().count() >= MISSPELLING_CHARS_MIN);
    let distances =
        model_labels.iter().map(|other| (strsim::osa_distance(&folded, &fold(other)), other));
    let (distance, closest) = distances.min_by_key(|(distance, _)| *distance)?;
    (distance <= distance_max).then_some(closest)
}

/// Removes differences in case, accents, punctuation, English plurals and the format of numbers.
fn fold(label: &str) -> String {
    if let Ok(number) = label.trim().parse::<f64>() {
        return number.to_string();
    }
    let letters = label.nfkd().filter(|letter| letter.is_alphanumeric());
    let word: String = letters.flat_map(char::to_lowercase).collect();
    match word.strip_suffix("ies") {
        Some(stem) => format!("{stem}y"),
        None => word.trim_end_matches('s').into(),
    }
}
