//! The dataset of one job: a selection of the files in a store.

use std::path::Path;
use std::sync::Arc;

use dlc_types::parts::{DestinationFile, SettingsTag};
use dlc_types::source::listing::{FilePart, Locator, RelativePath};
use dlc_types::source::selection::{Format, Selection, literal_start};

use crate::image_files::select_images;
use crate::shard_files::select_shards;
use crate::shards;
use crate::shards::Decompressors;
use dlc_storage::{
    Entries, Entry, EntryKind, FileError, Glob, MemoryFile, Root, RootError, Shares, SourceError,
    Store,
};

/// The inputs of a job. All methods that return a `Result` may block.
#[derive(Clone)]
pub struct Source {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) selection: Arc<Selection>,
    pub(crate) decompressors: Decompressors,
    /// The node's read permissions (`--share`), through which the store was opened. `None` for a
    /// local or in-memory source.
    pub(crate) shares: Option<Shares>,
}

impl Source {
    pub(crate) fn new(store: Arc<dyn Store>, selection: Arc<Selection>) -> Source {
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
        // Symbolic links to text lists must stay within the shares, even on the temporary node of
        // `dlc infer`: any file can pass for a text list, and its lines would then appear in the
        // rows.
        let store = if selection.format().is_text_list() {
            shares.store(root)?
        } else {
            shares.store_of_images(root)?
        };
        Ok(Source { shares: Some(shares.clone()), ..Source::new(store, selection) })
    }

    /// Opens the `selection` of the files below a local `directory`. Reads are not confined to the
    /// directories of `--share`, so symbolic links may lead anywhere.
    ///
    /// # Errors
    /// The directory cannot be opened.
    pub fn local(directory: &Path, selection: Selection) -> Result<Source, RootError> {
        Ok(Source::new(Arc::new(Root::local(directory)?), selection.into()))
    }

    /// Opens a single file with this `content`, as if it were in the directory `root`. The file
    /// takes its name from the glob of `selection`.
    pub fn in_memory(root: &str, selection: Arc<Selection>, content: Arc<Vec<u8>>) -> Source {
        let name = literal_start(selection.glob.as_deref().unwrap_or_default());
        let file = MemoryFile::new(root.into(), RelativePath(name.as_bytes().into()), content);
        Source::new(Arc::new(file), selection)
    }

    /// Returns which files of the store are the dataset, and their format if it has been detected.
    pub fn selection(&self) -> &Arc<Selection> {
        &self.selection
    }

    /// Returns another selection in the same store.
    pub(crate) fn selecting(&self, selection: &Selection) -> Source {
        Source { selection: selection.clone().into(), ..self.clone() }
    }

    /// Returns the source with the detected `format`. The store is opened again, because
    /// [`Source::open`] confines text lists more strictly than other formats.
    pub(crate) fn with_format(&self, format: Format) -> Result<Source, RootError> {
        let source =
            self.selecting(&Selection { detected: Some(format), ..(*self.selection).clone() });
        let Some(shares) = &self.shares else { return Ok(source) };
        let root = self.store.path().to_string_lossy();
        Ok(Source::open(shares, &root, source.selection)?.resuming(&self.decompressors))
    }

    /// Makes the source share `decompressors`, so that it can resume a compressed shard where an
    /// earlier read has stopped.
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
        Ok(self.select(self.store.clone().list(after, glob.clone())?, glob))
    }

    /// Works like [`Source::entries`] from the beginning, with the stamps of [`Store::preview`].
    pub(crate) fn preview(&self) -> Result<Entries, RootError> {
        let glob = self.glob()?;
        Ok(self.select(self.store.clone().preview(glob.clone())?, glob))
    }

    fn select(&self, mut entries: Entries, glob: Option<Glob>) -> Entries {
        // The job has `--out DIR/`, and that table may be inside the dataset.
        if let Some(run) = self.selection.run {
            entries = Box::new(entries.filter(move |entry| match entry {
                Ok(entry) => !is_of_destination(&entry.path, run.tag),
                Err(_) => true,
            }));
        }
        match self.selection.format() {
            Format::Images => select_images(self.store.clone(), entries),
            format => select_shards(entries, format, glob),
        }
    }

    /// Lists the selected files without the entries that have failed or are skipped.
    pub(crate) fn files(
        &self,
    ) -> Result<impl Iterator<Item = Result<FilePart, RootError>>, RootError> {
        Ok(self.entries(None)?.filter_map(|entry| match entry {
            Ok(Entry { path, kind: EntryKind::File(stamp, _) }) => {
                Some(Ok(FilePart::whole(path, stamp)))
            }
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        }))
    }

    /// Returns the encoded image of each input, in order. Neighbors in a shard share one request.
    pub fn read(&self, inputs: &[Locator]) -> Vec<Result<Vec<u8>, SourceError>> {
        inputs.chunk_by(shards::are_neighbors).flat_map(|run| self.read_neighbors(run)).collect()
    }

    /// Reads a nonempty `run` of inputs that can share a request.
    fn read_neighbors(&self, run: &[Locator]) -> Vec<Result<Vec<u8>, SourceError>> {
        match &run[0] {
            Locator::Bytes(_) if run.len() > 1 => shards::read_members(self.store(), run),
            Locator::Bytes(part) => vec![self.store.read(part)],
            Locator::Compressed { file, .. } => shards::read_compressed(self, file, run),
            Locator::Row { file, .. } => shards::read_rows(self, file, run),
            // An address must go through `Shares::read_address`, which checks that it may be read.
            Locator::Address(_) => vec![Err(FileError::NotShared.into())],
        }
    }
}

/// Returns whether `path` is a file of the job's own table, whose parts have `tag` in their names.
/// Such files are recognized by their names, because links can lead to them in many ways. A marker
/// counts too, because it may still exist when the listing begins.
fn is_of_destination(path: &RelativePath, tag: SettingsTag) -> bool {
    let name = path.0.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let file = str::from_utf8(name).ok().and_then(DestinationFile::parse);
    let is_marker = name.starts_with(DestinationFile::MARKER_PREFIX.as_bytes());
    is_marker || file.is_some_and(|file| file.belongs_to(tag))
}
