//! The folders of labels, whose names are good on Linux, Windows and macOS.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// File systems take 255 bytes, and a number may follow.
const BYTES_MAX: usize = 240;
/// Names that Windows keeps for devices.
const DEVICES: [&str; 6] = ["aux", "com", "con", "lpt", "nul", "prn"];

/// By their names in small letters.
#[derive(Default)]
pub struct Folders(HashMap<String, String>);

impl Folders {
    /// Adds the folder of a copy.
    pub fn add(&mut self, copy: &Path) {
        let folder = copy.parent().map(|it| it.display().to_string());
        let folder = folder.unwrap_or_default();
        self.0.insert(folder.to_lowercase(), folder);
    }

    /// The folder of `label`. The dog `Cardigan` and a `cardigan` have two folders, because Windows and macOS would take them for one.
    pub fn of(&mut self, label: &str) -> String {
        let name = folder_name(label);
        let names = (1..).map(|number| numbered(Path::new(&name), number));
        let mut names = names.map(|name| name.display().to_string());
        let is_free = |name: &String| {
            let known = self.0.entry(name.to_lowercase());
            known.or_insert_with(|| name.clone()) == name
        };
        names.find(is_free).expect("numbers do not end")
    }
}

pub fn folder_name(label: &str) -> String {
    let allowed = |c: char| match c {
        '/' | '\\' | ':' | '*' | '?' | '"' | '<' | '>' | '|' => '_',
        c if c.is_control() => '_',
        c => c,
    };
    let name: String = label.chars().map(allowed).collect();
    let name = name.trim_matches(['.', ' ']);
    let name = &name[..name.floor_char_boundary(BYTES_MAX)];
    let first = name.split('.').next().unwrap_or_default().to_lowercase();
    let device = first.trim_end_matches(|c: char| c.is_ascii_digit());
    match name.trim_end_matches(['.', ' ']) {
        name if name.is_empty() || DEVICES.contains(&device) => format!("{name}_"),
        name => name.into(),
    }
}

/// `IMG`, then `IMG-2`.
pub fn numbered(path: &Path, number: usize) -> PathBuf {
    let mut path = path.as_os_str().to_os_string();
    if number > 1 {
        path.push(format!("-{number}"));
    }
    path.into()
}

/// Windows and macOS take names that differ only in capital letters for the same.
pub fn small(path: &Path) -> String {
    path.to_string_lossy().to_lowercase()
}
