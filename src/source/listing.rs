//! Cuts the inputs of a job into pages.

use std::time::{Duration, Instant};

use dlc_protocol::listing::{Cursor, ListedFile, ListedPage, PAGE_BYTES_MAX, PAGE_INPUTS_MAX};

use crate::error::RootError;
use crate::labels::Labels;
use crate::source::{Item, Items, Source};
use crate::store::Store;
use crate::witnesses;

/// On a slow mount, a page ends after this time. No task can start before the first one.
const FIRST_PAGE_TIME: Duration = Duration::from_secs(1);
const PAGE_TIME: Duration = Duration::from_secs(3);

/// The inputs of a source, with their labels. Keeping it between pages avoids reading a large
/// directory again.
pub struct Listing {
    source: Box<dyn Source>,
    items: Items,
    labels: Labels,
    /// The number of skips before the last input, as 8 bytes, and then that input's position.
    cursor: Option<Cursor>,
    skipped: u64,
}

impl Listing {
    /// Starts at the beginning of `source`, or after the page with the cursor `after`.
    ///
    /// # Errors
    /// The root is unreadable or empty, or the cursor is not from this kind of source.
    pub fn new(source: Box<dyn Source>, after: Option<Cursor>) -> Result<Listing, RootError> {
        let (skipped, position) = match after.as_ref().map(|cursor| cursor.0.split_first_chunk()) {
            None => (0, None),
            Some(Some((skipped, position))) => (u64::from_le_bytes(*skipped), Some(position)),
            Some(None) => return Err(RootError::InvalidCursor(source.store().path().into())),
        };
        let labels = source.labels()?;
        Ok(Listing { items: source.list(position)?, source, labels, cursor: after, skipped })
    }

    /// Returns the store that is listed.
    pub fn store(&self) -> &dyn Store {
        self.source.store()
    }

    /// Returns the cursor of the previous page, if there is one.
    pub fn cursor(&self) -> Option<&Cursor> {
        self.cursor.as_ref()
    }

    /// Returns the inputs after the cursor.
    ///
    /// # Errors
    /// The root has failed, vanished or been replaced. The listing cannot continue then.
    pub fn next_page(&mut self) -> Result<ListedPage, RootError> {
        let is_first = self.cursor.is_none();
        let deadline = Instant::now() + if is_first { FIRST_PAGE_TIME } else { PAGE_TIME };
        let mut page = ListedPage { is_last: true, ..ListedPage::default() };
        let mut bytes = 0;
        for item in &mut self.items {
            let Item::Input { mut file, position } = item? else {
                self.skipped += 1;
                continue;
            };
            file.truth = file.truth.or_else(|| self.labels.get(&file.key));
            bytes += text_bytes(&file);
            page.files.push(file);
            page.cursor = Cursor([&self.skipped.to_le_bytes(), &*position].concat().into());
            let is_full = page.files.len() == PAGE_INPUTS_MAX || bytes >= PAGE_BYTES_MAX;
            if is_full || Instant::now() >= deadline {
                page.is_last = false;
                break;
            }
        }
        page.skipped = self.skipped;
        if is_first {
            page.labelled_files = self.labels.table_length();
            page.witnesses = witnesses::choose(self.store(), &page.files)?;
        }
        // The directories of a root that has vanished are empty, and would be left out.
        self.store().check()?;
        if !page.files.is_empty() {
            self.cursor = Some(page.cursor.clone());
        }
        Ok(page)
    }
}

fn text_bytes(ListedFile { key, truth, locator }: &ListedFile) -> usize {
    let path_or_error = locator.as_ref().map_or_else(String::len, |locator| locator.path.0.len());
    key.len() + truth.as_ref().map_or(0, String::len) + path_or_error
}
