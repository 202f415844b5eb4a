//! Lists a dataset in pages.
//!
//! Each image below the root is an input. A shard is reported only as a cursor, from which any node
//! can list its inputs.
//!
//! `selection.run` is set if the job has `--out DIR/`. Each input then gets an identity.

use std::time::{Duration, Instant};

use dlc_types::parts::{Identity, IdentityKind, NamedIdentity};
use dlc_types::source::listing::{
    ChangeTime, Cursor, FilePart, ListedFile, ListedPage, Locator, PAGE_BYTES_MAX, PAGE_INPUTS_MAX,
    PAGE_SHARDS_MAX, RelativePath, Survey,
};
use dlc_types::source::patterns::compare_natural;
use dlc_types::source::selection::Format;

use crate::census::Census;
use crate::error::DatasetError;
use crate::imageless_directories::ImagelessDirectories;
use crate::labels::{Labels, is_labels_file, load_labels};
use crate::managed_tables::TableCheck;
use crate::source::Source;
use crate::{missing_paths, shards, witnesses};
use dlc_storage::{Entries, Entry, EntryKind, RootError, Skip, Store};

/// The time limit for filling the first page of a listing, which matters on a slow mount. It is
/// short, because no task can start before that page.
const FIRST_PAGE_TIME: Duration = Duration::from_secs(1);
/// The time limit for filling each page of a listing after the first.
const PAGE_TIME: Duration = Duration::from_secs(3);
/// The time for which the [`Census`] may delay a page that the nodes are waiting for.
const SHORT_CENSUS_TIME: Duration = Duration::from_millis(200);

/// A listing of a source in progress, which yields pages of labelled inputs and shards. Keeping the
/// listing between pages avoids reading a large directory again.
pub struct Listing {
    source: Source,
    entries: Entries,
    labels: Labels,
    /// The path of the last entry that was not skipped.
    cursor: Cursor,
    /// The failed inputs for paths that the glob names but that do not exist, until a page takes
    /// them.
    missing_paths: Vec<ListedFile>,
    tables: TableCheck,
    /// The count of the shards after the cursor, once a page of shards has a successor.
    census: Option<Census>,
}

impl Listing {
    /// Starts to list `source` after the path in `cursor`, or from the beginning if that is empty.
    ///
    /// # Errors
    /// The root is unreadable or empty, the glob is malformed, or the dataset is refused.
    pub fn new(source: Source, cursor: Cursor) -> Result<Listing, RootError> {
        let after = (!cursor.position.is_empty()).then(|| RelativePath(cursor.position.clone()));
        let source = if after.is_none() { source.detect_format()? } else { source };
        // Check now whether the root (the empty path) is a Delta, Hudi or Iceberg table, so that
        // the check does not count against the first page's time limit.
        let mut tables = TableCheck::default();
        tables.check_shard(&source, &RelativePath([].into()))?;
        let mut missing_paths = Vec::new();
        if after.is_none() || source.selection.limit.is_some() {
            missing_paths = missing_paths::find(&source)?;
            if let Some(path) = &after {
                missing_paths.retain(|missing| !precedes(&source, missing, path));
            }
        }
        let labels = match source.selection.format() {
            Format::Images => load_labels(&source.store)?,
            _ => Labels::default(),
        };
        let mut entries = source.entries(after.as_ref())?;
        if source.selection.is_pruning() && !source.store().is_remote() {
            entries = Box::new(ImagelessDirectories::new(entries, &cursor.position));
        }
        Ok(Listing { entries, source, labels, cursor, missing_paths, tables, census: None })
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
    /// The dataset's directory has failed, vanished or been replaced, or its shards lack a selected
    /// column. The listing cannot continue then.
    pub fn next_page(&mut self) -> Result<ListedPage, RootError> {
        let is_first = self.cursor.position.is_empty();
        let deadline = Instant::now() + if is_first { FIRST_PAGE_TIME } else { PAGE_TIME };
        // Leave room for all missing paths, because they may be added to the page at once.
        let inputs_max =
            (PAGE_INPUTS_MAX - self.missing_paths.len()).min(self.source.selection.room_after(0));
        // With `--limit`, a page ends at its first shard. A page's error rows are ordered before
        // the inputs of its shards, so the errors of later files could use up the limit.
        let shards_max = if self.source.selection.limit.is_some() { 1 } else { PAGE_SHARDS_MAX };
        let (mut page, files) = self.take(|page, bytes| {
            page.files.len() >= inputs_max
                || page.findings.shards.len() == shards_max
                || bytes >= PAGE_BYTES_MAX
                || Instant::now() >= deadline
        })?;
        if is_first {
            // The first page also describes the dataset: its columns, and its witnesses.
            page.findings.survey = Some(Survey {
                witnesses: witnesses::choose(&self.source, &files),
                labelled_files: self.labels.table_length(),
                selection: shards::resolve_selection(&self.source, &self.surveyed(files)?)?,
            });
        }
        if page.findings.next.is_some() && self.source.format() != Format::Images {
            // With `--limit`, a page has only one shard, so the nodes soon need the next page.
            let is_urgent = is_first || self.source.selection.limit.is_some();
            let deadline = if is_urgent { Instant::now() + SHORT_CENSUS_TIME } else { deadline };
            page.findings.unlisted_bytes = self.count_unlisted_bytes(&page, deadline);
        }
        Ok(page)
    }

    /// Continues the census until `deadline`, and returns the size of the shards after `page` if
    /// all are counted. A census that fails starts again with the next page.
    fn count_unlisted_bytes(&mut self, page: &ListedPage, deadline: Instant) -> Option<u64> {
        let mut census = match self.census.take() {
            Some(mut census) => {
                census.record_listed(page.findings.shard_bytes());
                census
            }
            None => {
                Census::start(&self.source, &RelativePath(self.cursor.position.clone())).ok()?
            }
        };
        census.count_until(deadline).ok()?;
        self.census.insert(census).unlisted_bytes()
    }

    /// Returns the shards from which the dataset's columns are detected, usually `first_page`. If
    /// the job has a limit, more shards are listed: the first page then has a single shard, and the
    /// first shard that Spark writes is often empty.
    fn surveyed(&self, first_page: Vec<FilePart>) -> Result<Vec<FilePart>, RootError> {
        if self.source.selection.limit.is_none() || self.source.format() == Format::Images {
            return Ok(first_page);
        }
        self.source.files()?.take(PAGE_SHARDS_MAX).collect()
    }

    /// Returns `count` inputs after the cursor, to reproduce an earlier page that had as many.
    ///
    /// # Errors
    /// As for [`Listing::next_page`].
    pub fn repeat_page(&mut self, count: usize) -> Result<ListedPage, RootError> {
        Ok(self.take(|page, _| page.files.len() >= count.min(PAGE_INPUTS_MAX))?.0)
    }

    /// Collects a page of inputs and shards, and returns it with the files that it covers.
    ///
    /// After each input or shard, `is_full` is called with the page and the bytes of text in its
    /// inputs. Skipped entries after that point belong to the next page.
    fn take(
        &mut self,
        is_full: impl Fn(&ListedPage, usize) -> bool,
    ) -> Result<(ListedPage, Vec<FilePart>), RootError> {
        let mut page = ListedPage::default();
        let mut files = Vec::new();
        let mut bytes = 0;
        while let Some(Entry { path, kind }) = self.entries.next().transpose()? {
            let mut failure_kind = IdentityKind::Unread;
            let mut change_time = ChangeTime::default();
            let file = match kind {
                EntryKind::File(stamp, time) => {
                    change_time = time;
                    Ok(FilePart::whole(path.clone(), stamp))
                }
                EntryKind::Failed(error) => Err(error.to_string()),
                EntryKind::Skipped(_) if is_labels_file(&path) => continue,
                EntryKind::Skipped(_) if self.labels.has_overlooked(&path) => {
                    let path = self.store().path().join(path.as_path());
                    return Err(DatasetError::LabelsFileName(path).into());
                }
                EntryKind::Skipped(Skip::NoImages) if !self.source.selection.is_pruning() => {
                    continue;
                }
                EntryKind::Skipped(skip) => {
                    skip.count(&path, &mut page.findings.skipped);
                    // Earlier runs may have computed rows below the path.
                    match skip.identity_kind() {
                        Some(kind) if self.source.selection.is_repeated() => failure_kind = kind,
                        _ => continue,
                    }
                    Err(skip.to_string())
                }
            };
            self.tables.check_shard(&self.source, &path)?;
            page.files.extend(
                self.missing_paths.extract_if(.., |missing| precedes(&self.source, missing, &path)),
            );
            files.extend(file.clone());
            match file {
                Ok(shard) if self.source.selection.format() != Format::Images => {
                    page.findings.shards.push(shards::first_cursor(&shard));
                    if self.source.selection.run.is_some() {
                        let identity = Identity::of_shard(&path.0, shard.stamp);
                        let name = path.to_string();
                        page.shard_identities.push(NamedIdentity { identity, name });
                    }
                }
                file => {
                    let mut input = self.input(&path, file, failure_kind);
                    input.identity =
                        input.identity.map(|identity| identity.changed_at(change_time));
                    bytes += text_bytes(&input);
                    page.files.push(input);
                }
            }
            self.cursor = Cursor::at(path.0);
            if is_full(&page, bytes) {
                page.findings.next = Some(self.cursor.clone());
                break;
            }
        }
        if page.findings.next.is_none() {
            page.files.append(&mut self.missing_paths);
        }
        // If the root has vanished during the listing, its subdirectories have looked empty. Fail
        // instead of returning a page that silently lacks their files.
        self.store().check()?;
        Ok((page, files))
    }

    /// Describes the entry at `path`. If `file` is an error, its identity has the `failure_kind`.
    fn input(
        &self,
        path: &RelativePath,
        file: Result<FilePart, String>,
        failure_kind: IdentityKind,
    ) -> ListedFile {
        let key = path.to_string();
        let truth = self.labels.get(&key);
        let identity = self.source.selection.run.map(|_| match &file {
            Ok(file) => Identity::of_file(&path.0, &file.stamp, truth.as_deref()),
            Err(_) => Identity::new(failure_kind, &path.0),
        });
        ListedFile { truth, identity, ..ListedFile::new(key, file.map(Locator::Bytes)) }
    }
}

/// Returns whether `missing`, a path that the glob names but that does not exist, is listed before
/// `path`. Missing paths normally come first. With `--limit` they are sorted among the other paths,
/// so that missing paths beyond the limit get no error row.
fn precedes(source: &Source, missing: &ListedFile, path: &RelativePath) -> bool {
    if source.selection.limit.is_none() {
        return true;
    }
    if source.store().is_remote() {
        return missing.key.as_bytes() < &path.0[..];
    }
    let mut names =
        missing.key.split('/').map(str::as_bytes).zip(path.0.split(|byte| *byte == b'/'));
    let difference = names.find(|(name, listed)| name != listed);
    difference.is_some_and(|(name, listed)| compare_natural(name, listed).is_lt())
}

/// Returns what an input counts toward [`PAGE_BYTES_MAX`].
fn text_bytes(ListedFile { key, truth, locator, kept, .. }: &ListedFile) -> usize {
    let place = match locator {
        Ok(Locator::Bytes(file) | Locator::Row { file, .. } | Locator::Compressed { file, .. }) => {
            file.path.0.len()
        }
        Ok(Locator::Address(address)) => address.len(),
        Err(message) => message.len(),
    };
    let kept = kept.as_ref().map_or(0, |values| values.0.len());
    key.len() + truth.as_ref().map_or(0, String::len) + place + kept
}
