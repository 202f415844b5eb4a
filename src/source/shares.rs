//! The directories and buckets that a node may read.

use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use dlc_protocol::listing::{is_below, is_in_bucket, normalize_root};

use crate::directory::{Root, SharedDirectories, check_privacy};
use crate::error::{RootError, ShareError};
use crate::s3::{Client, Prefix};
use crate::store::Store;
use crate::threads::{IoThreads, Limits};

/// How long a starting node waits for its shares. One that takes longer is checked on each use.
const START_TIMEOUT: Duration = Duration::from_secs(1);

struct Share {
    path: String,
    threads: IoThreads,
}

/// The directories and buckets given with `--share`. The default is none. Clones are cheap.
#[derive(Clone, Default)]
pub struct Shares {
    /// The directories, and then the S3 addresses.
    all: Arc<[Share]>,
    directories: SharedDirectories,
    /// `None` if no bucket is shared.
    s3: Option<Arc<Client>>,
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
        let mut all: Vec<Share> = Vec::new();
        for path in paths {
            if all.iter().all(|share| share.path != path) {
                all.push(Share::new(path, Limits::DIRECTORY));
            }
        }
        let paths = all.iter().map(|share| PathBuf::from(&share.path)).collect();
        for address in &addresses {
            let path = address.to_str().and_then(normalize_root);
            all.push(Share::new(path.ok_or(ShareError::InvalidAddress)?, Limits::BUCKET));
        }
        let s3 = (!addresses.is_empty()).then(Client::from_environment).transpose()?;
        let directories = SharedDirectories { paths, private };
        Ok(Shares { all: all.into(), directories, s3: s3.map(Arc::new) })
    }

    /// Returns the shared directories and then the S3 addresses, normalized like the root of a job.
    pub fn paths(&self) -> Vec<String> {
        self.all.iter().map(|share| share.path.clone()).collect()
    }

    /// Returns the threads on which to access `root`. Does not block.
    ///
    /// # Errors
    /// [`RootError::NotShared`].
    pub fn threads(&self, root: &str) -> Result<&IoThreads, RootError> {
        Ok(&self.containing(root)?.threads)
    }

    /// Opens a directory or an S3 address below one of the shares. Nothing outside them can be read
    /// through it. May block.
    ///
    /// # Errors
    /// It is not shared, or the directory cannot be opened.
    pub fn store(&self, root: &str) -> Result<Arc<dyn Store>, RootError> {
        if !is_in_bucket(root) {
            return Ok(Arc::new(Root::shared(&self.directories, Path::new(root))?));
        }
        self.containing(root)?;
        // A root with `..` could lead out of its share.
        let is_normalized = normalize_root(root).is_some_and(|normalized| normalized == root);
        match &self.s3 {
            Some(client) if is_normalized => Ok(Arc::new(Prefix::new(client.clone(), root))),
            _ => Err(RootError::NotShared(root.into())),
        }
    }

    /// Returns the innermost share that `root` starts with, which may be a mount of its own.
    fn containing(&self, root: &str) -> Result<&Share, RootError> {
        let candidates = self.all.iter().filter(|share| is_below(root, &share.path));
        let innermost = candidates.max_by_key(|share| share.path.len());
        innermost.ok_or_else(|| RootError::NotShared(root.into()))
    }
}

impl Share {
    fn new(path: String, limits: Limits) -> Share {
        Share { threads: IoThreads::new(path.clone().into(), limits), path }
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
