//! Selects the image files of a listing, by their extension or their first bytes.
//!
//! A `RootError` concerns the whole dataset and ends the listing. A `FileError` concerns only one
//! entry.

use std::path::Path;
use std::sync::Arc;

use dlc_image::{Format, ImageError};
use dlc_types::source::listing::FilePart;

use crate::shard_files::shard_format;
use dlc_storage::names::{has_data_extension, has_image_extension};
use dlc_storage::{
    Entries, Entry, EntryKind, FileError, Root, RootError, Skip, SourceError, Store, in_parallel,
};

/// Bytes needed to detect a file's format.
pub(crate) const HEADER_BYTES: u64 = 64;
/// The number of entries of a remote store that are examined at once, each on a thread if it needs
/// a request.
const EXAMINED_AT_ONCE: usize = 32;

/// Lists the images below a local directory, as a job would.
///
/// # Errors
/// The directory is missing, unreadable or empty.
pub fn local_images(directory: &Path) -> Result<Entries, RootError> {
    let root = Arc::new(Root::local(directory)?);
    Ok(select_images(root.clone(), root.list(None, None)?))
}

/// Marks the files among `entries` that are not images as skipped.
pub(crate) fn select_images(store: Arc<dyn Store>, mut entries: Entries) -> Entries {
    if !store.is_remote() {
        return Box::new(entries.map(move |entry| examine(&*store, entry?)));
    }
    let next_batch = move || {
        let batch: Vec<_> = entries.by_ref().take(EXAMINED_AT_ONCE).collect();
        (!batch.is_empty()).then(|| examine_together(&*store, batch))
    };
    Box::new(std::iter::from_fn(next_batch).flatten())
}

/// Calls [`examine`] for each of `entries`, in parallel for the entries that need a request.
fn examine_together(
    store: &dyn Store,
    mut entries: Vec<Result<Entry, RootError>>,
) -> Vec<Result<Entry, RootError>> {
    let mut pending = Vec::new();
    for (position, slot) in entries.iter_mut().enumerate() {
        let Ok(entry) = slot.clone() else { continue };
        if header_to_read(store, &entry).is_some() {
            pending.push((position, entry));
        } else {
            *slot = examine(store, entry);
        }
    }
    let examined = in_parallel(&pending, |(_, entry)| examine(store, entry.clone()));
    for ((position, _), entry) in pending.into_iter().zip(examined) {
        entries[position] = entry;
    }
    entries
}

/// Returns the range to read to find out whether a file is an image, or `None` if no read is
/// needed. To save requests, a common non-image extension is trusted in a remote store.
fn header_to_read(store: &dyn Store, Entry { path, kind }: &Entry) -> Option<FilePart> {
    let EntryKind::File(stamp, _) = kind else { return None };
    let name = path.as_path();
    let is_known = has_image_extension(name)
        || shard_format(name).is_some()
        || store.is_remote() && has_data_extension(name);
    if is_known || stamp.bytes == 0 {
        return None;
    }
    Some(FilePart::whole(path.clone(), *stamp).part(0, HEADER_BYTES))
}

/// Classifies `entry` as an image, a failure or a skipped file. May read the file's first bytes.
fn examine(store: &dyn Store, entry: Entry) -> Result<Entry, RootError> {
    let header = header_to_read(store, &entry).map(|locator| store.read(&locator));
    let name = entry.path.as_path();
    let kind = match (entry.kind, header) {
        (_, Some(Err(SourceError::Root(error)))) => return Err(error),
        // Keep the object as an input. The task that reads it will find out whether the object or
        // the store is at fault.
        (kind, Some(Err(SourceError::File(FileError::Download(_))))) => kind,
        (_, Some(Err(SourceError::File(error)))) => classify_unreadable(name, error),
        (kind, Some(Ok(header))) if is_image_header(&header) => kind,
        (EntryKind::File(stamp, _), _) if shard_format(name).is_some() => {
            EntryKind::Skipped(Skip::Shard(stamp))
        }
        (EntryKind::File(..), _) if !has_image_extension(name) => {
            EntryKind::Skipped(Skip::NotAnImage)
        }
        (EntryKind::Skipped(Skip::Unusable(error)), _) if has_image_extension(name) => {
            EntryKind::Failed(error)
        }
        (kind, _) => kind,
    };
    Ok(Entry { path: entry.path, kind })
}

/// Classifies a file without the extension of an image, whose first bytes cannot be read.
fn classify_unreadable(name: &Path, error: FileError) -> EntryKind {
    let is_harmless = match error {
        FileError::Missing | FileError::ObjectMissing | FileError::NotRegular => true,
        // A file with another extension that keeps changing is probably a log file.
        FileError::Changed => name.extension().is_some(),
        _ => false,
    };
    if is_harmless { EntryKind::Skipped(Skip::Unusable(error)) } else { EntryKind::Failed(error) }
}

/// Returns whether these are the first bytes of an image, in a supported format or not.
pub(crate) fn is_image_header(header: &[u8]) -> bool {
    !matches!(Format::detect(header), Err(ImageError::NotAnImage | ImageError::Empty))
}
