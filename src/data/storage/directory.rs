//! Implements [`Store`] for a directory. That is either a directory below a node's `--share`, or
//! any local directory that a `dlc` command reads without a node.
//!
//! A read fails if the file's stamp, its size and modification time, has changed since the file was
//! listed. On NFS, [`fresh`] keeps the client's cache from hiding such a change.

mod confinement;
mod destination;
mod fresh;
mod open;
mod root;
mod walk;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use dlc_types::source::listing::{FilePart, FileStamp, RelativePath};

pub(crate) use self::confinement::{SharedDirectories, check_privacy};
pub(crate) use self::destination::{DirectoryDestination, WriteFault};
pub use self::fresh::{is_on_nfs, refresh_path};
pub use self::root::Root;
use self::walk::{Purpose, Walk};
use crate::error::{RootError, SourceError};
use crate::glob::Glob;
use crate::store::{Entries, PEEKED_NAMES, RootId, Stamps, Store};

impl Store for Root {
    fn path(&self) -> &Path {
        &self.path
    }

    fn id(&self) -> Option<RootId> {
        Some(self.id)
    }

    fn is_remote(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), RootError> {
        self.check_present()
    }

    fn list(
        self: Arc<Self>,
        after: Option<&RelativePath>,
        glob: Option<Glob>,
    ) -> Result<Entries, RootError> {
        Ok(Box::new(Walk::new(self, after, glob, Purpose::Listing)?))
    }

    fn preview(self: Arc<Self>, glob: Option<Glob>) -> Result<Entries, RootError> {
        Ok(Box::new(Walk::new(self, None, glob, Purpose::Preview)?))
    }

    fn stamp(&self, file: &RelativePath) -> Result<FileStamp, SourceError> {
        self.examine(file).map(|(stamp, _)| stamp)
    }

    fn stamp_all(&self, files: &[RelativePath]) -> Stamps {
        let mut by_directory: BTreeMap<&Path, Vec<&RelativePath>> = BTreeMap::new();
        for file in files {
            by_directory
                .entry(file.as_path().parent().unwrap_or("".as_ref()))
                .or_default()
                .push(file);
        }
        let mut stamps = Stamps::default();
        for (directory, files) in by_directory {
            stamps.found.extend(self.stamp_siblings(directory, &files));
        }
        stamps
    }

    fn peek(&self, directory: &Path) -> Result<Option<Vec<String>>, RootError> {
        let children = directory.read_dir().into_iter().flatten().take(PEEKED_NAMES).flatten();
        let names = children.map(|child| child.file_name().to_string_lossy().into_owned());
        Ok(directory.is_dir().then(|| names.collect()))
    }

    fn read(&self, part: &FilePart) -> Result<Vec<u8>, SourceError> {
        let _watch = self.watch(&part.path.0);
        let file = self.open_listed(part).or_else(|_| {
            // Another node may have listed the file, and this node may still have an older name in
            // its cache. A file with the listed stamp needs no such request.
            fresh::refresh_below(&self.handle, part.path.as_path());
            self.open_listed(part)
        })?;
        file.read(part.span())
    }
}
