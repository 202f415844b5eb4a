//! The dataset of one job: a selection of the files in a store.

use std::path::Path;
use std::sync::Arc;

use dlc_protocol::listing::{FilePart, Locator, RelativePath};
use dlc_protocol::parts::{DestinationFile, SettingsTag};
use dlc_protocol::selection::{Format, Selection, literal_start};

use crate::directory::Root;
use crate::error::{FileError, RootError, SourceError};
use crate::glob::Glob;
use crate::image_files::select_images;
use crate::memory::MemoryFile;
use crate::shard_files::select_shards;
use crate::shards::{self, Decompressors};
use crate::shares::Shares;
use crate::store::{Entries, Entry, EntryKind, Store};

/// The inputs of a job. All methods that return a `Result` may block.
#[derive(Clone)]
pub struct Source {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) selection: Arc<Selection>,
    pub(crate) decompressors: Decompressors,
    /// Those through which the store was opened.
    pub(crate) shares: Option<Shares>,
}

impl Source {
    fn new(store: Arc<dyn Store>, selection: Arc<Selection>) -> Source {
        Source { store, selection, decompressors: Decompressors::default(), shares: None }
    }

    /// Opens the `selection` of the files below `root`.
    ///
    /// # Errors
    /// The root is not below one of the `shares`, or cannot be opened.
    pub fn open(
        shares: &Shares,
        root: &str,
        selection: Arc<Selection>,
    ) -> Result<Source, RootError> {
        // Any file can pass for a text list, whose lines would then appear in the rows.
        let store = match selection.format().is_text_list() {
            true => shares.store(root)?,
            false => shares.store_of_images(root)?,
        };
        Ok(Source { shares: Some(shares.clone()), ..Source::new(store, selection) })
    }

    /// Opens the `selection` of the files below a `directory` of the user's own.
    ///
    /// # Errors
    /// The directory cannot be opened.
    pub fn local(directory: &Path, selection: Selection) -> Result<Source, RootError> {
        Ok(Source::new(Arc::new(Root::local(directory)?), selection.into()))
    }

    /// Opens a single file with this `content`, as if it were in the directory `root`. The glob of
    /// `selection` is its name.
    pub fn in_memory(root: &str, selection: Arc<Selection>, content: Arc<Vec<u8>>) -> Source {
        let name = literal_start(selection.glob.as_deref().unwrap_or_default());
        let file =
            MemoryFile { root: root.into(), name: RelativePath(name.as_bytes().into()), content };
        Source::new(Arc::new(file), selection)
    }

    /// Returns another selection in the same store.
    pub(crate) fn selecting(&self, selection: &Selection) -> Source {
        Source { selection: selection.clone().into(), ..self.clone() }
    }

    /// Records the detected `format`. The store is opened again, because text lists are confined.
    pub(crate) fn with_format(&self, format: Format) -> Result<Source, RootError> {
        let source =
            self.selecting(&Selection { detected: Some(format), ..(*self.selection).clone() });
        let Some(shares) = &self.shares else { return Ok(source) };
        let root = self.store.path().to_string_lossy();
        Ok(Source::open(shares, &root, source.selection)?.resuming(&self.decompressors))
    }

    /// Lets it continue in compressed shards where the other users of `decompressors` have stopped.
    pub fn resuming(self, decompressors: &Decompressors) -> Source {
        Source { decompressors: decompressors.clone(), ..self }
    }

    /// Returns the store of the root.
    pub fn store(&self) -> &dyn Store {
        &*self.store
    }

    /// Returns the format of the selected files.
    pub fn format(&self) -> Format {
        self.selection.format()
    }

    pub(crate) fn glob(&self) -> Result<Option<Glob>, RootError> {
        let compile = |glob| Glob::new(glob).map_err(|cause| RootError::Glob(glob.into(), cause));
        self.selection.glob.as_deref().map(compile).transpose()
    }

    /// Lists the selected images or shards, from the beginning or after the entry `after`, which
    /// another node may have listed. Their order is the same on all nodes.
    pub(crate) fn entries(&self, after: Option<&RelativePath>) -> Result<Entries, RootError> {
        let glob = self.glob()?;
        let mut entries = self.store.clone().list(after, glob.clone())?;
        if let Some(run) = self.selection.run {
            let is_input = move |entry: &Entry| !is_of_destination(&entry.path, run.tag);
            entries = Box::new(entries.filter(move |entry| entry.iter().all(is_input)));
        }
        Ok(match self.selection.format() {
            Format::Images => select_images(self.store.clone(), entries),
            format => select_shards(entries, format, glob),
        })
    }

    /// Lists the selected files that could be examined.
    pub(crate) fn files(
        &self,
    ) -> Result<impl Iterator<Item = Result<FilePart, RootError>>, RootError> {
        let file = |Entry { path, kind }| match kind {
            EntryKind::File(stamp) => Some(FilePart::whole(path, stamp)),
            _ => None,
        };
        Ok(self.entries(None)?.filter_map(move |entry| entry.map(file).transpose()))
    }

    /// Returns the encoded image of each input, in order. Neighbors in a shard share one request.
    pub fn read(&self, inputs: &[Locator]) -> Vec<Result<Vec<u8>, SourceError>> {
        let read = |run: &[Locator]| match &run[0] {
            Locator::Bytes(_) if run.len() > 1 => shards::read_members(self.store(), run),
            Locator::Bytes(part) => vec![self.store.read(part)],
            Locator::Compressed { file, .. } => shards::read_compressed(self, file, run),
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
