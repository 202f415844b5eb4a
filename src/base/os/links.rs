//! Resolves the paths to which dlc writes, without following the links of other users.
//!
//! A *public* directory, such as `/tmp`, is a directory that everyone can write. Another user can
//! put a link there under the name that this user is about to write, and so have one of this user's
//! files replaced. Linux has a similar rule, `fs.protected_symlinks`, but it may be off, and it
//! does not cover a program that reads the link itself.
//!
//! A path is [resolved](resolve) once. Each later access [opens](open_directory) the result without
//! following any link, so a link that appears meanwhile leads nowhere.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::Errno;

use crate::users::is_trusted_user;

/// The most links that one path may lead through, as in Linux.
const LINKS_MAX: usize = 40;
const WRITABLE_BY_EVERYONE: u32 = 0o002;

/// Why a path cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The path leads through this link, which another user may have planted.
    #[error(
        "{0} is a link of another user, below a directory that everyone can write: choose another \
         path, or name the link's target if you trust it"
    )]
    Untrusted(PathBuf),
    /// A component of this path cannot be examined.
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
}

impl From<LinkError> for io::Error {
    fn from(error: LinkError) -> io::Error {
        match error {
            LinkError::Untrusted(_) => io::Error::new(ErrorKind::PermissionDenied, error),
            LinkError::Io(_, cause) => cause,
        }
    }
}

/// Returns `path` without its symbolic links. Its last components need not exist. A relative path
/// stays relative, because the user may be unable to enter the parents of the working directory.
///
/// # Errors
/// The path leads through a link of another user than root, and that link is in a public directory
/// or below another user's entry in a public directory. Or a component cannot be examined.
pub fn resolve(path: &Path) -> Result<PathBuf, LinkError> {
    resolve_trusting(path, is_trusted_user)
}

/// Returns whether `path` leads through a link that only its owner would follow. A node, which may
/// run as another user, then needs the resolved path.
pub fn has_private_link(path: &Path) -> bool {
    matches!(resolve_trusting(path, |uid| uid == 0), Err(LinkError::Untrusted(_)))
}

fn resolve_trusting(path: &Path, is_trusted: fn(u32) -> bool) -> Result<PathBuf, LinkError> {
    let failed = |cause| LinkError::Io(path.into(), cause);
    let mut pending = reversed_components(path);
    let mut resolved = PathBuf::from(".");
    let mut link_count = 0;
    while let Some(name) = pending.pop() {
        // `resolved` has no links, so its parent in the text is its parent on the disk.
        if name == ".." && resolved.file_name().is_some() && resolved.is_dir() {
            resolved.pop();
            continue;
        }
        let entry = resolved.join(name);
        let Some(link) = examine(&entry).map_err(failed)?.filter(Metadata::is_symlink) else {
            resolved = entry;
            continue;
        };
        // Whoever can plant a link can also plant a directory, with links in it.
        if !is_trusted(link.uid()) && (is_public(&resolved) || is_planted(&resolved, is_trusted)) {
            return Err(LinkError::Untrusted(entry));
        }
        link_count += 1;
        if link_count > LINKS_MAX {
            return Err(failed(Errno::LOOP.into()));
        }
        pending.extend(reversed_components(&fs::read_link(&entry).map_err(failed)?));
    }
    Ok(resolved)
}

/// Returns whether `directory` belongs to another user than root, who may have created it in or
/// below a public directory before this user could.
pub fn is_squatted(directory: &Path) -> bool {
    let is_foreign = directory.metadata().is_ok_and(|found| !is_trusted_user(found.uid()));
    is_foreign && is_planted(directory, is_trusted_user)
}

fn is_public(directory: &Path) -> bool {
    directory.metadata().is_ok_and(|found| found.mode() & WRITABLE_BY_EVERYONE != 0)
}

/// Returns whether `directory` is, or is below, an untrusted user's entry in a public directory.
pub(crate) fn is_planted(directory: &Path, is_trusted: fn(u32) -> bool) -> bool {
    // A directory that cannot be examined may be anywhere.
    let Ok(real) = directory.canonicalize() else { return true };
    real.ancestors().any(|entry| {
        let is_foreign = entry.metadata().is_ok_and(|found| !is_trusted(found.uid()));
        is_foreign && entry.parent().is_some_and(is_public)
    })
}

fn reversed_components(path: &Path) -> Vec<OsString> {
    let components = path.components().filter(|component| *component != Component::CurDir);
    components.rev().map(|component| component.as_os_str().into()).collect()
}

/// Returns the metadata of `path` itself, even if it is a link, or `None` if it does not exist.
pub(crate) fn examine(path: &Path) -> io::Result<Option<Metadata>> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// What [`open_directory`] does about a directory that does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfMissing {
    /// The call fails.
    Fail,
    /// The directory is created, with as much of this mode as the umask allows.
    Create(u32),
}

/// What [`open_for_writing`] expects of a file. A new file gets as much of the variant's mode as
/// the umask allows.
#[derive(Clone, Copy)]
pub enum Opening {
    /// The file must exist.
    Existing,
    /// The file must not exist.
    New(u32),
    /// The file is created if it is missing, and otherwise keeps its content.
    Kept(u32),
    /// The file is created if it is missing, and otherwise loses its content.
    Emptied(u32),
}

/// Opens the file `path` for writing, without following a link that [`resolve`] refuses.
///
/// # Errors
/// The path cannot be resolved, or the file cannot be opened.
pub fn open_for_writing(path: &Path, opening: Opening) -> io::Result<File> {
    let resolved = resolve(path)?;
    let name = resolved.file_name().ok_or(Errno::ISDIR)?;
    let directory = open_directory(&resolved.with_file_name(""), IfMissing::Fail)?;
    let (creation, mode) = match opening {
        Opening::Existing => (OFlags::empty(), 0),
        Opening::New(mode) => (OFlags::CREATE | OFlags::EXCL, mode),
        Opening::Kept(mode) => (OFlags::CREATE, mode),
        Opening::Emptied(mode) => (OFlags::CREATE | OFlags::TRUNC, mode),
    };
    let flags = creation | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(directory, name, flags, Mode::from_raw_mode(mode))?.into())
}

/// Creates the directory `path` and its missing parents, with as much of `mode` as the umask
/// allows, and without following a link that [`resolve`] refuses.
///
/// # Errors
/// The path cannot be resolved, or a directory cannot be created.
pub fn create_directories(path: &Path, mode: u32) -> io::Result<()> {
    open_directory(&resolve(path)?, IfMissing::Create(mode)).map(drop)
}

/// Returns an `O_PATH` handle of the directory `resolved`, which is a result of [`resolve`].
///
/// # Errors
/// A directory cannot be opened or created. The error is `ENOTDIR` if it has become a link.
pub fn open_directory(resolved: &Path, if_missing: IfMissing) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let start = if resolved.is_absolute() { "/" } else { "." };
    let mut directory = rustix::fs::openat(CWD, start, flags, Mode::empty())?;
    for component in resolved.components() {
        let open = || rustix::fs::openat(&directory, component, flags, Mode::empty());
        directory = match open() {
            Err(Errno::NOENT) if let IfMissing::Create(mode) = if_missing => {
                match rustix::fs::mkdirat(&directory, component, Mode::from_raw_mode(mode)) {
                    // Another process may create the same directory.
                    Ok(()) | Err(Errno::EXIST) => open()?,
                    Err(cause) => return Err(cause.into()),
                }
            }
            result => result?,
        };
    }
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};

    use super::*;

    const OTHER_USER: Option<u32> = Some(54_321);

    #[test]
    fn links_are_resolved_as_the_kernel_resolves_them() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        fs::create_dir_all(at("a/b")).unwrap();
        symlink("a/b", at("relative")).unwrap();
        symlink(at("relative"), at("absolute")).unwrap();
        symlink("../..", at("a/b/up")).unwrap();
        for path in ["relative", "absolute/..", "absolute/up/./relative/up/a"] {
            let resolved = resolve(&at(path)).unwrap();
            assert!(resolved.ancestors().all(|ancestor| !ancestor.is_symlink()), "{resolved:?}");
            assert_eq!(resolved.canonicalize().unwrap(), at(path).canonicalize().unwrap());
        }
        assert!(resolve(&at("absolute/new/file")).unwrap().ends_with("a/b/new/file"));
        symlink("loop", at("loop")).unwrap();
        assert!(matches!(resolve(&at("loop")), Err(LinkError::Io(..))));
    }

    #[test]
    fn a_link_of_another_user_is_refused_only_below_a_public_directory() {
        if !rustix::process::geteuid().is_root() {
            return test_support::skipped("only root can create the links of another user");
        }
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for directory in ["public/theirs", "team", "target"] {
            fs::create_dir_all(at(directory)).unwrap();
        }
        fs::set_permissions(at("public"), Permissions::from_mode(0o1777)).unwrap();
        for link in ["public/own", "public/link", "public/theirs/link", "team/link"] {
            symlink(at("target"), at(link)).unwrap();
        }
        symlink("../public/link", at("team/indirect")).unwrap();
        for entry in ["public/link", "public/theirs", "public/theirs/link", "team/link"] {
            lchown(at(entry), OTHER_USER, None).unwrap();
        }
        for path in ["public/link", "public/link/file", "public/theirs/link", "team/indirect"] {
            assert!(matches!(resolve(&at(path)), Err(LinkError::Untrusted(_))), "{path}");
        }
        for path in ["public/own", "team/link"] {
            assert!(resolve(&at(path)).unwrap().ends_with("target"), "{path}");
        }
    }
}
