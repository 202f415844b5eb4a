//! The directories and buckets that a node may read, and the confinement of paths to them.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use dlc_protocol::listing::{is_below, is_in_bucket, normalize_root};
use rustix::fs::{CWD, OFlags};
use rustix::io::Errno;

use crate::error::RootError;
use crate::open;
use crate::s3::{ConfigError, Prefix, Store};
use crate::threads::{IoThreads, Limits};

/// How long a starting node waits for its shares. One that takes longer is checked on each use.
const START_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a directory cannot be shared.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShareError {
    /// It contains the cluster key or the data directory.
    #[error(
        "cannot share {share}, which contains {private}: the cluster key and the data directory \
         must stay private. Share a subdirectory, or move them"
    )]
    Private {
        /// The share.
        share: PathBuf,
        /// The key file or the data directory.
        private: PathBuf,
    },
    /// Its path cannot be sent to other nodes.
    #[error("cannot share {0:?}: use an absolute path in UTF-8, without `..`")]
    InvalidPath(PathBuf),
    /// It begins like an S3 address, but is none. It is not repeated, as it may hold a password.
    #[error(
        "cannot share this S3 address: use s3://BUCKET or s3://BUCKET/PREFIX, and name your own \
         server in AWS_ENDPOINT_URL"
    )]
    InvalidAddress,
    /// The AWS variables or files are unusable.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

struct Share {
    path: String,
    threads: IoThreads,
}

struct Buckets {
    prefixes: Vec<Share>,
    store: Arc<Store>,
}

/// The directories and buckets given with `--share`. The default is none. Clones are cheap.
#[derive(Clone, Default)]
pub struct Shares {
    directories: Arc<[Share]>,
    /// `None` if no bucket is shared.
    buckets: Option<Arc<Buckets>>,
    /// Real paths that no share may contain.
    private: Arc<[PathBuf]>,
}

impl Shares {
    /// Shares directories and S3 addresses. A directory may be missing or hang. One that is a
    /// symbolic link is also shared under its real path.
    ///
    /// # Errors
    /// A path or the AWS configuration is invalid, or a directory contains one of the `private`
    /// paths, which need not exist yet.
    pub fn new(paths: &[PathBuf], private: &[PathBuf]) -> Result<Shares, ShareError> {
        let (addresses, directories): (Vec<&PathBuf>, Vec<&PathBuf>) =
            paths.iter().partition(|path| path.to_str().is_some_and(is_in_bucket));
        let private: Arc<[PathBuf]> = private.iter().flat_map(|path| locations(path)).collect();
        let mut paths: Vec<String> =
            directories.iter().map(|path| normalize(path)).collect::<Result<_, _>>()?;
        for (share, real) in resolve_in_time(&paths) {
            check_privacy(&private, &share, &real)?;
            paths.extend(real.into_os_string().into_string());
        }
        let mut shares: Vec<Share> = Vec::new();
        for path in paths {
            if shares.iter().all(|share| share.path != path) {
                shares.push(Share::new(path, Limits::DIRECTORY));
            }
        }
        let buckets = (!addresses.is_empty()).then(|| Buckets::new(&addresses)).transpose()?;
        Ok(Shares { directories: shares.into(), buckets: buckets.map(Arc::new), private })
    }

    /// Returns the shared directories, and then the S3 addresses.
    pub fn paths(&self) -> Vec<String> {
        let prefixes = self.buckets.iter().flat_map(|buckets| &buckets.prefixes);
        self.directories.iter().chain(prefixes).map(|share| share.path.clone()).collect()
    }

    /// Returns the threads on which to access `root`. Does not block.
    ///
    /// # Errors
    /// [`RootError::NotShared`].
    pub fn threads(&self, root: &str) -> Result<&IoThreads, RootError> {
        let share = match &self.buckets {
            Some(buckets) if is_in_bucket(root) => buckets.containing(root)?,
            _ => self.containing(Path::new(root))?,
        };
        Ok(&share.threads)
    }

    /// Returns the objects below the S3 address `root`, if that is shared.
    pub(crate) fn prefix(&self, root: &str) -> Result<Prefix, RootError> {
        let buckets = self.buckets.as_ref().ok_or_else(|| RootError::NotShared(root.into()))?;
        buckets.containing(root)?;
        Ok(Prefix::new(buckets.store.clone(), root))
    }

    /// Returns the innermost share that `path` starts with, which may be a mount of its own.
    fn containing(&self, path: &Path) -> Result<&Share, RootError> {
        let candidates = self.directories.iter().filter(|share| path.starts_with(&share.path));
        let innermost = candidates.max_by_key(|share| share.path.len());
        innermost.ok_or_else(|| RootError::NotShared(path.into()))
    }

    fn open(&self, share: &Share) -> Result<OpenShare, RootError> {
        let path = Path::new(&share.path);
        let failed = |cause| RootError::of_directory(path, cause);
        let handle = open::anywhere(CWD, path, open::DIRECTORY_HANDLE).map_err(failed)?;
        let real = open::real_path(&handle).map_err(failed)?;
        check_privacy(&self.private, path, &real)?;
        Ok(OpenShare { handle, real })
    }
}

impl Share {
    fn new(path: String, limits: Limits) -> Share {
        Share { threads: IoThreads::new(path.clone().into(), limits), path }
    }
}

impl Buckets {
    fn new(addresses: &[&PathBuf]) -> Result<Buckets, ShareError> {
        let share = |address: &&PathBuf| {
            let path = address.to_str().and_then(normalize_root);
            Ok(Share::new(path.ok_or(ShareError::InvalidAddress)?, Limits::BUCKET))
        };
        let prefixes = addresses.iter().map(share).collect::<Result<_, ShareError>>()?;
        Ok(Buckets { prefixes, store: Arc::new(Store::from_environment()?) })
    }

    fn containing(&self, root: &str) -> Result<&Share, RootError> {
        // A root with `..` could lead out of its share.
        let is_normalized = normalize_root(root).is_some_and(|it| it == root);
        let share = self.prefixes.iter().find(|share| is_normalized && is_below(root, &share.path));
        share.ok_or_else(|| RootError::NotShared(root.into()))
    }
}

fn normalize(path: &Path) -> Result<String, ShareError> {
    let absolute = if path.components().any(|component| component == Component::ParentDir) {
        path.canonicalize()
    } else {
        std::path::absolute(path)
    };
    let normalized = absolute.ok().and_then(|absolute| normalize_root(absolute.to_str()?));
    normalized.ok_or_else(|| ShareError::InvalidPath(path.into()))
}

fn check_privacy(private: &[PathBuf], share: &Path, real: &Path) -> Result<(), ShareError> {
    match private.iter().find(|path| path.starts_with(real)) {
        Some(path) => Err(ShareError::Private { share: share.into(), private: path.clone() }),
        None => Ok(()),
    }
}

/// Returns where `path` leads, and where it is itself if it is a symbolic link.
fn locations(path: &Path) -> [PathBuf; 2] {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
    let link = path.parent().zip(path.file_name()).map(|(parent, name)| resolve(parent).join(name));
    let target = resolve(&path);
    [link.unwrap_or_else(|| target.clone()), target]
}

/// Resolves the symbolic links in the part of an absolute path that exists.
fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| match path.parent().zip(path.file_name()) {
        Some((parent, name)) => resolve(parent).join(name),
        None => path.into(),
    })
}

/// Returns each of the `shares` that responds within [`START_TIMEOUT`], with its real path.
fn resolve_in_time(shares: &[String]) -> Vec<(PathBuf, PathBuf)> {
    let deadline = Instant::now() + START_TIMEOUT;
    let (sender, resolved) = mpsc::sync_channel(shares.len());
    for share in shares.iter().map(PathBuf::from) {
        let sender = sender.clone();
        // Without a thread, the share is treated like one that hangs.
        let _ = std::thread::Builder::new().name("share".into()).spawn(move || {
            let real = resolve(&share);
            let _ = sender.send((share.is_dir(), share, real));
        });
    }
    drop(sender);
    let next = || resolved.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
    let mut missing = Vec::new();
    let mut resolved = Vec::new();
    for (is_directory, share, real) in std::iter::from_fn(next) {
        if !is_directory {
            missing.push(share.display().to_string());
        }
        resolved.push((share, real));
    }
    // In one message, because the log drops warnings that differ only in a path.
    if !missing.is_empty() {
        missing.sort();
        log::warn!("no directory exists at --share {}: is it mounted?", missing.join(", "));
    }
    resolved
}

struct OpenShare {
    handle: OwnedFd,
    real: PathBuf,
}

/// Opens files without leaving the shares, even while someone replaces directories with links.
pub(crate) struct Confinement {
    pub(crate) shares: Shares,
    /// The share of the root. Links mostly stay within it.
    share: OpenShare,
}

impl Confinement {
    /// Opens the directory `path`, and returns its handle with the confinement for what is below.
    pub(crate) fn enter(shares: &Shares, path: &Path) -> Result<(OwnedFd, Confinement), RootError> {
        let share = shares.containing(path)?;
        let rest = path.strip_prefix(&share.path).unwrap_or(path);
        let confinement = Confinement { shares: shares.clone(), share: shares.open(share)? };
        let handle = confinement.open(&confinement.share.handle, rest, open::DIRECTORY_HANDLE);
        Ok((handle.map_err(|cause| RootError::of_directory(path, cause))?, confinement))
    }

    /// Returns whether this path, which has no symbolic links, is below a share.
    pub(crate) fn allows(&self, real: &Path) -> bool {
        real.starts_with(&self.share.real) || self.shares.containing(real).is_ok()
    }

    /// Opens `path` relative to the shared directory `base`. Fails with `EXDEV` if it leads outside
    /// the shares.
    pub(crate) fn open(
        &self,
        base: impl AsFd,
        path: &Path,
        flags: OFlags,
    ) -> Result<OwnedFd, Errno> {
        match open::beneath(&base, path, flags) {
            Err(Errno::XDEV) => {}
            result => return result,
        }
        // A link may lead to another part of a share. Its real path is only a hint: the kernel
        // enforces the confinement when that is opened.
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
