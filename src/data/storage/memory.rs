//! The [`Store`] of a single file in memory: a list of image paths or URLs that a client has
//! uploaded, because the nodes cannot see it.
//!
//! This file never changes, so the revision in its stamp is always 0.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_types::source::listing::{ByteRange, ChangeTime, FilePart, FileStamp, RelativePath};

use crate::error::{FileError, RootError, SourceError};
use crate::glob::Glob;
use crate::store::{Entries, Entry, EntryKind, Store};

/// A store that has one file, whose content is in memory.
pub struct MemoryFile {
    root: PathBuf,
    name: RelativePath,
    content: Arc<Vec<u8>>,
}

impl MemoryFile {
    /// Creates the store. `root` is the list's directory on the client, where its relative paths
    /// start.
    pub fn new(root: PathBuf, name: RelativePath, content: Arc<Vec<u8>>) -> MemoryFile {
        MemoryFile { root, name, content }
    }
}

impl Store for MemoryFile {
    fn path(&self) -> &Path {
        &self.root
    }

    fn is_remote(&self) -> bool {
        false
    }

    fn list(
        self: Arc<Self>,
        after: Option<&RelativePath>,
        _: Option<Glob>,
    ) -> Result<Entries, RootError> {
        let stamp = FileStamp { bytes: self.content.len() as u64, revision: 0 };
        let kind = EntryKind::File(stamp, ChangeTime::default());
        let entry = after.is_none().then(|| Ok(Entry { path: self.name.clone(), kind }));
        Ok(Box::new(entry.into_iter()))
    }

    fn stamp(&self, file: &RelativePath) -> Result<FileStamp, SourceError> {
        if *file != self.name {
            return Err(FileError::Missing.into());
        }
        Ok(FileStamp { bytes: self.content.len() as u64, revision: 0 })
    }

    fn read(&self, part: &FilePart) -> Result<Vec<u8>, SourceError> {
        if self.stamp(&part.path)? != part.stamp {
            return Err(FileError::Changed.into());
        }
        let ByteRange { offset, length } = part.span();
        Ok(self.content[offset as usize..][..length as usize].to_vec())
    }
}
