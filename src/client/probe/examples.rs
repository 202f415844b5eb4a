//! Finds the labeled examples for `train NAME FOLDER`, with one subdirectory per class.
//!
//! This is the layout of torchvision's `ImageFolder`. A dataset may also be split beforehand, as in
//! `train/daisy` and `test/daisy`; the probe is then trained on one split and evaluated on the
//! others.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use dlc_util::terminal::notice;
use unicode_normalization::UnicodeNormalization as _;

use crate::ClientError;
use crate::images::files;
use crate::images::files::{Found, is_of_a_program};

/// Minimum number of training images per class.
const IMAGES_MIN: usize = 5;

/// The labeled files of a dataset.
#[derive(Default)]
pub struct Examples {
    /// The class names, in alphabetical order.
    pub classes: Vec<String>,
    /// All files, grouped by class.
    pub files: Vec<Found>,
    /// The class and split of each entry of `files`.
    pub places: Vec<Place>,
}

/// The class and split of an example.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// Index into [`Examples::classes`].
    pub class: usize,
    /// Whether the example is held out for evaluation.
    pub is_test: bool,
}

/// Finds the classes and their files. Empty class directories are skipped with a notice.
///
/// # Errors
/// The directory is unreadable or has fewer than two classes, a class name contains a control
/// character, or a class has too few training images.
pub fn find(folder: &Path) -> Result<Examples, ClientError> {
    let mut classes: BTreeMap<String, (String, Vec<(Found, bool)>)> = BTreeMap::new();
    let folders = class_folders(folder)?.into_iter();
    let folders = folders.flat_map(|(path, is_test)| {
        let classes = divide(path.clone(), name_of(&path)).into_iter();
        classes.map(move |(path, name)| (path, name, is_test))
    });
    for (path, name, is_test) in folders {
        // macOS and Linux use different Unicode normalization forms for the same name.
        let name: String = name.nfc().collect();
        let key = name.to_lowercase();
        if name.contains(char::is_control) {
            let why = "has a line break or another control character in its name: rename it";
            return Err(ClientError::local(&path, why));
        }
        match files::find(&[path]) {
            Ok(found) => {
                let found = found.into_iter().map(|file| (file, is_test));
                let class = classes.entry(key).or_insert_with(|| (name, Vec::new()));
                class.1.extend(found);
            }
            Err(error) => notice(&format!("skipped a class: {error}")),
        }
    }
    if classes.len() < 2 {
        let why = format!(
            "has {} subdirectories with images, but at least 2 are needed: create one per class",
            classes.len()
        );
        return Err(ClientError::local(folder, why));
    }
    let mut examples = Examples::default();
    for (class, (name, files)) in classes.into_values().enumerate() {
        examples.classes.push(name);
        for (file, is_test) in files {
            examples.files.push(file);
            examples.places.push(Place { class, is_test });
        }
    }
    check_counts(folder, &examples.classes, &examples.places)?;
    let count = examples.classes.len();
    notice(&format!("{count} classes: {}", examples.classes.join(", ")));
    Ok(examples)
}

/// Checks that every class has enough training images.
pub fn check_counts(
    folder: &Path,
    classes: &[String],
    places: &[Place],
) -> Result<(), ClientError> {
    for (class, name) in classes.iter().enumerate() {
        let is_learned = |place: &&Place| place.class == class && !place.is_test;
        let count = places.iter().filter(is_learned).count();
        if count < IMAGES_MIN {
            let why = format!(
                "the class {name:?} has {count} images for training, but at least {IMAGES_MIN} are \
                 needed: add some, or remove its directory"
            );
            return Err(ClientError::local(folder, why));
        }
    }
    Ok(())
}

/// Returns the class directories, and for each whether it belongs to a test split.
fn class_folders(folder: &Path) -> Result<Vec<(PathBuf, bool)>, ClientError> {
    let mut inside = subfolders(folder)?;
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    if let beside @ 1.. = entries.filter(|entry| entry.path().is_file()).count() {
        let folder = folder.display();
        notice(&format!("{folder}: {beside} files outside the class subdirectories are not used"));
    }
    // An unpacked archive often has a single top-level directory.
    while let [only] = &inside[..]
        && let Ok(deeper) = subfolders(only)
        && deeper.len() > 1
    {
        inside = deeper;
    }
    let has_classes = |path: &PathBuf| subfolders(path).is_ok_and(|it| !it.is_empty());
    let part = |path: &PathBuf| is_for_judging(path).filter(|_| has_classes(path));
    let parts: Vec<Option<bool>> = inside.iter().map(part).collect();
    let is_divided = parts.contains(&Some(false))
        && (parts.contains(&Some(true)) || inside.iter().all(|it| is_for_judging(it).is_some()));
    if !is_divided {
        return Ok(inside.into_iter().map(|path| (path, false)).collect());
    }
    let mut folders = Vec::new();
    for (path, part) in inside.iter().zip(parts) {
        match part {
            Some(is_test) => folders.extend(subfolders(path)?.into_iter().map(|it| (it, is_test))),
            None => notice(&format!("skipped {}: it has no classes", path.display())),
        }
    }
    Ok(folders)
}

/// Expands a directory that contains only subdirectories into classes such as `Rosa/canina`.
fn divide(path: PathBuf, name: String) -> Vec<(PathBuf, String)> {
    let mut entries = std::fs::read_dir(&path).into_iter().flatten().flatten();
    let has_files = entries.any(|entry| entry.path().is_file());
    let folders = subfolders(&path).unwrap_or_default();
    if has_files || folders.is_empty() {
        return vec![(path, name)];
    }
    let inside = folders.into_iter().flat_map(|folder| {
        let name = format!("{name}/{}", name_of(&folder));
        divide(folder, name)
    });
    inside.collect()
}

/// Returns whether a directory is named like a test split (`true`), a training split (`false`), or
/// neither.
fn is_for_judging(path: &Path) -> Option<bool> {
    let name = name_of(path).to_lowercase();
    let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
    if has(&["train"]) {
        Some(false)
    } else {
        has(&["test", "val", "dev", "holdout"]).then_some(true)
    }
}

/// Returns the sorted subdirectories, without hidden and system directories.
fn subfolders(folder: &Path) -> Result<Vec<PathBuf>, ClientError> {
    let entries = std::fs::read_dir(folder).map_err(|error| ClientError::local(folder, error))?;
    let paths = entries.flatten().map(|entry| entry.path());
    let is_wanted = |path: &PathBuf| path.is_dir() && !is_of_a_program(path, true);
    let mut paths: Vec<PathBuf> = paths.filter(is_wanted).collect();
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
    fn classes(folders: &[&str]) -> Result<Vec<(String, usize, usize)>, String> {
        let folder = tempfile::tempdir().expect("created");
        for name in folders {
            let path = folder.path().join(name);
            std::fs::create_dir_all(&path).expect("created");
            let files = (0..IMAGES_MIN).filter(|_| !name.contains("empty"));
            files
                .for_each(|file| std::fs::write(path.join(file.to_string()), "").expect("written"));
        }
        let examples = find(folder.path()).map_err(|error| error.to_string())?;
        let count = |class, is_test| {
            let place = Place { class, is_test };
            examples.places.iter().filter(|it| **it == place).count()
        };
        let classes = examples.classes.iter().enumerate();
        let classes = classes.map(|(n, name)| (name.clone(), count(n, false), count(n, true)));
        Ok(classes.collect())
    }

    #[test]
    fn each_folder_of_a_person_is_a_class() {
        let found = classes(&["b", "a", "a/deep", "@eaDir", "lost+found", "empty"]);
        assert_eq!(found, Ok(vec![("a".into(), 10, 0), ("b".into(), 5, 0)]));
        let found = classes(&["Rosa/canina", "Rosa/gallica", "oak"]);
        let expected = ["oak", "Rosa/canina", "Rosa/gallica"].map(|it| (it.into(), 5, 0));
        assert_eq!(found, Ok(expected.into()));
        let alone = classes(&["a", "__MACOSX"]).expect_err("one class");
        assert!(alone.contains("at least 2"), "{alone}");
        // The same name in NFC (Linux) and NFD (macOS).
        let found = classes(&["caf\u{e9}", "cafe\u{301}", "bar"]);
        let expected = vec![("bar".into(), 5, 0), ("caf\u{e9}".into(), 10, 0)];
        assert_eq!(found, Ok(expected));
    }

    #[test]
    fn a_divided_folder_has_images_to_learn_from_and_to_judge() {
        let found = classes(&["train/a", "train/b", "Val/a", "test/a", "test/b"]);
        assert_eq!(found, Ok(vec![("a".into(), 5, 10), ("b".into(), 5, 5)]));
        let few = classes(&["train/a", "train/b", "test/c"]).expect_err("no training images");
        assert!(few.contains("\"c\" has 0 images"), "{few}");
        let found =
            classes(&["pets/images_train/A", "pets/images_train/b", "pets/dev/a", "pets/unsorted"]);
        assert_eq!(found, Ok(vec![("a".into(), 5, 5), ("b".into(), 5, 0)]));
        // Without subdirectories, these are class names rather than splits.
        let found = classes(&["train", "test"]);
        assert_eq!(found, Ok(vec![("test".into(), 5, 0), ("train".into(), 5, 0)]));
    }
}
