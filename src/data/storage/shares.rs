//! The directories, buckets and URLs that a node may read.
//!
//! Each is a share, given with `--share`.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use dlc_image::FILE_BYTES_MAX;
use dlc_image::convert::UNCONVERTED_BYTES_MAX;
use dlc_types::parts::hash;
use dlc_types::source::address::{
    S3_SCHEME, is_below, is_in_bucket, is_url, normalize_root, redact,
};
use dlc_types::source::listing::{FileStamp, RelativePath};
use dlc_types::source::scheme::check_scheme;

use crate::bucket::Prefix;
use crate::directory::{Root, SharedDirectories, check_privacy};
use crate::error::{FileError, RootError, ShareError, SourceError};
use crate::s3::Client;
use crate::store::Store;
use crate::threads::{IoThreads, Limits};
use crate::web::{Downloader, UrlShare, WebClient, WebError};
use dlc_http_client::Proxies;

/// How long a starting node waits for the directories of `--share`. A directory that takes longer
/// is checked on each use.
const START_TIMEOUT: Duration = Duration::from_secs(1);

struct Share {
    path: String,
    threads: IoThreads,
}

/// The directories, buckets and URLs given with `--share`. The default is none. Clones are cheap.
#[derive(Clone)]
pub struct Shares {
    /// The directories, and then the S3 addresses.
    all: Arc<[Share]>,
    directories: SharedDirectories,
    /// The S3 client, or `None` if no bucket may be read.
    s3: Option<Arc<Client>>,
    /// The HTTP client, or `None` if no URL may be read.
    web: Option<Arc<WebClient>>,
    urls: Arc<[String]>,
    /// The threads for reads that no `--share` covers: uploaded lists of images, and the files that
    /// lists name.
    other_threads: IoThreads,
    /// Whether lists of images may name any file, object and public URL. Only the temporary node of
    /// `dlc infer` allows that.
    pub(crate) trusts_lists: bool,
    /// Whether the cluster is limited to this machine, so that no other node can retry a failed
    /// read.
    is_alone: bool,
}

impl Default for Shares {
    fn default() -> Shares {
        Shares {
            all: Arc::default(),
            directories: SharedDirectories::default(),
            s3: None,
            web: None,
            urls: Arc::default(),
            other_threads: IoThreads::new("the addresses in a list".into(), Limits::BUCKET),
            trusts_lists: false,
            is_alone: false,
        }
    }
}

impl Shares {
    /// Allows reading the directories, S3 addresses and URLs in `paths`. A directory may be missing
    /// or hang. A directory that is a symbolic link is also shared under its real path. `private`
    /// has the paths that must never be shared: the node's key file and data directory.
    ///
    /// # Errors
    /// A path or the AWS configuration is invalid, or a directory contains one of the `private`
    /// paths, which need not exist yet.
    pub fn new(paths: &[PathBuf], private: &[PathBuf]) -> Result<Shares, ShareError> {
        let (urls, paths): (Vec<&PathBuf>, Vec<&PathBuf>) =
            paths.iter().partition(|path| path.to_str().is_some_and(is_url));
        let prefixes = urls.iter().map(|url| url.to_str().and_then(UrlShare::parse));
        let prefixes = prefixes.collect::<Option<Vec<_>>>().ok_or(ShareError::InvalidUrl)?;
        let (addresses, directories): (Vec<&PathBuf>, Vec<&PathBuf>) =
            paths.into_iter().partition(|path| path.to_str().is_some_and(is_in_bucket));
        let Resolved { directories, missing } = resolve_directories(&directories, private)?;
        // In one message, because the log drops warnings that differ only in a path.
        if !missing.is_empty() {
            log::warn!("no directory exists at --share {}: is it mounted?", missing.join(", "));
        }
        let share = |path: &PathBuf| Share::new(path.display().to_string(), Limits::DIRECTORY);
        let mut all = Vec::from_iter(directories.paths.iter().map(share));
        for address in &addresses {
            let path = address.to_str().and_then(normalize_root);
            all.push(Share::new(path.ok_or(ShareError::InvalidAddress)?, Limits::BUCKET));
        }
        let s3 = (!addresses.is_empty()).then(Client::from_environment).transpose()?;
        let urls = urls.iter().map(|url| url.display().to_string()).collect();
        let shares = Shares {
            all: all.into(),
            directories,
            s3: s3.map(Arc::new),
            urls,
            ..Shares::default()
        };
        if prefixes.is_empty() { Ok(shares) } else { shares.with_web(prefixes) }
    }

    /// Creates the read permissions of the temporary node that `dlc infer` starts if no cluster
    /// runs. Only its own user can reach that node, so its lists of images may also name any file
    /// and object that this user can read, and public URLs beside the URLs in `paths`.
    ///
    /// # Errors
    /// A path or the AWS configuration of a shared bucket is invalid.
    pub fn of_private_node(paths: &[PathBuf]) -> Result<Shares, ShareError> {
        let shares = Shares::new(paths, &[])?;
        // A fault in the AWS configuration must not stop a job that does not use it.
        let s3 = shares.s3.clone().or_else(|| Client::from_environment().ok().map(Arc::new));
        let named = shares.urls.iter().filter_map(|url| UrlShare::parse(url));
        let urls = named.chain(UrlShare::all_public()).collect();
        Shares { s3, trusts_lists: true, ..shares }.with_web(urls)
    }

    /// Declares that the cluster will never have another machine.
    pub fn alone(self) -> Shares {
        Shares { is_alone: true, ..self }
    }

    /// Returns whether neither another node nor another attempt could overcome `error`.
    pub fn is_final(&self, error: &SourceError) -> bool {
        self.is_alone && matches!(error, SourceError::File(error) if error.is_lasting())
    }

    fn with_web(self, urls: Vec<UrlShare>) -> Result<Shares, ShareError> {
        let proxies = Proxies::read(&|name| std::env::var(name).ok());
        let web = WebClient::new(urls, proxies)?;
        Ok(Shares { web: Some(web.into()), ..self })
    }

    /// Creates a downloader for the shared URLs. A node needs only one.
    pub fn downloader(&self) -> Downloader {
        Downloader::new(self.web.clone())
    }

    /// Reads the file, S3 object or URL at `address`, which comes from a list such as a CSV file.
    /// May block.
    ///
    /// # Errors
    /// The address is not shared, or cannot be read.
    pub fn read_address(&self, address: &str) -> Result<Vec<u8>, SourceError> {
        self.read_entry(address, None)
    }

    /// Reads like [`Shares::read_address`], and checks that a file still has the `version` with
    /// which it was listed. This node may have an older copy than the node that has read the list.
    /// All nodes see the same bucket and the same web server, so those need no check.
    ///
    /// # Errors
    /// The address is not shared, cannot be read, or has another version.
    pub fn read_entry(&self, address: &str, version: Option<u64>) -> Result<Vec<u8>, SourceError> {
        if is_url(address) {
            let web = self.web.as_ref().ok_or(WebError::NotShared);
            return Ok(web.and_then(|web| web.download(address)).map_err(FileError::Web)?);
        }
        let failed = |error| name_if_missing(address, error);
        let (store, path) = self.locate(address)?;
        // An S3 object has a lower limit, because its size is not known beforehand, so no memory is
        // reserved for it.
        if store.is_remote() {
            return store.read_whole(&path, FILE_BYTES_MAX).map_err(failed);
        }
        let stamp = store.stamp(&path).map_err(failed)?;
        if version.is_some_and(|version| version != hash(&stamp)) {
            return Err(FileError::Changed.into());
        }
        store.read_version(&path, stamp, UNCONVERTED_BYTES_MAX).map_err(failed)
    }

    /// Returns the size and revision of the file or S3 object at `address`, which comes from a
    /// list. May block.
    pub fn stamp_address(&self, address: &str) -> Result<FileStamp, SourceError> {
        let (store, path) = self.locate(address)?;
        store.stamp(&path).map_err(|error| name_if_missing(address, error))
    }

    /// Opens the share that contains an absolute path or an S3 address, and returns the path below
    /// it.
    pub(crate) fn locate(
        &self,
        address: &str,
    ) -> Result<(Arc<dyn Store>, RelativePath), SourceError> {
        let (root, path) = self.split_address(address)?;
        Ok((self.open_root_of_entries(root)?, path))
    }

    /// Splits an absolute path or an S3 address into the root through which this node reads it, and
    /// the path below that root. Does not block.
    pub(crate) fn split_address<'a>(
        &'a self,
        address: &'a str,
    ) -> Result<(&'a str, RelativePath), SourceError> {
        let root = match self.containing(address) {
            // A private node opens local paths from `/`, even below a share. Links may then lead
            // anywhere, and an empty share is not mistaken for an outage.
            _ if self.trusts_lists && !is_in_bucket(address) => "/",
            Ok(share) => &share.path,
            Err(_) if self.trusts_lists => bucket_of(address)?,
            Err(_) => return Err(FileError::NotShared.into()),
        };
        let path = &address[root.trim_end_matches('/').len()..];
        Ok((root, RelativePath(path.strip_prefix('/').unwrap_or(".").as_bytes().into())))
    }

    /// Opens a root that [`Shares::split_address`] has returned. For a private node, that may be a
    /// whole file system or bucket, regardless of `--share`. May block.
    pub(crate) fn open_root_of_entries(&self, root: &str) -> Result<Arc<dyn Store>, RootError> {
        if !self.trusts_lists {
            return self.store(root);
        }
        if !is_in_bucket(root) {
            return Ok(Arc::new(Root::local(Path::new(root))?));
        }
        let client = match &self.s3 {
            Some(client) => client.clone(),
            None => {
                Client::from_environment().map_err(|error| RootError::Share(error.into()))?.into()
            }
        };
        Ok(Arc::new(Prefix::new(client, root)))
    }

    /// Returns the shared directories and S3 addresses, normalized like the path of a job's
    /// dataset, and then the URLs.
    pub fn paths(&self) -> Vec<String> {
        self.all.iter().map(|share| share.path.clone()).chain(self.urls.iter().cloned()).collect()
    }

    /// Returns the threads on which to access the dataset or the image at `address`. Does not
    /// block.
    pub fn threads(&self, address: &str) -> &IoThreads {
        self.containing(address).map_or(&self.other_threads, |share| &share.threads)
    }

    /// Opens a directory or an S3 address below one of the locations of `--share`. Nothing outside
    /// them can be read through it. May block.
    ///
    /// # Errors
    /// The root is not shared, or the directory cannot be opened.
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

    /// Opens `root` like [`Shares::store`], except that on the temporary node of `dlc infer`, links
    /// may lead anywhere, as the entries of lists may. Splits of a dataset are often made of links,
    /// and so is the cache of Hugging Face.
    pub fn store_of_images(&self, root: &str) -> Result<Arc<dyn Store>, RootError> {
        if !self.trusts_lists || is_in_bucket(root) {
            return self.store(root);
        }
        let paths = [self.containing(root)?.path.as_str(), "/"].map(PathBuf::from).into();
        let everything = SharedDirectories { paths, ..SharedDirectories::default() };
        Ok(Arc::new(Root::shared(&everything, Path::new(root))?))
    }

    /// Returns the innermost location of `--share` that contains `root`. The innermost one is
    /// chosen because it may be a separate mount, which needs its own I/O threads.
    fn containing(&self, root: &str) -> Result<&Share, RootError> {
        let candidates = self.all.iter().filter(|share| is_below(root, &share.path));
        let innermost = candidates.max_by_key(|share| share.path.len());
        innermost.ok_or_else(|| RootError::NotShared(root.into()))
    }
}

/// Returns the start `s3://BUCKET` of an S3 address.
fn bucket_of(address: &str) -> Result<&str, FileError> {
    let rest = &address[S3_SCHEME.len()..];
    let bucket = &address[..S3_SCHEME.len() + rest.find('/').unwrap_or(rest.len())];
    normalize_root(bucket).ok_or_else(|| FileError::EntryMissing { tried: redact(address) })?;
    Ok(bucket)
}

/// Adds the `address` that was tried to an error about a missing file. The error row otherwise
/// shows only the list's entry, which may be a relative path.
fn name_if_missing(address: &str, error: SourceError) -> SourceError {
    match error {
        SourceError::File(FileError::Missing | FileError::ObjectMissing) => {
            FileError::EntryMissing { tried: redact(address) }.into()
        }
        error => error,
    }
}

impl Share {
    fn new(path: String, limits: Limits) -> Share {
        Share { threads: IoThreads::new(path.clone().into(), limits), path }
    }
}

/// The directories of `--share` or `--writable`, normalized and checked.
pub(crate) struct Resolved {
    /// All directories. A symbolic link is included under its real path too.
    pub(crate) directories: SharedDirectories,
    /// The directories that do not exist, sorted.
    pub(crate) missing: Vec<String>,
}

/// Normalizes `paths`, and checks that none contains one of the `private` paths.
pub(crate) fn resolve_directories(
    paths: &[&PathBuf],
    private: &[PathBuf],
) -> Result<Resolved, ShareError> {
    let private: Arc<[PathBuf]> = private.iter().flat_map(|path| locations(path)).collect();
    let mut paths: Vec<String> =
        paths.iter().map(|path| normalize(path)).collect::<Result<_, _>>()?;
    let mut missing = Vec::new();
    for (share, real, is_directory) in resolve_in_time(&paths) {
        check_privacy(&private, &share, &real)?;
        paths.extend(real.into_os_string().into_string());
        if !is_directory {
            missing.push(share.display().to_string());
        }
    }
    missing.sort();
    let mut seen = BTreeSet::new();
    let paths = paths.iter().filter(|path| seen.insert(*path)).map(PathBuf::from).collect();
    Ok(Resolved { directories: SharedDirectories { paths, private }, missing })
}

fn normalize(path: &Path) -> Result<String, ShareError> {
    check_scheme(&path.to_string_lossy())?;
    let absolute = if path.components().any(|component| component == Component::ParentDir) {
        path.canonicalize()
    } else {
        std::path::absolute(path)
    };
    let normalized = absolute.ok().and_then(|absolute| normalize_root(absolute.to_str()?));
    normalized.ok_or_else(|| ShareError::InvalidPath(path.into()))
}

/// Returns the real location of `path` itself, and that of its target. The two differ only if
/// `path` is a symbolic link.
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

/// Resolves the paths given with `--share`. Returns each path with its real path and whether it is
/// a directory. Omits a path whose file system does not respond within [`START_TIMEOUT`].
fn resolve_in_time(shares: &[String]) -> Vec<(PathBuf, PathBuf, bool)> {
    let deadline = Instant::now() + START_TIMEOUT;
    let (sender, resolved) = mpsc::sync_channel(shares.len());
    for share in shares.iter().map(PathBuf::from) {
        let sender = sender.clone();
        // If the thread cannot start, the share is treated like one that hangs.
        let _ = std::thread::Builder::new().name("share".into()).spawn(move || {
            let real = resolve(&share);
            let is_directory = share.is_dir();
            let _ = sender.send((share, real, is_directory));
        });
    }
    drop(sender);
    let next = || resolved.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
    std::iter::from_fn(next).collect()
}
