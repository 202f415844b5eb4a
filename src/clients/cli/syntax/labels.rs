//! The argument of `--labels`: the `candidate_labels` of transformers' zero-shot pipeline.

use std::io;
use std::path::{Path, PathBuf};

use dlc_client::ErrorKind;
use dlc_model::manifest::{InvalidLabel, check_label};

use crate::error::Failure;

/// Maximum number of labels in a user's list.
const LABELS_MAX: usize = 1_000;
/// The file in which the Python package passes on a list, whose only label may have commas.
const PYTHON_LIST: &str = "list-of-labels.txt";
/// What separates the labels of a list.
const SEPARATORS: [char; 4] = [',', ';', '，', '、'];

/// Why the argument of `--labels` is invalid.
#[derive(Debug, thiserror::Error)]
pub enum LabelsError {
    #[error("{0} is a file, but its name does not end in .txt: rename it")]
    Extension(PathBuf),
    #[error(
        "there is no file {0}: name a .txt file with one label per line, or list the labels, \
         as in --labels \"rose, tulip\""
    )]
    Missing(PathBuf),
    #[error(
        "{0} has only one line, which would be one label with commas: put each label on a \
         line of its own"
    )]
    OneLine(PathBuf),
    #[error("cannot read {path}: {cause}")]
    Read { path: PathBuf, cause: io::Error },
    #[error(
        "{argument:?} has {count} labels: give 1 to {LABELS_MAX}, as in --labels \"rose, tulip\""
    )]
    Count { argument: String, count: usize },
    #[error(transparent)]
    Invalid(#[from] InvalidLabel),
}

impl Failure for LabelsError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

/// Parses a list with commas, or reads a `.txt` file in which each line is one label.
///
/// # Errors
/// The file is unusable, a label is invalid, or there are none or more than [`LABELS_MAX`].
pub(crate) fn parse(argument: &str) -> Result<Vec<String>, LabelsError> {
    let path = Path::new(argument);
    let labels = if path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("txt"))
    {
        let text = std::fs::File::open(path).and_then(dlc_os::text::read);
        let text = text.map_err(|cause| LabelsError::Read { path: path.into(), cause })?;
        let labels = trim(text.split(['\n', '\r']));
        let is_list_of_python = path.ends_with(PYTHON_LIST);
        if matches!(&labels[..], [only] if only.contains(SEPARATORS)) && !is_list_of_python {
            return Err(LabelsError::OneLine(path.into()));
        }
        labels
    } else if path.is_file() {
        return Err(LabelsError::Extension(path.into()));
    } else if !argument.contains(SEPARATORS) && looks_like_path(argument) {
        return Err(LabelsError::Missing(path.into()));
    } else {
        trim(argument.split(SEPARATORS))
    };
    if !(1..=LABELS_MAX).contains(&labels.len()) {
        return Err(LabelsError::Count { argument: argument.into(), count: labels.len() });
    }
    labels.iter().try_for_each(|label| check_label(label))?;
    Ok(labels)
}

/// Returns whether a single label is more likely the mistyped name of a file.
fn looks_like_path(label: &str) -> bool {
    let is_extension = |text: &str| {
        (2..=6).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphabetic())
    };
    label.rsplit_once('.').is_some_and(|(_, extension)| is_extension(extension))
        || label.rsplit_once('/').is_some_and(|(parent, _)| Path::new(parent).is_dir())
        || label.starts_with(['/', '~'])
}

fn trim<'a>(labels: impl Iterator<Item = &'a str>) -> Vec<String> {
    labels.map(str::trim).filter(|label| !label.is_empty()).map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_split_at_commas_and_a_file_only_at_line_breaks() {
        assert_eq!(parse("rose，a = b ,").expect("valid"), ["rose", "a = b"]);
        let directory = tempfile::tempdir().expect("created");
        let path = directory.path().join("words.TXT").display().to_string();
        let labels = ["a large, yellow sunflower", "E = mc²", "[sic]", "not sure"];
        std::fs::write(&path, format!("\u{feff}{}\n", labels.join("\r\n\r\n"))).expect("written");
        assert_eq!(parse(&path).expect("valid"), labels);
        std::fs::write(&path, "red, green, blue\n").expect("written");
        assert!(matches!(parse(&path), Err(LabelsError::OneLine(_))));
        for valid in ["St. Bernard", "AC/DC", "node.js,", "size 1.5"] {
            assert_eq!(parse(valid).expect("valid").len(), 1);
        }
        for invalid in ["", " , ", "nowhere.txt", "a\tb", "./wrods", "wrods.csv", "/no/words"] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }
}
