//! Cuts the entries of a root into pages. Each image is an input, and each shard gets a cursor.

use std::time::{Duration, Instant};

use dlc_protocol::listing::{
    Cursor, FilePart, ListedFile, ListedPage, Locator, PAGE_BYTES_MAX, PAGE_INPUTS_MAX,
    PAGE_SHARDS_MAX, RelativePath, Survey,
};
use dlc_protocol::parts::{Identity, IdentityKind};
use dlc_protocol::selection::Format;

use crate::error::RootError;
use crate::image_files::load_labels;
use crate::labels::{Labels, is_labels_file};
use crate::source::Source;
use crate::store::{Entries, Entry, EntryKind, Store};
use crate::{shards, witnesses};

/// On a slow mount, a page ends after this time. No task can start before the first one.
const FIRST_PAGE_TIME: Duration = Duration::from_secs(1);
const PAGE_TIME: Duration = Duration::from_secs(3);

/// The entries of a source, with their labels. Keeping it between pages avoids reading a large
/// directory again.
pub struct Listing {
    source: Source,
    entries: Entries,
    labels: Labels,
    /// The path of the last entry that was not skipped.
    cursor: Cursor,
}

impl Listing {
    /// Starts at `cursor` in the root of `source`.
    ///
    /// # Errors
    /// The root is unreadable or empty, or the glob is malformed.
    pub fn new(source: Source, cursor: Cursor) -> Result<Listing, RootError> {
        let labels = match source.selection.format() {
            Format::Images => load_labels(&source.store)?,
            _ => Labels::default(),
        };
        let after = (!cursor.0.is_empty()).then(|| RelativePath(cursor.0.clone()));
        Ok(Listing { entries: source.entries(after.as_ref())?, source, labels, cursor })
    }

    /// Returns the store that is listed.
    pub fn store(&self) -> &dyn Store {
        self.source.store()
    }

    /// Returns where the next page begins.
    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Returns the inputs and the shards after the cursor.
    ///
    /// # Errors
    /// The root has failed, vanished or been replaced, or its shards lack a selected column. The
    /// listing cannot continue then.
    pub fn next_page(&mut self) -> Result<ListedPage, RootError> {
        let is_first = self.cursor.0.is_empty();
        let deadline = Instant::now() + if is_first { FIRST_PAGE_TIME } else { PAGE_TIME };
        let (mut page, files) = self.take(|page, bytes| {
            page.files.len() == PAGE_INPUTS_MAX
                || page.findings.shards.len() == PAGE_SHARDS_MAX
                || bytes >= PAGE_BYTES_MAX
                || Instant::now() >= deadline
        })?;
        if is_first {
            page.findings.survey = Some(Survey {
                witnesses: witnesses::choose(&self.source, &files),
                labelled_files: self.labels.table_length(),
                selection: shards::resolve_selection(&self.source, &files)?,
            });
        }
        Ok(page)
    }

    /// Returns `count` inputs after the cursor, to replace a page that had as many.
    ///
    /// # Errors
    /// As for [`Listing::next_page`].
    pub fn repeat_page(&mut self, count: usize) -> Result<ListedPage, RootError> {
        Ok(self.take(|page, _| page.files.len() >= count.min(PAGE_INPUTS_MAX))?.0)
    }

    /// Collects inputs and shards, and asks `is_full` after each, with the size of the inputs. The
    /// entries that are skipped after the last one belong to the next page. Also returns the files.
    fn take(
        &mut self,
        is_full: impl Fn(&ListedPage, usize) -> bool,
    ) -> Result<(ListedPage, Vec<FilePart>), RootError> {
        let mut page = ListedPage::default();
        let mut files = Vec::new();
        let mut bytes = 0;
        while let Some(Entry { path, kind }) = self.entries.next().transpose()? {
            let file = match kind {
                EntryKind::File(stamp) => Ok(FilePart::whole(path.clone(), stamp)),
                EntryKind::Failed(error) => Err(error.to_string()),
                EntryKind::Skipped(_) if is_labels_file(&path) => continue,
                EntryKind::Skipped(skip) => {
                    skip.count(&path, &mut page.findings.skipped);
                    continue;
                }
            };
            files.extend(file.clone());
            bytes += self.add(&mut page, &path, file);
            self.cursor = Cursor(path.0);
            if is_full(&page, bytes) {
                page.findings.next = Some(self.cursor.clone());
                break;
            }
        }
        // The directories of a root that has vanished are empty, and would be left out.
        self.store().check()?;
        Ok((page, files))
    }

    /// Returns by how many bytes the inputs of `page` have grown.
    fn add(
        &self,
        page: &mut ListedPage,
        path: &RelativePath,
        file: Result<FilePart, String>,
    ) -> usize {
        let has_shards = self.source.selection.format() != Format::Images;
        let has_identities = self.source.selection.run.is_some();
        if let Ok(file) = &file
            && has_shards
        {
            page.findings.shards.push(shards::first_cursor(file));
            page.shard_identities.extend(has_identities.then(|| shards::identity(file)));
            return 0;
        }
        let key = path.to_string();
        let truth = self.labels.get(&key);
        let identity = has_identities.then(|| match &file {
            Ok(file) => Identity::new(IdentityKind::File, &path.0).revised(&(file.stamp, &truth)),
            // The rows of a shard stay while nobody knows whether it has changed.
            Err(_) if has_shards => {
                Identity::new(IdentityKind::Fault, &[&path.0, &b"/"[..]].concat())
            }
            Err(_) => Identity::new(IdentityKind::Fault, &path.0),
        });
        let locator = file.map(Locator::Bytes);
        let input = ListedFile { key, truth, locator, kept: None, identity };
        let bytes = text_bytes(&input);
        page.files.push(input);
        bytes
    }
}

/// Returns what an input counts toward [`PAGE_BYTES_MAX`].
fn text_bytes(ListedFile { key, truth, locator, kept, .. }: &ListedFile) -> usize {
    let place = match locator {
        Ok(Locator::Bytes(file) | Locator::Row { file, .. }) => file.path.0.len(),
        Ok(Locator::Address(address)) => address.len(),
        Err(message) => message.len(),
    };
    let kept = kept.as_ref().map_or(0, |values| values.0.len());
    key.len() + truth.as_ref().map_or(0, String::len) + place + kept
}
