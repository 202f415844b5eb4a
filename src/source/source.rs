//! The dataset of one job: a selection of the files in a store.

use std::path::Path;
use std::sync::Arc;

use dlc_protocol::listing::{Locator, RelativePath};
use dlc_protocol::parts::{DestinationFile, SettingsTag};
use dlc_protocol::selection::{Format, Selection, literal_start};

use crate::directory::Root;
use crate::error::{FileError, RootError, SourceError};
use crate::glob::Glob;
use crate::image_files::select_images;
use crate::memory::MemoryFile;
use crate::shards;
use crate::shares::Shares;
use crate::store::{Entries, Entry, EntryKind, Skip, Store};

/// The inputs of a job. All methods that return a `Result` may block.
#[derive(Clone)]
pub struct Source {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) selection: Arc<Selection>,
}

impl Source {
    /// Opens the `selection` of the files below `root`.
    ///
    /// # Errors
    /// The root is not below one of the `shares`, or cannot be opened.
    pub fn open(
        shares: &Shares,
        root: &str,
        selection: Arc<Selection>,
    ) -> Result<Source, RootError> {
        let store = match selection.format() {
            Format::Images => shares.store_of_images(root)?,
            _ => shares.store(root)?,
        };
        Ok(Source { store, selection })
    }

    /// Opens the files that `glob` selects below a `directory` of the user's own.
    ///
    /// # Errors
    /// The directory cannot be opened.
    pub fn local(directory: &Path, glob: Option<String>) -> Result<Source, RootError> {
        let selection = Selection { glob, ..Selection::default() }.into();
        Ok(Source { store: Arc::new(Root::local(directory)?), selection })
    }

    /// Opens a single file with this `content`, as if it were in the directory `root`. The glob of
    /// `selection` is its name.
    pub fn in_memory(root: &str, selection: Arc<Selection>, content: Arc<Vec<u8>>) -> Source {
        let name = literal_start(selection.glob.as_deref().unwrap_or_default());
        let file =
            MemoryFile { root: root.into(), name: RelativePath(name.as_bytes().into()), content };
        Source { store: Arc::new(file), selection }
    }

    /// Returns the store of the root.
    pub fn store(&self) -> &dyn Store {
        &*self.store
    }

    /// Lists the selected images or shards, from the beginning or after the entry `after`, which
    /// another node may have listed. Their order is the same on all nodes.
    pub(crate) fn entries(&self, after: Option<&RelativePath>) -> Result<Entries, RootError> {
        let compile = |glob| Glob::new(glob).map_err(|cause| RootError::Glob(glob.into(), cause));
        let glob = self.selection.glob.as_deref().map(compile).transpose()?;
        let mut entries = self.store.clone().list(after, glob)?;
        if let Some(run) = self.selection.run {
            let is_input = move |entry: &Entry| !is_of_destination(&entry.path, run.tag);
            entries = Box::new(entries.filter(move |entry| entry.iter().all(is_input)));
        }
        Ok(match self.selection.format() {
            Format::Images => select_images(self.store.clone(), entries),
            _ => Box::new(entries.map(|entry| entry.map(require_usable))),
        })
    }

    /// Returns the encoded image of each input, in order. Neighbors in a shard share one request.
    pub fn read(&self, inputs: &[Locator]) -> Vec<Result<Vec<u8>, SourceError>> {
        let read = |run: &[Locator]| match &run[0] {
            Locator::Bytes(_) if run.len() > 1 => shards::read_members(self.store(), run),
            Locator::Bytes(part) => vec![self.store.read(part)],
            Locator::Row { file, .. } => shards::read_rows(self, file, run),
            // Only the shares can tell whether it may be read.
            Locator::Address(_) => vec![Err(FileError::NotShared.into())],
        };
        inputs.chunk_by(shards::are_neighbors).flat_map(read).collect()
    }
}

/// Recognizes the job's own files by their names, because links can lead to them in many ways.
fn is_of_destination(path: &RelativePath, tag: SettingsTag) -> bool {
    let path = path.as_path();
    // The name of a removed part includes its directory.
    let names = path.ancestors().skip(1).take(2).filter_map(|base| path.strip_prefix(base).ok());
    names.filter_map(|name| DestinationFile::parse(name.to_str()?)).any(|file| file.belongs_to(tag))
}

/// A shard that is a broken link stands for many inputs, and must not merely be counted.
fn require_usable(entry: Entry) -> Entry {
    match entry.kind {
        EntryKind::Skipped(Skip::Unusable(error)) => {
            Entry { kind: EntryKind::Failed(error), ..entry }
        }
        _ => entry,
    }
}
