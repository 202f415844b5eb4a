//! Lists of zero-shot labels, as `--labels` and `models/default-labels.txt` give them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};

/// Maximum number of labels in a user's list.
pub const LABELS_MAX: usize = 1_000;

/// Why the argument of `--labels` is invalid.
#[derive(Debug, thiserror::Error)]
pub enum LabelsError {
    /// It names a file of another type.
    #[error("{0} is a file, but its name does not end in .txt: rename it")]
    Extension(PathBuf),
    /// The file cannot be read.
    #[error("cannot read {path}: {cause}")]
    Read {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The file has another encoding.
    #[error("{0} is not valid UTF-8: save it as UTF-8")]
    NotUtf8(PathBuf),
    /// A label is repeated under another heading.
    #[error("{path} has the label {label:?} in more than one group: keep one, or rename the other")]
    SeveralGroups {
        /// The label file.
        path: PathBuf,
        /// The repeated label.
        label: String,
    },
    /// There are no labels, or more than [`LABELS_MAX`].
    #[error(
        "{argument:?} has {count} labels: give 1 to {LABELS_MAX}, as in --labels \"rose, tulip\""
    )]
    Count {
        /// The list, or the path of the file.
        argument: String,
        /// The number of labels.
        count: usize,
    },
}

/// A label and the prompts that describe it to the text encoder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelPrompts {
    /// The name shown to the user.
    pub label: String,
    /// Phrases for the text encoder. Their embeddings are averaged.
    pub prompts: Vec<String>,
    /// The broader category under which the label is sorted and reported.
    pub group: Option<String>,
}

impl LabelPrompts {
    /// Creates a label that is its own only prompt.
    pub fn new(text: &str) -> LabelPrompts {
        LabelPrompts { label: text.into(), prompts: vec![text.into()], group: None }
    }

    fn parse(label: &str, texts: &str) -> LabelPrompts {
        let texts = texts.split(',').map(str::trim).filter(|text| !text.is_empty());
        let prompts: Vec<String> = texts.map(String::from).collect();
        if prompts.is_empty() {
            return LabelPrompts::new(label.trim());
        }
        LabelPrompts { label: label.trim().into(), prompts, group: None }
    }

    /// Returns the label and its prompts in lowercase, because the text encoder ignores case.
    fn fold_case(&self) -> (String, Vec<String>) {
        (
            self.label.to_lowercase(),
            self.prompts.iter().map(|prompt| prompt.to_lowercase()).collect(),
        )
    }
}

/// Parses the argument of `--labels`: an inline list, or a `.txt` file with one label per line.
///
/// A line such as `Hund = dog, puppy` gives the displayed label, then its prompts. A line such as
/// `[animals]` names the group of the labels below it.
///
/// # Errors
/// The file is unreadable, is not UTF-8 or has another extension, a label is in two groups, or the
/// number of labels is not between 1 and [`LABELS_MAX`].
pub fn parse_labels(argument: &str) -> Result<Vec<LabelPrompts>, LabelsError> {
    let path = Path::new(argument);
    let is_file = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("txt"));
    if !is_file && path.is_file() {
        return Err(LabelsError::Extension(path.into()));
    }
    let mut prompts: Vec<LabelPrompts> = if is_file {
        let text =
            std::fs::read(path).map_err(|cause| LabelsError::Read { path: path.into(), cause })?;
        let text = String::from_utf8(text).map_err(|_| LabelsError::NotUtf8(path.into()))?;
        parse_label_file(text.trim_start_matches('\u{feff}'))
    } else {
        parse_label_list(argument)
    };
    prompts.retain(|entry| !entry.label.is_empty());
    if prompts.is_empty() || prompts.len() > LABELS_MAX {
        return Err(LabelsError::Count { argument: argument.into(), count: prompts.len() });
    }
    if let Some(entry) = find_group_conflict(&prompts) {
        return Err(LabelsError::SeveralGroups { path: path.into(), label: entry.label.clone() });
    }
    Ok(prompts)
}

/// Finds an entry that [`merge_duplicates`] would merge into one of another group.
fn find_group_conflict(entries: &[LabelPrompts]) -> Option<&LabelPrompts> {
    let mut by_label = HashMap::new();
    let mut by_meaning = HashMap::new();
    entries.iter().find(|entry| {
        *by_label.entry(&entry.label).or_insert(&entry.group) != &entry.group
            || *by_meaning.entry(entry.fold_case()).or_insert(&entry.group) != &entry.group
    })
}

fn parse_label_file(text: &str) -> Vec<LabelPrompts> {
    let mut group = None;
    let mut entries = Vec::new();
    for line in text.lines().map(str::trim) {
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            group = Some(name.trim().to_string()).filter(|name| !name.is_empty());
            continue;
        }
        let (label, texts) = line.split_once('=').unwrap_or((line, line));
        entries.push(LabelPrompts { group: group.clone(), ..LabelPrompts::parse(label, texts) });
    }
    entries
}

/// Splits an inline label list at commas (including the CJK forms) and semicolons.
pub fn parse_label_list(text: &str) -> Vec<LabelPrompts> {
    let prompts =
        text.split([',', ';', '，', '、']).map(str::trim).filter(|prompt| !prompt.is_empty());
    prompts.map(LabelPrompts::new).collect()
}

/// Merges repeated labels, which would otherwise split their probability. Labels that differ only
/// in case count as repeated if their prompts do too, because the text encoder ignores case.
pub(super) fn merge_duplicates(entries: Vec<LabelPrompts>) -> Vec<LabelPrompts> {
    let mut merged: Vec<LabelPrompts> = Vec::new();
    let mut seen = HashSet::new();
    for entry in entries {
        if !seen.insert(entry.fold_case()) {
            continue;
        }
        match merged.iter_mut().find(|known| known.label == entry.label) {
            Some(known) => known.prompts.extend(entry.prompts),
            None => merged.push(entry),
        }
    }
    merged
}

/// Returns the labels of each group.
pub fn groups(entries: &[LabelPrompts]) -> BTreeMap<String, Vec<String>> {
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for entry in entries {
        if let Some(group) = &entry.group {
            groups.entry(group.clone()).or_default().push(entry.label.clone());
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_parse_from_a_list_or_a_file() {
        let entry = |label: &str, texts: &[&str]| LabelPrompts {
            label: label.into(),
            prompts: texts.iter().map(|text| text.to_string()).collect(),
            group: None,
        };
        let prompts = parse_labels("rose，a = b ;,").expect("valid");
        assert_eq!(prompts, [entry("rose", &["rose"]), entry("a = b", &["a = b"])]);
        let directory = tempfile::tempdir().expect("created");
        let path = directory.path().join("words.TXT").display().to_string();
        std::fs::write(&path, "\u{feff}Hund = dog, puppy\r\n\r\nrose\n").expect("written");
        let prompts = parse_labels(&path).expect("valid");
        assert_eq!(prompts, [entry("Hund", &["dog", "puppy"]), entry("rose", &["rose"])]);
        for empty in ["", " , ", "nowhere.txt"] {
            assert!(parse_labels(empty).is_err(), "{empty:?}");
        }
    }

    #[test]
    fn a_heading_groups_the_labels_below_it() {
        let entries = parse_label_file("sky\n[animals]\ndog = dog, puppy\ncat\n[ food ]\nsoup");
        let groups = serde_json::to_string(&groups(&entries)).expect("serialized");
        assert_eq!(groups, r#"{"animals":["dog","cat"],"food":["soup"]}"#);
        assert_eq!(entries.len(), 4);
    }

    #[test]
    fn a_label_without_prompts_is_its_own_prompt() {
        assert_eq!(parse_label_file("cat =\ndog = ,"), parse_label_list("cat, dog"));
    }

    #[test]
    fn a_label_in_two_groups_is_refused() {
        let directory = tempfile::tempdir().expect("created");
        let path = directory.path().join("labels.txt").display().to_string();
        let parse = |text: &str| {
            std::fs::write(&path, text).expect("written");
            parse_labels(&path)
        };
        for text in ["[a]\ndog\n[b]\ndog = puppy", "[a]\nDog\n[b]\ndog", "dog\n[a]\ndog"] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.contains("\"dog\" in more than one group"), "{error}");
        }
        parse("[a]\ndog\n\nTurkey = country\n[b]\n\nturkey = bird\n[a]\ndog").expect("valid");
    }

    #[test]
    fn repeated_labels_are_merged() {
        let merged = merge_duplicates(parse_label_list("cat, cat, coffee, Cat"));
        assert_eq!(merged, parse_label_list("cat, coffee"));
        let entries = [("pet", "cat"), ("Turkey", "country"), ("turkey", "bird"), ("pet", "dog")];
        let expected = [("pet", "cat, dog"), ("Turkey", "country"), ("turkey", "bird")];
        let parse = |(label, prompts)| LabelPrompts::parse(label, prompts);
        assert_eq!(merge_duplicates(entries.map(parse).into()), expected.map(parse));
    }
}
