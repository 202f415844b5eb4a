//! Notices whether two rows of a table may name one file, as a symbolic link and its target do.
//!
//! A single Parquet file does not record its dataset, so `duplicates` could not tell a link from
//! its target. The file records that it may have links, and `duplicates` then asks for the dataset.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use dlc_client::ClientError;
use dlc_client::jobs::JobResults;
use dlc_datasets::{address_of_file, address_of_shard};
use dlc_messages::results::{FileLocation, SharedLocation};
use dlc_os::progress;
use dlc_types::parts::hash;
use dlc_types::row::Row;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::RelativePath;
use dlc_types::source::selection::Format;

/// A search among the files of a dataset. It lists each directory once, because a request for each
/// file would be slow on a network file system.
pub(crate) struct LinkSearch {
    dataset: SharedLocation,
    /// The names of the links in each directory, as in rows, or `None` if it cannot be listed.
    links: HashMap<PathBuf, Option<HashSet<OsString>>>,
    /// For the hash of each address that a list has named, the hash of its spelling.
    spellings: HashMap<u64, u64>,
    /// The addresses of the shards so far, and the files that they lead to.
    shards: HashSet<String>,
    shard_files: HashSet<PathBuf>,
}

impl LinkSearch {
    /// Begins the search for a job's rows. Returns `None` if its images are in SDFS, and come
    /// from no known directory. `local_root` is the directory of an upload by this command.
    pub(crate) fn of(
        results: &mut JobResults,
        local_root: Option<&str>,
    ) -> Result<Option<LinkSearch>, ClientError> {
        let dataset = if let FileLocation::Shared(dataset) = &results.summary.location {
            dataset.clone()
        } else {
            let local_root = local_root.and_then(|root| Path::new(root).canonicalize().ok());
            let local_root = local_root.map(|root| root.to_string_lossy().into());
            let Some(root) = results.uploaded_from()?.or(local_root) else { return Ok(None) };
            SharedLocation { root, selection: Default::default() }
        };
        Ok(Some(LinkSearch {
            dataset,
            links: HashMap::new(),
            spellings: HashMap::new(),
            shards: HashSet::new(),
            shard_files: HashSet::new(),
        }))
    }

    /// Takes note of `row`, and returns whether another row may name its file. That is possible if
    /// its path has a link, cannot be examined, or had another spelling in an earlier row.
    pub(crate) fn may_be_linked(&mut self, row: &Row) -> bool {
        if row.outcome.is_error() {
            return false;
        }
        let SharedLocation { root, selection } = &self.dataset;
        if let Some(shard) = address_of_shard(root, selection, &row.file) {
            return self.may_repeat_shard(shard);
        }
        let address = match address_of_file(root, selection, &row.file) {
            Ok(Some(address)) if !is_in_bucket(&address) => address,
            Ok(_) => return false,
            Err(_) => return !is_in_bucket(root),
        };
        if selection.format() != Format::Images {
            let spelling = hash(&row.file);
            if *self.spellings.entry(hash(&address)).or_insert(spelling) != spelling {
                return true;
            }
        }
        // A link above the root is on the way to every file below it.
        let (mut directory, below) = match Path::new(&address).strip_prefix(root) {
            Ok(below) => (PathBuf::from(root), below),
            Err(_) => (PathBuf::from("/"), Path::new(address.trim_start_matches('/'))),
        };
        for name in below {
            let listed = self.links.entry(directory.clone()).or_insert_with_key(|at| links_in(at));
            if listed.as_ref().is_none_or(|links| links.contains(name)) {
                return true;
            }
            directory.push(name);
        }
        false
    }

    /// Returns whether a new `shard` may lead to the file of an earlier shard. A link alone does
    /// not count, because each shard in the cache of Hugging Face is a link.
    fn may_repeat_shard(&mut self, shard: String) -> bool {
        if is_in_bucket(&shard) || !self.shards.insert(shard.clone()) {
            return false;
        }
        let path = Path::new(&shard);
        let _watch = progress::watch(path);
        !path.canonicalize().is_ok_and(|file| self.shard_files.insert(file))
    }
}

fn links_in(directory: &Path) -> Option<HashSet<OsString>> {
    let _watch = progress::watch(directory);
    let entries = directory.read_dir().ok()?.flatten();
    let links = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink()));
    let names = links.map(|entry| RelativePath(entry.file_name().as_bytes().into()));
    Some(names.map(|name| name.to_string().into()).collect())
}
