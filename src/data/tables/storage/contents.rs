//! Lists the files of a destination, and groups them by kind.

use std::collections::BTreeMap;

use dlc_types::encoding::json;
use dlc_types::encoding::json::JsonKind;
use dlc_types::parts::{DestinationFile, PartFile, PartName};
use dlc_types::source::listing::{ByteRange, ChangeTime};
use serde::de::DeserializeOwned;

use crate::environment::{Listing, Storage, StorageError, StoredFile};

/// The maximum number of bytes that are read of a table lease or a manifest.
const JSON_BYTES_MAX: u64 = 64 << 20;
/// The number of entries that one step lists. S3 returns this many for one request.
const STEP_ENTRIES: usize = 1_000;

/// Whether a listing ends at the first *foreign* file, which dlc has not written. A wrong directory
/// may have millions of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfForeign {
    Stop,
    Continue,
}

/// The files of a destination. Each list is sorted, oldest first.
#[derive(Default)]
pub(crate) struct Contents {
    /// The highest version of each part.
    pub(crate) parts: Vec<PartFile>,
    /// The lower versions of parts, which a writer has rewritten and has not deleted yet.
    pub(crate) superseded: Vec<PartName>,
    /// The epochs of the table leases. Only the holder of the highest may change the table.
    pub(crate) leases: Vec<u32>,
    /// The staged files, each with the epoch in which it was written.
    pub(crate) staged: Vec<(u32, DestinationFile)>,
    pub(crate) has_manifest: bool,
    /// The name of a file that dlc has not written, if the listing has found any.
    pub(crate) foreign: Option<String>,
    /// When each part has last changed.
    change_times: BTreeMap<PartName, ChangeTime>,
    /// When the manifest has last changed.
    manifest_time: ChangeTime,
}

/// A listing that takes several steps, so that a writer renews its table lease meanwhile, and
/// repeats only the request that has failed.
pub(crate) struct Lister {
    prefix: &'static str,
    if_foreign: IfForeign,
    /// The remaining entries, or `None` before the first step.
    entries: Option<Listing>,
    contents: Contents,
}

impl Lister {
    /// Begins to list the files whose names begin with `prefix`.
    pub(crate) fn new(prefix: &'static str, if_foreign: IfForeign) -> Lister {
        Lister { prefix, if_foreign, entries: None, contents: Contents::default() }
    }

    /// Lists further entries. Returns the contents after the last entry, and then begins anew.
    pub(crate) fn step(&mut self, storage: &dyn Storage) -> Result<Option<Contents>, StorageError> {
        let entries = match &mut self.entries {
            Some(entries) => entries,
            None => self.entries.insert(storage.list(self.prefix)?),
        };
        for _ in 0..STEP_ENTRIES {
            let is_stopped = self.contents.foreign.is_some() && self.if_foreign == IfForeign::Stop;
            let next = if is_stopped { None } else { entries.next() };
            let Some(entry) = next else {
                self.entries = None;
                return Ok(Some(std::mem::take(&mut self.contents).into_sorted()));
            };
            self.contents.add(entry?);
        }
        Ok(None)
    }
}

fn sort_and_deduplicate<T: Ord>(items: &mut Vec<T>) {
    items.sort();
    items.dedup();
}

impl Contents {
    /// Lists the files whose names begin with `prefix`, all at once.
    pub(crate) fn list(
        storage: &dyn Storage,
        prefix: &'static str,
        if_foreign: IfForeign,
    ) -> Result<Contents, StorageError> {
        let mut lister = Lister::new(prefix, if_foreign);
        loop {
            if let Some(contents) = lister.step(storage)? {
                return Ok(contents);
            }
        }
    }

    /// Sorts the lists, and moves the lower versions of parts to `superseded`.
    fn into_sorted(mut self) -> Contents {
        sort_and_deduplicate(&mut self.leases);
        sort_and_deduplicate(&mut self.staged);
        let mut files = std::mem::take(&mut self.parts);
        files.sort();
        files.dedup_by_key(|file| file.name);
        for file in files {
            let lower = self.parts.pop_if(|last| last.name.original() == file.name.original());
            self.superseded.extend(lower.map(|lower| lower.name));
            self.parts.push(file);
        }
        self
    }

    fn add(&mut self, StoredFile { name, bytes, change_time }: StoredFile) {
        let (Some(file), Some(bytes)) = (DestinationFile::parse(&name), bytes) else {
            let is_leftover =
                crate::migrations::LEFTOVERS.iter().any(|prefix| name.starts_with(prefix));
            // File systems, file managers and schedulers make these. No reader takes them for rows.
            let is_harmless = name.starts_with('.') || name == "lost+found" || name == "_SUCCESS";
            if !is_leftover && !is_harmless {
                self.foreign = Some(name);
            }
            return;
        };
        match file {
            DestinationFile::Part(name) => {
                self.parts.push(PartFile { name, bytes });
                self.change_times.insert(name, change_time);
            }
            DestinationFile::Manifest => {
                self.has_manifest = true;
                self.manifest_time = change_time;
            }
            DestinationFile::TableLease(epoch) => self.leases.push(epoch),
            DestinationFile::Staged { epoch, .. } | DestinationFile::StagedPart { epoch, .. } => {
                self.staged.push((epoch, file));
            }
            DestinationFile::Marker { .. } => {}
        }
    }

    /// Returns whether there is a manifest, and the part `name` has changed after it. A run writes
    /// the manifest only once it has checked the parts, and both times come from one clock.
    pub(crate) fn has_changed_after_manifest(&self, name: PartName) -> bool {
        self.has_manifest && self.change_times[&name] > self.manifest_time
    }

    /// Returns the next epoch, which is higher than any epoch used in this table.
    pub(crate) fn next_epoch(&self) -> u32 {
        // Parts count too, so that their names stay unique if someone has deleted the table leases.
        let epochs = self.parts.iter().map(|part| part.name.latest_epoch());
        epochs.chain(self.leases.iter().copied()).max().map_or(1, |epoch| epoch + 1)
    }
}

/// Lists the highest version of each part of a table, oldest part first. May block.
///
/// # Errors
/// The storage fails.
pub fn list_parts(storage: &dyn Storage) -> Result<Vec<PartFile>, StorageError> {
    Ok(Contents::list(storage, "part-", IfForeign::Continue)?.parts)
}

/// Reads a table lease or a manifest. Returns `None` if it is not valid.
pub(crate) fn read_json<T: DeserializeOwned>(
    storage: &dyn Storage,
    file: DestinationFile,
) -> Result<Option<T>, StorageError> {
    Ok(json::parse(&read_whole(storage, file)?, JsonKind::Table).ok())
}

/// Reads the text of a table lease or a manifest.
pub(crate) fn read_whole(
    storage: &dyn Storage,
    file: DestinationFile,
) -> Result<Vec<u8>, StorageError> {
    storage.read(file, ByteRange { offset: 0, length: JSON_BYTES_MAX })
}
