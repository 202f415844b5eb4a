//! Finds the directories of a dataset that have files, but no input.
//!
//! Such a directory may be a mount point with a stray file, so `--prune` treats it as it treats an
//! empty one.

use dlc_storage::{Entries, Entry, EntryKind, RootError, Skip};
use dlc_types::source::listing::RelativePath;

/// Yields the `entries` of a depth-first listing, and a [`Skip::NoImages`] after each directory
/// that had no input.
pub(crate) struct ImagelessDirectories {
    entries: std::iter::Peekable<Entries>,
    /// The path of the latest entry that is or may hide an input.
    last_input: Vec<u8>,
    /// The path of the previous entry, if it was no input.
    last_skipped: Option<RelativePath>,
}

impl ImagelessDirectories {
    /// `entries` begin after the input `after`.
    pub(crate) fn new(entries: Entries, after: &[u8]) -> ImagelessDirectories {
        let last_input = after.into();
        ImagelessDirectories { entries: entries.peekable(), last_input, last_skipped: None }
    }

    /// Returns the highest directory without an input that ends before the next entry.
    fn take_ended_directory(&mut self) -> Option<RelativePath> {
        let RelativePath(skipped) = self.last_skipped.take()?;
        let next = match self.entries.peek() {
            Some(Ok(entry)) => &entry.path.0[..],
            _ => &[],
        };
        let mut slashes = (0..skipped.len()).filter(|at| skipped[*at] == b'/');
        let end = slashes.find(|end| {
            let directory = &skipped[..=*end];
            !self.last_input.starts_with(directory) && !next.starts_with(directory)
        })?;
        Some(RelativePath(skipped[..end].into()))
    }
}

impl Iterator for ImagelessDirectories {
    type Item = Result<Entry, RootError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(path) = self.take_ended_directory() {
            return Some(Ok(Entry { path, kind: EntryKind::Skipped(Skip::NoImages) }));
        }
        let entry = self.entries.next()?;
        if let Ok(Entry { path, kind }) = &entry {
            match kind {
                // The entries of a list may name the images beside it.
                EntryKind::File(..)
                | EntryKind::Failed(_)
                | EntryKind::Skipped(Skip::StrayImage) => {
                    path.0[..].clone_into(&mut self.last_input);
                }
                EntryKind::Skipped(_) => self.last_skipped = Some(path.clone()),
            }
        }
        Some(entry)
    }
}
