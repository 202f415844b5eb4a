//! Finds the labeled examples for `train NAME DIRECTORY`, with one subdirectory per class.
//!
//! This is the layout of torchvision's `ImageFolder`. A dataset may also be split beforehand, as in
//! `train/daisy` and `test/daisy`; the probe is then trained on one split and evaluated on the
//! others.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};

use dlc_util::progress;
use dlc_util::terminal::{counted, notice};
use unicode_normalization::UnicodeNormalization as _;

use crate::images::files;
use crate::images::files::{InputError, InputFile, is_ignored_name};

/// Minimum number of training images per class.
const IMAGES_MIN: usize = 5;

/// Why a directory is not a usable training dataset.
#[derive(Debug, thiserror::Error)]
pub enum ExamplesError {
    /// A directory cannot be listed.
    #[error(transparent)]
    Input(#[from] InputError),
    /// A class directory's name is not a valid label.
    #[error("{0:?} has a line break or another control character in its name: rename it")]
    ControlCharacter(PathBuf),
    /// There are fewer than two classes.
    #[error(
        "{path} has {count} {} with images, but at least 2 are needed: create one per class",
        if *.count == 1 { "subdirectory" } else { "subdirectories" }
    )]
    TooFewClasses {
        /// The file or directory.
        path: PathBuf,
        /// The number of classes.
        count: usize,
    },
    /// A class has too few training images.
    #[error(
        "in {path}, the class {class:?} has {} for training, but at least {IMAGES_MIN} are \
         needed: add some, or remove its directory",
        counted(*.count as u64, "image")
    )]
    TooFewImages {
        /// The file or directory.
        path: PathBuf,
        /// The class's name.
        class: String,
        /// The number of its training images.
        count: usize,
    },
}

/// The labeled files of a dataset.
#[derive(Default)]
pub struct Examples {
    /// The class names, in alphabetical order.
    pub classes: Vec<String>,
    /// All files, grouped by class.
    pub files: Vec<InputFile>,
    /// The class and split of each entry of `files`.
    pub assignments: Vec<Assignment>,
}

/// The class and split of an example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Index into [`Examples::classes`].
    pub class: usize,
    /// What the example is used for.
    pub split: Split,
}

/// A part of a dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    /// The probe is trained on it.
    Training,
    /// It is held out for evaluation.
    Test,
}

/// Finds the classes and their files. Empty class directories are skipped with a notice.
///
/// # Errors
/// The directory is unreadable or has fewer than two classes, a class name contains a control
/// character, or a class has too few training images.
pub fn find(directory: &Path) -> Result<Examples, ExamplesError> {
    let mut classes: BTreeMap<String, (String, Vec<(InputFile, Split)>)> = BTreeMap::new();
    let mut paths = Vec::new();
    let mut names = Vec::new();
    let directories = class_directories(directory)?;
    let mut seen = directories.iter().flat_map(|(path, _)| path.canonicalize()).collect();
    for (path, split) in directories {
        for (path, name) in expand_nested(path.clone(), name_of(&path), &mut seen) {
            paths.push(path);
            names.push((name, split));
        }
    }
    // One walk for all, so that a link into another class does not relabel its images.
    let lists = files::find_each(&paths)?;
    for ((path, (name, split)), found) in paths.into_iter().zip(names).zip(lists) {
        // macOS and Linux use different Unicode normalization forms for the same name.
        let name: String = name.nfc().collect();
        let key = name.to_lowercase();
        if name.contains(char::is_control) {
            return Err(ExamplesError::ControlCharacter(path));
        }
        if found.is_empty() {
            notice(&format!("skipped a class: {} has no files of its own", path.display()));
            continue;
        }
        let class = classes.entry(key).or_insert_with(|| (name, Vec::new()));
        class.1.extend(found.into_iter().map(|file| (file, split)));
    }
    if classes.len() < 2 {
        return Err(ExamplesError::TooFewClasses { path: directory.into(), count: classes.len() });
    }
    let mut examples = Examples::default();
    for (class, (name, files)) in classes.into_values().enumerate() {
        examples.classes.push(name);
        for (file, split) in files {
            examples.files.push(file);
            examples.assignments.push(Assignment { class, split });
        }
    }
    check_counts(directory, &examples.classes, &examples.assignments)?;
    let count = examples.classes.len();
    notice(&format!("{count} classes: {}", examples.classes.join(", ")));
    Ok(examples)
}

/// Checks that every class has enough training images.
///
/// # Errors
/// [`ExamplesError::TooFewImages`] for the first class that has not.
pub fn check_counts(
    directory: &Path,
    classes: &[String],
    assignments: &[Assignment],
) -> Result<(), ExamplesError> {
    for (class, name) in classes.iter().enumerate() {
        let is_training = |assignment: &&Assignment| {
            assignment.class == class && assignment.split == Split::Training
        };
        let count = assignments.iter().filter(is_training).count();
        if count < IMAGES_MIN {
            return Err(ExamplesError::TooFewImages {
                path: directory.into(),
                class: name.clone(),
                count,
            });
        }
    }
    Ok(())
}

/// Returns the class directories, each with its split.
fn class_directories(directory: &Path) -> Result<Vec<(PathBuf, Split)>, ExamplesError> {
    let mut children = subdirectories(directory)?;
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    for link in paths.iter().filter(|path| !path.exists()) {
        notice(&format!("skipped a class: {} is a broken symbolic link", link.display()));
    }
    let is_hidden = |path: &Path| is_ignored_name(path.file_name().unwrap_or_default());
    if let stray @ 1.. = paths.iter().filter(|path| path.is_file() && !is_hidden(path)).count() {
        let directory = directory.display();
        let stray = counted(stray as u64, "file");
        notice(&format!("{directory}: skipped {stray} outside the class subdirectories"));
    }
    // An unpacked archive often has a single top-level directory.
    while let [only] = &children[..]
        && let Ok(deeper) = subdirectories(only)
        && deeper.len() > 1
    {
        children = deeper;
    }
    let has_classes =
        |path: &PathBuf| subdirectories(path).is_ok_and(|classes| !classes.is_empty());
    let split = |path: &PathBuf| split_by_name(path).filter(|_| has_classes(path));
    let splits: Vec<Option<Split>> = children.iter().map(split).collect();
    let is_split = splits.contains(&Some(Split::Training))
        && (splits.contains(&Some(Split::Test))
            || children.iter().all(|child| split_by_name(child).is_some()));
    if !is_split {
        return Ok(children.into_iter().map(|path| (path, Split::Training)).collect());
    }
    let mut directories = Vec::new();
    for (path, split) in children.iter().zip(splits) {
        match split {
            Some(split) => directories.extend(
                subdirectories(path)?.into_iter().map(|subdirectory| (subdirectory, split)),
            ),
            None => notice(&format!("skipped {}: it has no classes", path.display())),
        }
    }
    Ok(directories)
}

/// Expands a directory that contains only subdirectories into classes such as `Rosa/canina`.
/// `seen` holds the canonical paths of the directories so far, to which links are not followed.
fn expand_nested(
    path: PathBuf,
    name: String,
    seen: &mut HashSet<PathBuf>,
) -> Vec<(PathBuf, String)> {
    let watch = progress::watch(&path);
    let mut entries = std::fs::read_dir(&path).into_iter().flatten().flatten();
    let has_files = entries.any(|entry| entry.path().is_file());
    drop(watch);
    let mut directories = subdirectories(&path).unwrap_or_default();
    if has_files || directories.is_empty() {
        return vec![(path, name)];
    }
    directories.retain(|candidate| {
        let is_new = candidate.canonicalize().is_ok_and(|canonical| seen.insert(canonical));
        is_new || !candidate.is_symlink()
    });
    let children = directories.into_iter().flat_map(|directory| {
        let name = format!("{name}/{}", name_of(&directory));
        expand_nested(directory, name, seen)
    });
    children.collect()
}

/// Returns the split that a directory is named like, if any.
fn split_by_name(path: &Path) -> Option<Split> {
    let name = name_of(path).to_lowercase();
    // Whole words only: "festival" and "devices" are not splits.
    name.split(|c: char| !c.is_alphabetic()).find_map(|word| {
        match word.strip_suffix("set").or(word.strip_suffix("data")).unwrap_or(word) {
            "train" | "training" => Some(Split::Training),
            "test" | "tests" | "testing" | "val" | "valid" | "validation" | "eval"
            | "evaluation" | "dev" | "holdout" => Some(Split::Test),
            _ => None,
        }
    })
}

/// Returns the sorted subdirectories, without hidden and system directories.
fn subdirectories(directory: &Path) -> Result<Vec<PathBuf>, ExamplesError> {
    let _watch = progress::watch(directory);
    let list = || directory.read_dir()?.map(|entry| Ok(entry?.path())).collect();
    let paths: io::Result<Vec<PathBuf>> = list();
    let paths = paths.map_err(|cause| InputError::Unreadable { path: directory.into(), cause })?;
    let is_included =
        |path: &PathBuf| path.is_dir() && !is_ignored_name(path.file_name().unwrap_or_default());
    let mut paths: Vec<PathBuf> = paths.into_iter().filter(is_included).collect();
    paths.sort();
    Ok(paths)
}

fn name_of(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates these directories with five files each, and returns the name, training count and
    /// test count of each class.
    fn classes(directories: &[&str]) -> Result<Vec<(String, usize, usize)>, String> {
        let directory = tempfile::tempdir().expect("created");
        for name in directories {
            let path = directory.path().join(name);
            std::fs::create_dir_all(&path).expect("created");
            let files = (0..IMAGES_MIN).filter(|_| !name.contains("empty"));
            files.for_each(|file| {
                std::fs::write(path.join(format!("{file}.jpg")), "").expect("written")
            });
        }
        let examples = find(directory.path()).map_err(|error| error.to_string())?;
        let count = |class, split| {
            let assignment = Assignment { class, split };
            examples.assignments.iter().filter(|other| **other == assignment).count()
        };
        let classes = examples.classes.iter().enumerate();
        let classes = classes
            .map(|(n, name)| (name.clone(), count(n, Split::Training), count(n, Split::Test)));
        Ok(classes.collect())
    }

    #[test]
    fn each_visible_subdirectory_is_a_class() {
        let found = classes(&["b", "a", "a/deep", "@eaDir", "lost+found", "empty"]);
        assert_eq!(found, Ok(vec![("a".into(), 10, 0), ("b".into(), 5, 0)]));
        let found = classes(&["Rosa/canina", "Rosa/gallica", "oak"]);
        let expected = ["oak", "Rosa/canina", "Rosa/gallica"].map(|class| (class.into(), 5, 0));
        assert_eq!(found, Ok(expected.into()));
        let alone = classes(&["a", "__MACOSX"]).expect_err("one class");
        assert!(alone.contains("1 subdirectory with"), "{alone}");
        // The same name in NFC (Linux) and NFD (macOS).
        let found = classes(&["caf\u{e9}", "cafe\u{301}", "bar"]);
        let expected = vec![("bar".into(), 5, 0), ("caf\u{e9}".into(), 10, 0)];
        assert_eq!(found, Ok(expected));
    }

    #[test]
    fn a_link_into_another_class_does_not_relabel_its_images() {
        let directory = tempfile::tempdir().expect("created");
        let at = |name: &str| directory.path().join(name);
        for class in ["a", "b/c"] {
            std::fs::create_dir_all(at(class)).expect("created");
            for file in 0..IMAGES_MIN {
                std::fs::write(at(&format!("{class}/{file}.jpg")), "").expect("written");
            }
        }
        for (target, link) in [("b/c", "a/see"), ("b", "b/loop")] {
            std::os::unix::fs::symlink(at(target), at(link)).expect("linked");
        }
        let examples = find(directory.path()).expect("valid");
        assert_eq!(examples.classes, ["a", "b/c"]);
        let images = examples.files.iter().filter(|file| files::has_image_extension(&file.path));
        assert_eq!(images.count(), 2 * IMAGES_MIN);
    }

    #[test]
    fn a_split_dataset_has_training_and_test_images() {
        let found = classes(&["train/a", "train/b", "Val/a", "test/a", "test/b"]);
        assert_eq!(found, Ok(vec![("a".into(), 5, 10), ("b".into(), 5, 5)]));
        let few = classes(&["train/a", "train/b", "test/c"]).expect_err("no training images");
        assert!(few.contains("\"c\" has 0 images"), "{few}");
        let found =
            classes(&["pets/images_train/A", "pets/images_train/b", "pets/dev/a", "pets/unsorted"]);
        assert_eq!(found, Ok(vec![("a".into(), 5, 5), ("b".into(), 5, 0)]));
        let found = classes(&["trains/a", "festival/b"]);
        assert_eq!(found, Ok(vec![("festival/b".into(), 5, 0), ("trains/a".into(), 5, 0)]));
        // Without subdirectories, these are class names rather than splits.
        let found = classes(&["train", "test"]);
        assert_eq!(found, Ok(vec![("test".into(), 5, 0), ("train".into(), 5, 0)]));
    }
}
