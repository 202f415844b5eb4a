//! The user's directories, following the XDG Base Directory Specification.

use std::path::{Path, PathBuf};

/// Returns the directory named by the environment variable `variable`, or else `default` under the
/// home directory. Returns `None` if that requires `HOME` and it is not set.
pub fn user_folder(variable: &str, default: &str) -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    match set(variable).map(PathBuf::from) {
        // The XDG specification says to ignore relative paths.
        Some(folder) if folder.is_absolute() => Some(folder),
        _ => Some(Path::new(&set("HOME")?).join(default)),
    }
}
