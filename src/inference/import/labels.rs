//! Reads the lists of labels that lie beside a model, and refuses lists that contradict each other.
//!
//! One list may give a class another name than a second list does. But if both have a name for
//! different classes, one of them has the wrong order, and nothing shows which.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::conflict::{Conflict, Source};
use crate::directory::{ModelDirectory, ReadError};
use crate::preprocessor::Sourced;

/// The files with one label per line, in order of precedence.
pub(crate) const LABEL_FILES: [&str; 3] = ["labels.txt", "classes.txt", "class_names.txt"];
/// The table of the tags of a WD tagger, which also implies its preprocessing.
pub(crate) const TAGS_FILE: &str = "selected_tags.csv";

/// Reads the label files and the table of tags, in order of precedence.
pub(crate) fn read_files(
    directory: &ModelDirectory,
) -> Result<Vec<Sourced<Vec<String>>>, ReadError> {
    let mut lists = Vec::new();
    for name in LABEL_FILES {
        lists.extend(Sourced::new(
            directory.read_text(name)?.map(|text| lines(&text)),
            Source::File(name),
        ));
    }
    lists.extend(Sourced::new(
        directory.read_text(TAGS_FILE)?.and_then(tags),
        Source::File(TAGS_FILE),
    ));
    Ok(lists)
}

/// Parses one label per line, and strips the indexes that Teachable Machine puts before them.
fn lines(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let numbered =
        lines.clone().enumerate().map(|(number, line)| line.strip_prefix(&format!("{number} ")));
    let labels: Vec<&str> = numbered.collect::<Option<_>>().unwrap_or_else(|| lines.collect());
    labels.into_iter().map(String::from).collect()
}

/// Returns the column `name` of a CSV table.
fn tags(text: String) -> Option<Vec<String>> {
    let mut table = csv::Reader::from_reader(text.as_bytes());
    let column = table.headers().ok()?.iter().position(|header| header == "name")?;
    table.records().map(|record| Some(record.ok()?.get(column)?.into())).collect()
}

/// Returns whether `labels` only number the classes, as `LABEL_0` or `class0` do.
pub(crate) fn are_placeholders(labels: &[String]) -> bool {
    labels.iter().enumerate().all(|(class, label)| {
        let prefix = label.strip_suffix(&class.to_string());
        matches!(prefix, Some("" | "LABEL_" | "class"))
    })
}

/// Fails if two of the `lists` have the same names for different classes. A list whose length is
/// not among `counts` may belong to another model, and is ignored.
pub(crate) fn check_order(
    lists: &[Sourced<Vec<String>>],
    counts: RangeInclusive<usize>,
) -> Result<(), Conflict> {
    let lists = Vec::from_iter(lists.iter().filter(|list| counts.contains(&list.value.len())));
    for (index, first) in lists.iter().enumerate() {
        for second in &lists[index + 1..] {
            if let Some([here, there]) = find_move(&first.value, &second.value) {
                let claim = |list: &Sourced<Vec<String>>, class: usize| {
                    (
                        list.source,
                        format!("has the label {:?} for class {class}", list.value[class]),
                    )
                };
                return Err(Conflict::new(claim(first, here), claim(second, there)));
            }
        }
    }
    Ok(())
}

/// If `second` reorders names of `first`, returns the class that one such name has in each list.
fn find_move(first: &[String], second: &[String]) -> Option<[usize; 2]> {
    let [here, there] = [first, second].map(classes_by_name);
    let mut moves = Vec::new();
    for (name, classes) in &here {
        // Several classes may share a name, so one class in common shows that it has not moved.
        if let Some(others) = there.get(name).filter(|others| others.is_disjoint(classes)) {
            moves.push([*classes.first()?, *others.first()?]);
        }
    }
    let has_same_names = here.keys().eq(there.keys());
    // A renamed class may get the old name of another by chance, but a new order moves two names.
    // Names that are numbers often meet the placeholders of other classes.
    let is_reordered = moves.len() >= 2 && !are_placeholders(first) && !are_placeholders(second);
    moves.into_iter().min().filter(|_| has_same_names || is_reordered)
}

/// Groups the classes by their names, regardless of case and of the separator between words.
fn classes_by_name(labels: &[String]) -> BTreeMap<String, BTreeSet<usize>> {
    let mut classes = BTreeMap::<_, BTreeSet<_>>::new();
    for (class, label) in labels.iter().enumerate() {
        classes
            .entry(label.trim().to_lowercase().replace(['_', '-'], " "))
            .or_default()
            .insert(class);
    }
    classes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_files_are_read_as_their_exporters_write_them() {
        assert_eq!(lines("0 Class 1\r\n1 Class 2\r\n\r\n"), ["Class 1", "Class 2"]);
        assert_eq!(lines("0 euros\n5 euros"), ["0 euros", "5 euros"]);
        let table = "tag_id,name,category\n7,\"a, b\",0\n3,c,0\n";
        assert_eq!(tags(table.into()).unwrap(), ["a, b", "c"]);
    }

    #[test]
    fn a_list_may_rename_classes_but_not_reorder_their_names() {
        let moves = |first: &str, second: &str| {
            let [first, second] = [first, second].map(|list| lines(&list.replace(' ', "\n")));
            find_move(&first, &second)
        };
        assert_eq!(moves("ant bee cat", "ant cat bee"), Some([1, 2]));
        assert_eq!(moves("ant bee cat", "Bee ANT kitten"), Some([0, 1]));
        assert_eq!(moves("ant bee cat", "background ant bee"), Some([0, 1]));
        assert_eq!(moves("0 1 2", "1 0 2"), Some([0, 1]));
        assert_eq!(moves("ant bee cat", "ant bee cat"), None);
        assert_eq!(moves("ant bee cat", "Ameise Biene cat"), None);
        assert_eq!(moves("car truck bus", "vehicle car bus"), None);
        assert_eq!(moves("cat kitten dog puppy", "cat cat dog dog"), None);
        assert_eq!(moves("0 1 2 3", "1 2 5 10"), None);
    }
}
