//! Implements [`Store`] for a directory. That is either a directory below a node's `--share`, or
//! any local directory that a `dlc` command reads without a node.
//!
//! A read fails if the file's stamp, its size and modification time, has changed since the file was
//! listed.

mod confinement;
mod destination;
mod open;
mod root;
mod walk;

use std::path::Path;
use std::sync::Arc;

use dlc_protocol::source::listing::{FilePart, FileStamp, RelativePath};

pub(crate) use self::confinement::{SharedDirectories, check_privacy};
pub(crate) use self::destination::{DirectoryDestination, WriteFault};
pub use self::root::Root;
pub(crate) use self::walk::Walk;
use crate::error::{FileError, RootError, SourceError};
use crate::glob::Glob;
use crate::store::{Entries, PEEKED_NAMES, RootId, Store};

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
        Ok(Box::new(Walk::new(self, after, glob)?))
    }

    fn stamp(&self, file: &RelativePath) -> Result<FileStamp, SourceError> {
        let _watch = self.watch(&file.0);
        Ok(self.open_regular(file, open::HANDLE)?.stamp)
    }

    fn peek(&self, directory: &Path) -> Result<Option<Vec<String>>, RootError> {
        let children = directory.read_dir().into_iter().flatten().take(PEEKED_NAMES).flatten();
        let names = children.map(|child| child.file_name().to_string_lossy().into_owned());
        Ok(directory.is_dir().then(|| names.collect()))
    }

    fn read(&self, part: &FilePart) -> Result<Vec<u8>, SourceError> {
        let _watch = self.watch(&part.path.0);
        let file = self.open_regular(&part.path, open::READ)?;
        if !part.stamp.matches(file.stamp) {
            return Err(FileError::Changed.into());
        }
        file.read(part.span())
    }
}
