//! Finds the class of a model that a dataset's true label stands for.
//!
//! Most datasets spell a class as the model does. But an ImageNet model calls a class "tench, Tinca
//! tinca", and the directory of its images is named `tench` or `n01440764`.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use unicode_normalization::UnicodeNormalization;

/// The name of each class of ImageNet-1k, by its WordNet id. If two classes share a name, one of
/// them has a more specific name before it, and a `|` between the two.
static IMAGENET: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    let lines = include_str!("../../../../models/imagenet-classes.txt").lines();
    lines.map(|line| line.split_once(' ').expect("a line has an id and a name")).collect()
});

/// The labels of a model, by the names that a dataset may have for them.
pub struct ClassNames<'a> {
    labels: HashSet<&'a str>,
    /// The label with each first name, or `None` if different labels share that name.
    by_first_name: HashMap<String, Option<&'a str>>,
    /// The labels in the model's order, if a class number may stand for one.
    by_index: &'a [String],
}

impl<'a> ClassNames<'a> {
    /// Indexes some of a model's `labels`. A model without labels predicts the numbers of its
    /// classes.
    pub fn new(labels: impl IntoIterator<Item = &'a String>) -> ClassNames<'a> {
        let labels: HashSet<&str> = labels.into_iter().map(String::as_str).collect();
        let mut by_first_name = HashMap::new();
        for label in &labels {
            let entry = by_first_name.entry(first_name(label));
            entry.and_modify(|shared| *shared = None).or_insert(Some(*label));
        }
        ClassNames { labels, by_first_name, by_index: &[] }
    }

    /// Indexes all `labels` of a model, in its order. A class number then counts as an index,
    /// unless some label is a number itself.
    pub fn of_model(labels: &'a [String]) -> ClassNames<'a> {
        let has_numbers = labels.iter().any(|label| class_number(label).is_some());
        ClassNames { by_index: if has_numbers { &[] } else { labels }, ..ClassNames::new(labels) }
    }

    /// Returns the model's label for the true label `truth`, or `None` if it lacks that class.
    pub fn find<'b>(&'b self, truth: &'b str) -> Option<&'b str> {
        if self.labels.is_empty() {
            return class_number(truth).map(|_| truth);
        }
        if let Some(label) = class_number(truth).and_then(|index| self.by_index.get(index)) {
            return Some(label);
        }
        let mut synonyms = IMAGENET.get(truth).into_iter().flat_map(|names| names.split('|'));
        self.find_by_name(truth).or_else(|| synonyms.find_map(|name| self.find_by_name(name)))
    }

    fn find_by_name(&self, name: &str) -> Option<&'a str> {
        match self.labels.get(name) {
            Some(label) => Some(label),
            None => *self.by_first_name.get(&spelling(name))?,
        }
    }

    /// Returns the model's label for the true label `truth`, or else `truth` itself.
    pub fn translate<'b>(&'b self, truth: &'b str) -> &'b str {
        self.find(truth).unwrap_or(truth)
    }
}

fn class_number(text: &str) -> Option<usize> {
    text.parse::<usize>().ok().filter(|number| number.to_string() == text)
}

/// Returns the first of the synonyms in `label`, with spaces between its words.
fn first_name(label: &str) -> String {
    // The lists of Caffe and of the ONNX model zoo put the WordNet id before the synonyms.
    let synonyms = match label.split_once(' ') {
        Some((id, synonyms)) if IMAGENET.contains_key(id) => synonyms,
        _ => label,
    };
    spelling(synonyms.split(", ").next().unwrap_or_default())
}

/// Returns `name` with spaces between its words, and with one Unicode form of its accents.
fn spelling(name: &str) -> String {
    name.replace('_', " ").nfc().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(labels: &[&str], truth: &str) -> Option<String> {
        let labels = Vec::from_iter(labels.iter().map(|label| label.to_string()));
        ClassNames::of_model(&labels).find(truth).map(String::from)
    }

    #[test]
    fn a_class_of_imagenet_is_found_by_its_id_and_by_its_first_name() {
        for label in [
            "great white shark",
            "great_white_shark",
            "great white shark, white shark, man-eater",
            "n01484850 great white shark, white shark",
        ] {
            for truth in [label, "n01484850", "great white shark", "great_white_shark"] {
                assert_eq!(find(&["tench", label], truth).as_deref(), Some(label), "{truth}");
            }
            assert_eq!(find(&["tench", label], "shark"), None);
        }
        assert_eq!(find(&["gr\u{fc}n"], "gru\u{308}n").as_deref(), Some("gr\u{fc}n"));
        assert_eq!(IMAGENET.len(), 1_000);
    }

    #[test]
    fn a_name_that_two_classes_share_is_not_guessed() {
        let labels = ["maillot", "maillot, tank suit", "crane, bird", "crane, machine"];
        assert_eq!(find(&labels, "n03710637").as_deref(), Some("maillot"));
        assert_eq!(find(&labels, "n03710721").as_deref(), Some("maillot, tank suit"));
        assert_eq!(find(&labels, "crane"), None);
        assert_eq!(find(&["crane bird", "crane"], "n02012849").as_deref(), Some("crane bird"));
        assert_eq!(find(&["crane"], "n02012849").as_deref(), Some("crane"));
    }

    #[test]
    fn a_number_is_an_index_unless_the_model_has_numbers_as_labels() {
        assert_eq!(find(&["cat", "dog"], "1").as_deref(), Some("dog"));
        assert_eq!([find(&["cat", "dog"], "2"), find(&["5", "7"], "1")], [None, None]);
        assert_eq!(find(&["1", "0"], "1").as_deref(), Some("1"));
    }

    #[test]
    fn a_model_without_labels_has_the_classes_that_are_numbers() {
        assert_eq!(find(&[], "7").as_deref(), Some("7"));
        assert_eq!([find(&[], "07"), find(&[], "n01484850")], [None, None]);
    }
}
