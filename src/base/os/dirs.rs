//! The user's directories, following the XDG Base Directory Specification.

use std::fs::Permissions;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::links;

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

/// Creates a directory in `TMPDIR` that no other user can enter, and that is removed on drop.
///
/// # Errors
///
/// Fails if it cannot be created.
pub fn temporary() -> io::Result<TempDir> {
    let parent = links::resolve(&std::env::temp_dir())?;
    tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(parent)
}

/// Makes sure that `directory` exists, and that no other user can enter it.
///
/// # Errors
///
/// Fails if it cannot be created, or if it belongs to another user, who could read and forge its
/// files.
pub fn create_private(directory: &Path) -> io::Result<()> {
    let parent = directory.parent().unwrap_or(directory);
    links::create_directories(parent, 0o777)?;
    links::create_directories(directory, 0o700)?;
    make_private(directory)
}

/// Makes sure that no other user can enter an existing `directory`.
///
/// # Errors
///
/// Fails if it is missing, or belongs to another user.
pub fn make_private(directory: &Path) -> io::Result<()> {
    let metadata = directory.metadata()?;
    if metadata.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::new(ErrorKind::PermissionDenied, "it belongs to another user"));
    }
    if metadata.mode() & 0o077 != 0 {
        // A read-only file system refuses this, but its files are still useful.
        let _ = std::fs::set_permissions(directory, Permissions::from_mode(0o700));
    }
    Ok(())
}

/// Returns the directory that contains `models`: the root of the unpacked archive, or of the clone
/// in which the executables were built.
pub fn install_root() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    // With `CARGO_TARGET_DIR`, the clone is not an ancestor of the executable.
    let this_crate = Path::new(env!("CARGO_MANIFEST_DIR"));
    let clone = this_crate.ancestors().nth(3).expect("src/base/os has three parents");
    let mut directories = program.ancestors().skip(1).chain([clone]);
    let root = directories.find(|directory| directory.join("models").is_dir());
    root.unwrap_or(clone).into()
}

/// Returns the path in the variable `name`, with `~` and `$VARIABLE` expanded as `huggingface_hub`
/// does. A file such as `.env` sets them without a shell.
pub fn expanded_variable(name: &str) -> Option<PathBuf> {
    let variable = |name: &str| std::env::var(name).ok();
    let path = variable(name).filter(|path| !path.is_empty())?;
    Some(
        shellexpand::full_with_context_no_errors(&path, || variable("HOME"), variable)
            .as_ref()
            .into(),
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{lchown, symlink};

    use super::*;

    #[test]
    fn a_private_directory_is_not_reached_through_a_link_of_another_user() {
        if !rustix::process::geteuid().is_root() {
            return test_support::skipped("only root can create the links of another user");
        }
        let public = tempfile::tempdir().unwrap();
        std::fs::set_permissions(&public, Permissions::from_mode(0o1777)).unwrap();
        let link = public.path().join("link");
        symlink(".", &link).unwrap();
        lchown(&link, Some(54_321), None).unwrap();
        assert_eq!(create_private(&link).unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
}
