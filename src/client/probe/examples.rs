//! The examples for `train NAME FOLDER`: a folder for each class.
//!
//! Some folders are divided first: `train/daisy`, `test/daisy`. The network then learns from one part and is judged on the
//! others.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use dlc_util::terminal::notice;
use unicode_normalization::UnicodeNormalization as _;

use crate::ClientError;
use crate::images::files;
use crate::images::files::{Found, is_of_a_program};

/// With fewer images, a class cannot be learned.
const IMAGES_MIN: usize = 5;

#[derive(Default)]
pub struct Examples {
    /// In alphabetical order.
    pub classes: Vec<String>,
    pub files: Vec<Found>,
    pub places: Vec<Place>,
}

/// Where a file belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// Number of its class.
    pub class: usize,
    /// Whether the network is judged on it, and does not learn from it.
    pub is_test: bool,
}

/// Finds the classes and their files. Folders without files are left out with a notice.
pub fn find(folder: &Path) -> Result<Examples, ClientError> {
    let mut classes: BTreeMap<String, (String, Vec<(Found, bool)>)> = BTreeMap::new();
    let folders = class_folders(folder)?.into_iter();
    let folders = folders.flat_map(|(path, is_test)| {
        let classes = divide(path.clone(), name_of(&path)).into_iter();
        classes.map(move |(path, name)| (path, name, is_test))
    });
    for (path, name, is_test) in folders {
        // The same name can be written with different bytes, as on a Mac and on Linux.
        let name: String = name.nfc().collect();
        let key = name.to_lowercase();
        if name.contains(char::is_control) {
            let why = "has a line break in its name: rename it";
            return Err(ClientError::local(&path, why));
        }
        match files::find(&[path]) {
            Ok(found) => {
                let found = found.into_iter().map(|file| (file, is_test));
                let class = classes.entry(key).or_insert_with(|| (name, Vec::new()));
                class.1.extend(found);
            }
            Err(error) => notice(&format!("left out a class: {error}")),
        }
    }
    if classes.len() < 2 {
        let why = format!(
            "has {} subfolders with images, and at least 2 are needed: make one for each class",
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

/// Refuses a class with too few images to learn from.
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
                "the class {name:?} has {count} images to learn from, and at least {IMAGES_MIN} are needed: add some, \
                 or remove its folder"
            );
            return Err(ClientError::local(folder, why));
        }
    }
    Ok(())
}

/// The folders of the classes, and whether each belongs to a part for judging.
fn class_folders(folder: &Path) -> Result<Vec<(PathBuf, bool)>, ClientError> {
    let mut inside = subfolders(folder)?;
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    if let beside @ 1.. = entries.filter(|entry| entry.path().is_file()).count() {
        let folder = folder.display();
        notice(&format!("{folder}: {beside} files beside the subfolders are not used"));
    }
    // An archive often has all its files in one folder.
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
            None => notice(&format!("left out {}: it has no classes", path.display())),
        }
    }
    Ok(folders)
}

/// A folder that has only folders stands for as many classes, with names such as `Rosa/canina`.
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

/// Whether a part of a divided folder with this name is for judging. `None` if people do not call a part so.
fn is_for_judging(path: &Path) -> Option<bool> {
    let name = name_of(path).to_lowercase();
    let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
    if has(&["train"]) {
        Some(false)
    } else {
        has(&["test", "val", "dev", "holdout"]).then_some(true)
    }
}

/// What people put into a folder as folders.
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

    /// Fills these folders with five files each, and counts for each class those to learn from and those to judge.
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
        // Typed on Linux and on a Mac.
        let found = classes(&["caf\u{e9}", "cafe\u{301}", "bar"]);
        let expected = vec![("bar".into(), 5, 0), ("caf\u{e9}".into(), 10, 0)];
        assert_eq!(found, Ok(expected));
    }

    #[test]
    fn a_divided_folder_has_images_to_learn_from_and_to_judge() {
        let found = classes(&["train/a", "train/b", "Val/a", "test/a", "test/b"]);
        assert_eq!(found, Ok(vec![("a".into(), 5, 10), ("b".into(), 5, 5)]));
        let few = classes(&["train/a", "train/b", "test/c"]).expect_err("nothing to learn from");
        assert!(few.contains("\"c\" has 0 images"), "{few}");
        let found =
            classes(&["pets/images_train/A", "pets/images_train/b", "pets/dev/a", "pets/unsorted"]);
        assert_eq!(found, Ok(vec![("a".into(), 5, 5), ("b".into(), 5, 0)]));
        // Vehicles and papers.
        let found = classes(&["train", "test"]);
        assert_eq!(found, Ok(vec![("test".into(), 5, 0), ("train".into(), 5, 0)]));
    }
}
