//! Cuts the inputs of a job into pages.

use std::time::{Duration, Instant};

use dlc_protocol::listing::{
    Cursor, ListedFile, ListedPage, PAGE_BYTES_MAX, PAGE_INPUTS_MAX, RelativePath,
};
use dlc_protocol::omissions::Skipped;

use crate::error::RootError;
use crate::labels::Labels;
use crate::source::{Item, Items, Source};
use crate::store::{Skip, Store};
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
    /// The position of the last input.
    cursor: Option<Cursor>,
}

impl Listing {
    /// Starts at the beginning of `source`, or after the page with the cursor `after`.
    ///
    /// # Errors
    /// The root is unreadable or empty.
    pub fn new(source: Box<dyn Source>, after: Option<Cursor>) -> Result<Listing, RootError> {
        let labels = source.labels()?;
        let items = source.list(after.as_ref().map(|cursor| &*cursor.0))?;
        Ok(Listing { items, source, labels, cursor: after })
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
        let mut bytes = 0;
        let mut page = self.take(|files| {
            bytes += files.last().map_or(0, text_bytes);
            files.len() == PAGE_INPUTS_MAX || bytes >= PAGE_BYTES_MAX || Instant::now() >= deadline
        })?;
        if is_first {
            page.labelled_files = self.labels.table_length();
            page.witnesses = witnesses::choose(self.store(), &page.files);
        }
        Ok(page)
    }

    /// Returns `count` inputs after the cursor, to replace a page that had as many.
    ///
    /// # Errors
    /// As for [`Listing::next_page`].
    pub fn repeat_page(&mut self, count: usize) -> Result<ListedPage, RootError> {
        self.take(|files| files.len() >= count.min(PAGE_INPUTS_MAX))
    }

    /// Collects inputs, and asks `is_full` after each. The entries that are skipped after the last
    /// one belong to the next page.
    fn take(
        &mut self,
        mut is_full: impl FnMut(&[ListedFile]) -> bool,
    ) -> Result<ListedPage, RootError> {
        let mut page = ListedPage { is_last: true, ..ListedPage::default() };
        for item in &mut self.items {
            match item? {
                Item::Skipped(path, skip) => count(&mut page.skipped, &path, &skip),
                Item::Input { mut file, position } => {
                    file.truth = file.truth.or_else(|| self.labels.get(&file.key));
                    page.files.push(file);
                    page.cursor = Cursor(position);
                    if is_full(&page.files) {
                        page.is_last = false;
                        break;
                    }
                }
            }
        }
        // The directories of a root that has vanished are empty, and would be left out.
        self.store().check()?;
        if !page.files.is_empty() {
            self.cursor = Some(page.cursor.clone());
        }
        Ok(page)
    }
}

fn count(skipped: &mut Skipped, path: &RelativePath, skip: &Skip) {
    let example = path.to_string();
    match (skip, path.as_path().extension()) {
        (Skip::NotAnImage, Some(extension)) => {
            skipped.files.add(&format!(".{}", extension.to_string_lossy().to_lowercase()), &example)
        }
        (Skip::NotAnImage, None) => skipped.files.add("no extension", &example),
        _ => skipped.others.add(&skip.to_string(), &example),
    }
}

fn text_bytes(ListedFile { key, truth, locator }: &ListedFile) -> usize {
    let path_or_error = locator.as_ref().map_or_else(String::len, |locator| locator.path.0.len());
    key.len() + truth.as_ref().map_or(0, String::len) + path_or_error
}
