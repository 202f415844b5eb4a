//! Keeps every access to a file within the shared directories.
//!
//! A *real path* is a path with all symbolic links resolved. The directories of `--writable` are
//! confined like [shares](crate::shares).

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{CWD, OFlags};
use rustix::io::Errno;

use super::{fresh, open};
use crate::error::{RootError, ShareError};

/// The directories that a node may read. Clones are cheap.
#[derive(Clone, Default)]
pub(crate) struct SharedDirectories {
    pub(crate) paths: Arc<[PathBuf]>,
    /// The real paths of the cluster key and the data directory, which no shared directory may
    /// contain.
    pub(crate) private: Arc<[PathBuf]>,
}

impl SharedDirectories {
    /// Returns the shared directory that `path` starts with. Of nested ones it returns the
    /// innermost, because that may be a separate mount.
    fn containing(&self, path: &Path) -> Result<&Path, RootError> {
        let candidates = self.paths.iter().filter(|share| path.starts_with(share));
        let innermost = candidates.max_by_key(|share| share.as_os_str().len());
        innermost.map(PathBuf::as_path).ok_or_else(|| RootError::NotShared(path.into()))
    }

    fn open(&self, share: &Path) -> Result<OpenShare, RootError> {
        let failed = |cause| RootError::of_directory(share, cause);
        let handle = open::anywhere(CWD, share, open::DIRECTORY_HANDLE).map_err(failed)?;
        let real = open::real_path(&handle).map_err(failed)?;
        check_privacy(&self.private, share, &real)?;
        Ok(OpenShare { handle, real })
    }
}

/// Fails if `share`, whose real path is `real`, contains one of the `private` paths.
pub(crate) fn check_privacy(
    private: &[PathBuf],
    share: &Path,
    real: &Path,
) -> Result<(), ShareError> {
    match private.iter().find(|path| path.starts_with(real)) {
        Some(path) => Err(ShareError::Private { share: share.into(), private: path.clone() }),
        None => Ok(()),
    }
}

struct OpenShare {
    handle: OwnedFd,
    real: PathBuf,
}

/// Opens files without leaving the directories of `--share` or `--writable`, even while someone
/// replaces directories with links.
pub(super) struct Confinement {
    pub(super) shares: SharedDirectories,
    /// The share that contains the dataset or the table. It is kept open, because most symbolic
    /// links point into it rather than into another share.
    share: OpenShare,
}

impl Confinement {
    /// Opens the directory `path`, which must be within `shares`. Returns its handle, and the
    /// `Confinement` with which to open the files below it.
    pub(super) fn enter(
        shares: &SharedDirectories,
        path: &Path,
    ) -> Result<(OwnedFd, Confinement), RootError> {
        let share = shares.containing(path)?;
        fresh::refresh_path(path);
        let rest = path.strip_prefix(share).unwrap_or(path);
        let confinement = Confinement { shares: shares.clone(), share: shares.open(share)? };
        let handle = confinement.open(&confinement.share.handle, rest, open::DIRECTORY_HANDLE);
        Ok((handle.map_err(|cause| RootError::of_directory(path, cause))?, confinement))
    }

    /// Returns whether this path, which has no symbolic links, is below a directory that the node
    /// may access.
    pub(super) fn allows(&self, real: &Path) -> bool {
        real.starts_with(&self.share.real) || self.shares.containing(real).is_ok()
    }

    /// Opens `path` relative to the shared directory `base`. Fails with `EXDEV` if it leads outside
    /// the directories that the node may access.
    pub(super) fn open(
        &self,
        base: impl AsFd,
        path: &Path,
        flags: OFlags,
    ) -> Result<OwnedFd, Errno> {
        match open::beneath(&base, path, flags) {
            Err(Errno::XDEV) => {}
            result => return result,
        }
        // The path leaves `base`, but a symbolic link may lead to another shared location. Resolve
        // it without confinement, and open the result again beneath its shared directory. The
        // kernel confines that second open, so a link that changes in between cannot escape.
        let real = open::real_path(&open::anywhere(&base, path, open::HANDLE)?)?;
        if let Ok(rest) = real.strip_prefix(&self.share.real) {
            return open::beneath(&self.share.handle, rest, flags);
        }
        let other = self.shares.containing(&real).and_then(|share| self.shares.open(share));
        let other = other.map_err(|error| match error {
            RootError::Open { cause, .. } | RootError::Unavailable { cause, .. } => cause,
            _ => Errno::XDEV,
        })?;
        open::beneath(&other.handle, real.strip_prefix(&other.real).or(Err(Errno::XDEV))?, flags)
    }
}
