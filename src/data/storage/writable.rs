//! The directories and buckets below which a node may write tables.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_tables::{Storage, StorageError};
use dlc_types::parts::DestinationFile;
use dlc_types::source::address::{is_below, is_in_bucket, normalize_root};
use dlc_types::source::listing::ByteRange;

use crate::bucket::BucketDestination;
use crate::directory::{DirectoryDestination, SharedDirectories, WriteFault};
use crate::error::ShareError;
use crate::s3::Client;
use crate::shares::{Resolved, resolve_directories};

const MANIFEST_BYTES_MAX: u64 = 64 << 20;

/// The directories and buckets given with `--writable`. The default is none. Clones are cheap.
#[derive(Clone, Default)]
pub struct Writable {
    directories: SharedDirectories,
    addresses: Arc<[String]>,
    /// The S3 client, or `None` if there are no `addresses`.
    s3: Option<Arc<Client>>,
}

impl Writable {
    /// Permits writes below the directories and S3 addresses in `paths`. A directory may be
    /// missing, or on a hung mount. None may contain a `private` path, such as the node's key file.
    ///
    /// # Errors
    /// As for [`Shares::new`](crate::Shares::new).
    pub fn new(paths: &[PathBuf], private: &[PathBuf]) -> Result<Writable, ShareError> {
        let (addresses, directories): (Vec<&PathBuf>, Vec<&PathBuf>) =
            paths.iter().partition(|path| path.to_str().is_some_and(is_in_bucket));
        let normalize = |path: &&PathBuf| {
            let address = path.to_str().and_then(normalize_root);
            address.ok_or(ShareError::InvalidAddress)
        };
        let addresses: Arc<[String]> = addresses.iter().map(normalize).collect::<Result<_, _>>()?;
        let s3 = (!addresses.is_empty()).then(Client::from_environment).transpose()?;
        let Resolved { directories, .. } = resolve_directories(&directories, private)?;
        Ok(Writable { directories, addresses, s3: s3.map(Arc::new) })
    }

    /// Returns the directories and S3 addresses, normalized like a destination.
    pub fn paths(&self) -> Vec<String> {
        let directories = self.directories.paths.iter().map(|path| path.display().to_string());
        directories.chain(self.addresses.iter().cloned()).collect()
    }

    /// Returns each ancestor of `root` that is a table itself, with its `_manifest.json`, for
    /// [`Environment::read_outer_manifests`](dlc_tables::Environment::read_outer_manifests). The
    /// ancestors need not be writable: a temporary node may write only to `root`.
    pub fn read_outer_manifests(&self, root: &str) -> Vec<(String, Vec<u8>)> {
        let range = ByteRange { offset: 0, length: MANIFEST_BYTES_MAX };
        let read = |path: &str| match self.s3.clone() {
            Some(client) if is_in_bucket(root) => {
                BucketDestination::new(client, path).read(DestinationFile::Manifest, range).ok()
            }
            _ => read_regular_file(&Path::new(path).join(DestinationFile::Manifest.to_string())),
        };
        let paths = root.match_indices('/').filter_map(|(slash, _)| normalize_root(&root[..slash]));
        paths.filter_map(|path| read(&path).map(|manifest| (path, manifest))).collect()
    }

    /// Returns a storage handle that can change only the files of the table at `root`. Does not
    /// block.
    ///
    /// # Errors
    /// `root` is not normalized, or is not below a writable path.
    pub fn destination(&self, root: &str) -> Result<Box<dyn Storage + Send>, StorageError> {
        let is_normalized = normalize_root(root).is_some_and(|normalized| normalized == root);
        if !is_normalized || !self.paths().iter().any(|path| is_below(root, path)) {
            return Err(WriteFault::NotWritable.into());
        }
        Ok(match self.s3.clone() {
            Some(client) if is_in_bucket(root) => Box::new(BucketDestination::new(client, root)),
            _ => Box::new(DirectoryDestination::new(self.directories.clone(), Path::new(root))),
        })
    }
}

fn read_regular_file(path: &Path) -> Option<Vec<u8>> {
    let metadata = path.symlink_metadata().ok()?;
    if !metadata.is_file() || metadata.len() > MANIFEST_BYTES_MAX {
        return None;
    }
    std::fs::read(path).ok()
}
