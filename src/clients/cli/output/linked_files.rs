//! Notices the symbolic links among the files of a table's rows.
//!
//! A single Parquet file does not record its dataset, so `duplicates` could not tell a link from
//! its target. The file records that there is a link, and `duplicates` then asks for the dataset.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use dlc_os::progress;

/// A search below the directory of a dataset. It lists each directory once, because a request for
/// each file would be slow on a network file system.
pub(crate) struct LinkSearch<'a> {
    root: &'a Path,
    /// The names of the links in each directory, or `None` if it cannot be listed.
    links: HashMap<PathBuf, Option<HashSet<OsString>>>,
}

impl<'a> LinkSearch<'a> {
    pub(crate) fn new(root: &'a Path) -> LinkSearch<'a> {
        LinkSearch { root, links: HashMap::new() }
    }

    /// Returns whether there is a link on the way to `file`, which is the name of a row.
    pub(crate) fn is_linked(&mut self, file: &str) -> bool {
        let mut directory = self.root.to_path_buf();
        for name in Path::new(file) {
            let listed = self.links.entry(directory.clone()).or_insert_with_key(|at| links_in(at));
            match listed {
                // The member of a linked shard is no file that anyone could delete.
                Some(links) if links.contains(name) => return self.root.join(file).is_file(),
                Some(_) => directory.push(name),
                // The row is of a bucket, a URL or a shard, or this user may not list its directory.
                None => break,
            }
        }
        false
    }
}

fn links_in(directory: &Path) -> Option<HashSet<OsString>> {
    let _watch = progress::watch(directory);
    let entries = directory.read_dir().ok()?.flatten();
    let links = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink()));
    Some(links.map(|entry| entry.file_name()).collect())
}
