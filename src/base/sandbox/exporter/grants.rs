//! Lets the exporter read a directory, but not the secrets in it.
//!
//! `PYTHONPATH` may name the home directory, or a project with the cluster key and a `.env` file.
//! Landlock has no rule that denies, so such a directory is replaced by its harmless entries.

use std::fs::DirEntry;
use std::path::{Path, PathBuf};

use crate::files::list;

/// The entries of `/` that stay unreadable even if `/` is on `PYTHONPATH`, as it can be in a
/// container. They expose devices and other processes, and contain no Python modules.
const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// The paths that get a Landlock rule. All are canonical.
pub(super) struct Grants {
    secrets: Vec<PathBuf>,
    /// The readable files, and the directories that are readable with everything below them.
    pub(super) readable: Vec<PathBuf>,
    /// Directories of which only some entries are readable. Python lists them to find its modules.
    pub(super) listable: Vec<PathBuf>,
}

impl Grants {
    /// Creates an empty set of grants that will exclude `secrets`. `secrets` are absolute paths of
    /// files or directories, which need not exist.
    pub(super) fn new(secrets: &[PathBuf]) -> Grants {
        let secrets = secrets.iter().filter_map(|secret| resolve_links(secret)).collect();
        Grants { secrets, readable: Vec::new(), listable: Vec::new() }
    }

    /// Makes a file or a directory readable. A directory with a secret below it is granted entry by
    /// entry, without the secret and without hidden entries.
    pub(super) fn add(&mut self, path: &Path) {
        let Ok(path) = path.canonicalize() else { return };
        if self.is_secret(&path) {
            return;
        }
        if self.secrets.iter().any(|secret| secret.starts_with(&path)) {
            self.add_entries(path);
        } else {
            self.readable.push(path);
        }
    }

    /// Like [`Grants::add`], but always leaves out the directory's own hidden entries.
    pub(super) fn add_without_hidden_entries(&mut self, path: &Path) {
        match path.canonicalize() {
            Ok(directory) if directory.is_dir() && !self.is_secret(&directory) => {
                self.add_entries(directory);
            }
            _ => self.add(path),
        }
    }

    /// Lets the sandboxed exporter list `directory` and read its entries, except for hidden entries
    /// and symbolic links.
    fn add_entries(&mut self, directory: PathBuf) {
        // A link could lead anywhere. It works if its target is readable for another reason.
        let is_harmless = |name: &str, entry: &DirEntry| {
            !name.starts_with('.') && entry.file_type().is_ok_and(|kind| !kind.is_symlink())
        };
        for entry in list(&directory, is_harmless) {
            if !KERNEL_DIRECTORIES.iter().any(|kernel| entry == Path::new(kernel)) {
                self.add(&entry);
            }
        }
        self.listable.push(directory);
    }

    fn is_secret(&self, path: &Path) -> bool {
        self.secrets.iter().any(|secret| path.starts_with(secret))
    }
}

/// Returns the canonical form of a path whose last components may be missing.
fn resolve_links(path: &Path) -> Option<PathBuf> {
    for ancestor in path.ancestors() {
        if let Ok(mut resolved) = ancestor.canonicalize() {
            resolved.extend(path.strip_prefix(ancestor).ok()?);
            return Some(resolved);
        }
    }
    None
}
