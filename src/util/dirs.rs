//! The user's directories, following the XDG Base Directory Specification.

use std::path::{Path, PathBuf};

/// Returns the directory named by the environment variable `variable`, or else `default` under the
/// home directory. Returns `None` if that requires `HOME` and it is not set.
pub fn user_dir(variable: &str, default: &str) -> Option<PathBuf> {
    let non_empty_var = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    match non_empty_var(variable).map(PathBuf::from) {
        // The XDG specification says to ignore relative paths.
        Some(directory) if directory.is_absolute() => Some(directory),
        _ => Some(Path::new(&non_empty_var("HOME")?).join(default)),
    }
}
