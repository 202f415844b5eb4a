//! Turns labels into folder names that are valid on Linux, Windows and macOS.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

/// File systems allow 255 bytes per name. This leaves room for a numeric suffix.
const NAME_BYTES_MAX: usize = 240;
/// Device names that Windows reserves.
const RESERVED_NAMES: [&str; 6] = ["aux", "com", "con", "lpt", "nul", "prn"];

/// Assigns folders to the labels of a run.
#[derive(Default)]
pub(crate) struct LabelFolders {
    /// The folders in use, relative to the output folder and keyed by their lowercase form.
    folders: HashMap<String, PathBuf>,
    /// The folder names of this run's labels and groups, keyed by their lowercase form.
    spellings: HashMap<String, HashSet<String>>,
}

impl LabelFolders {
    /// Registers the folders that contain `copy`.
    pub(crate) fn add(&mut self, copy: &Path) {
        for folder in folders_of(copy) {
            self.folders.insert(fold_case(folder), folder.into());
        }
    }

    /// Registers a label of this run. All must be known before the first [`Self::folder_for`].
    pub(crate) fn announce(&mut self, group: Option<&str>, label: &str) {
        for name in group.into_iter().chain([label]).map(folder_name) {
            self.spellings.entry(name.to_lowercase()).or_default().insert(name);
        }
    }

    /// Returns `GROUP/LABEL`, or `LABEL` without a group, and reserves it. A label without a group
    /// shares its folder with a group of the same name: its photos lie next to the subfolders.
    pub(crate) fn folder_for(&mut self, group: Option<&str>, label: &str) -> PathBuf {
        let parent = group.map(|group| self.reserve(Path::new(&folder_name(group))));
        self.reserve(&parent.unwrap_or_default().join(folder_name(label)))
    }

    /// Folders that differ only in case would collide on Windows and macOS. If one run has both
    /// (the dog `Cardigan`, the garment `cardigan`), one gets a numeric suffix, and keeps it.
    /// Otherwise the label was only respelled, and uses the folder of the earlier run.
    fn reserve(&mut self, folder: &Path) -> PathBuf {
        let name = fold_case(Path::new(folder.file_name().unwrap_or_default()));
        let has_rival = self.spellings.get(&name).is_some_and(|it| it.len() > 1);
        let suffixed = numbered(folder, 2);
        let has_suffix = self.folders.get(&fold_case(&suffixed)) == Some(&suffixed);
        if !has_rival && !has_suffix {
            return self.folders.entry(fold_case(folder)).or_insert_with(|| folder.into()).clone();
        }
        let mut names = (1..).map(|number| numbered(folder, number));
        let is_free = |name: &PathBuf| {
            let known = self.folders.entry(fold_case(name));
            known.or_insert_with(|| name.clone()) == name
        };
        names.find(is_free).expect("the sequence is infinite")
    }
}

/// Returns the label's folder of the relative path `copy`, and then the group's, if it has one.
pub(crate) fn folders_of(copy: &Path) -> impl Iterator<Item = &Path> {
    copy.ancestors().skip(1).filter(|folder| *folder != Path::new(""))
}

/// Sanitizes a label: replaces forbidden characters, limits the length, and avoids reserved names.
pub(crate) fn folder_name(label: &str) -> String {
    let sanitize = |c: char| match c {
        '/' | '\\' | ':' | '*' | '?' | '"' | '<' | '>' | '|' => '_',
        c if c.is_control() => '_',
        c => c,
    };
    let name: String = label.chars().map(sanitize).collect();
    let name = name.trim_matches(['.', ' ']);
    let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
    let first = name.split('.').next().unwrap_or_default().to_lowercase();
    let device = first.trim_end_matches(|c: char| c.is_ascii_digit());
    match name.trim_end_matches(['.', ' ']) {
        name if name.is_empty() || RESERVED_NAMES.contains(&device) => format!("{name}_"),
        name => name.into(),
    }
}

/// Appends `-number` unless `number` is 1: `IMG`, `IMG-2`, `IMG-3`.
pub(crate) fn numbered(path: &Path, number: usize) -> PathBuf {
    let mut path = path.as_os_str().to_os_string();
    if number > 1 {
        path.push(format!("-{number}"));
    }
    path.into()
}

/// Returns a key for comparing paths case-insensitively, as Windows and macOS do.
pub(crate) fn fold_case(path: &Path) -> String {
    path.to_string_lossy().to_lowercase()
}
