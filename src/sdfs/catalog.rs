//! The catalog: which versions of which files exist, and who holds their bytes.
//!
//! It is a deterministic state machine on the replicated log, and every member has all of it.
//! Decides: version numbers (assigned when a put is applied), what remains after a delete, and
//! what stays known because a job has pinned it. Leaves to others: whether an upload may be
//! committed (`pending_uploads`), which replicas to add or remove (`planner`), and when to pin (the
//! jobs).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::patterns::{Pattern, compare_natural};
use dlc_protocol::sdfs::{CatalogCommand, ReplicaChange, UploadedFile};
use dlc_protocol::types::{Blob, BlobId, FileName, Server, Version};
use serde::{Deserialize, Serialize};

/// How many changed blobs [`Catalog::changed_since`] remembers. A reader that is further behind
/// checks all blobs.
const RECENT_CHANGES_MAX: usize = 8192;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRecord {
    pub blob: Blob,
    pub version: Version,
    /// Servers that hold a copy, including dead members. Sorted, without duplicates.
    pub replicas: Vec<Server>,
    /// The version was deleted. The record stays while a job pins it.
    pub deleted: bool,
    /// How many jobs keep the bytes.
    pub pins: u32,
}

/// What is known of a name that was ever put. After a delete the record stays as a tombstone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FileRecord {
    /// The next version's number. A delete does not reset it.
    next: Version,
    /// The versions since the last delete, oldest first.
    versions: Vec<BlobId>,
}

/// Equal logs give equal catalogs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Catalog {
    files: BTreeMap<FileName, FileRecord>,
    blobs: BTreeMap<BlobId, VersionRecord>,
    /// Sum of their lengths.
    bytes: u64,
    /// The newest blob that was ever put, even if it was deleted since.
    newest: Option<BlobId>,
    /// How many of the newest versions of each file are kept; `None` keeps all.
    keep: Option<u64>,
    /// Interned servers: one allocation for each, however many records list it.
    servers: BTreeSet<Server>,
    /// Number of changes of blobs so far.
    revision: u64,
    /// The blobs that changed last, newest last. A snapshot has none of them.
    #[serde(skip)]
    recent_changes: VecDeque<BlobId>,
}

impl Catalog {
    /// Shares the names and the servers again that a snapshot repeats.
    pub fn intern_all(&mut self) {
        for record in self.blobs.values_mut() {
            if let Some((name, _)) = self.files.get_key_value(&record.blob.name) {
                record.blob.name = name.clone();
            }
            for server in &mut record.replicas {
                if let Some(known) = self.servers.get(server) {
                    *server = known.clone();
                }
            }
        }
    }

    /// Applies one command of the log. Returns the version of each upload in order, or the versions
    /// that were deleted.
    pub fn apply(&mut self, command: &CatalogCommand) -> Vec<Version> {
        match command {
            CatalogCommand::Put(uploads) | CatalogCommand::Adopt(uploads) => {
                return uploads.iter().map(|upload| self.put(upload)).collect();
            }
            CatalogCommand::Delete(names) => {
                return names.iter().flat_map(|name| self.delete(name)).collect();
            }
            CatalogCommand::Replicas(changes) => {
                changes.iter().for_each(|change| self.change(change));
            }
            CatalogCommand::Rebuilding | CatalogCommand::Rebuilt => {}
            CatalogCommand::Keep(newest) => {
                self.keep = *newest;
                let names: Vec<FileName> = self.files.keys().cloned().collect();
                names.iter().for_each(|name| self.drop_old_versions(name));
            }
        }
        Vec::new()
    }

    /// How many versions there are, and their bytes. Those that only a job keeps count too.
    pub fn size(&self) -> (u64, u64) {
        (self.blobs.len() as u64, self.bytes)
    }

    /// How many of the newest versions of each file are kept; `None` keeps all.
    pub fn kept(&self) -> Option<u64> {
        self.keep
    }

    /// Whether `name` was ever put, even if it was deleted since.
    pub fn has_been_put(&self, name: &FileName) -> bool {
        self.files.contains_key(name)
    }

    pub fn newest(&self, name: &FileName) -> Option<&VersionRecord> {
        self.record(self.files.get(name)?.versions.last()?)
    }

    /// Up to `newest` versions of `name`, newest first; empty if there is no such file.
    pub fn versions(&self, name: &FileName, newest: u64) -> Vec<&VersionRecord> {
        let count = usize::try_from(newest).unwrap_or(usize::MAX);
        let versions = self.files.get(name).map_or(&[][..], |file| &file.versions);
        let records = versions.iter().rev().take(count);
        records.filter_map(|blob| self.record(blob)).collect()
    }

    /// The newest version of each file that matches the data set `pattern`, in natural order of
    /// the names. Job results and deleted files never match.
    pub fn matching(&self, pattern: &str) -> Vec<BlobId> {
        let numbers = Pattern::new(pattern);
        let files = || {
            let files = self.files_after(pattern, None);
            files.filter(|(name, _)| !name.is_reserved())
        };
        let numbered = files().map(|(name, blob)| Some((numbers.number(name.as_str())?, *blob)));
        // Fast path: usually the names differ only in a number.
        if let Some(mut numbered) = numbered.collect::<Option<Vec<(u64, _)>>>() {
            numbered.sort_unstable_by_key(|(number, _)| *number);
            return numbered.into_iter().map(|(_, blob)| blob).collect();
        }
        let mut found: Vec<(&FileName, &BlobId)> = files().collect();
        found.sort_by(|(a, _), (b, _)| compare_natural(a.as_str(), b.as_str()));
        found.into_iter().map(|(_, blob)| *blob).collect()
    }

    /// Like [`Catalog::matching`], but with job results, sorted by the bytes of the names, and
    /// starting after the name `after`.
    pub fn matching_after<'a>(
        &'a self,
        pattern: &str,
        after: Option<&FileName>,
    ) -> impl Iterator<Item = &'a VersionRecord> {
        let files = self.files_after(pattern, after);
        files.filter_map(|(_, blob)| self.record(blob))
    }

    /// The names that match `pattern`, starting after `after`, and the blobs of their newest
    /// versions.
    fn files_after<'a>(
        &'a self,
        pattern: &str,
        after: Option<&FileName>,
    ) -> impl Iterator<Item = (&'a FileName, &'a BlobId)> {
        let pattern = Pattern::new(pattern);
        // Names are sorted, so those with the same stem are adjacent.
        let start = match FileName::new(pattern.stem()) {
            Ok(stem) => Some(Included(stem)),
            // An empty stem matches every name. An invalid name matches none.
            Err(_) => pattern.stem().is_empty().then_some(Unbounded),
        };
        let start = match after {
            Some(name) if name.as_str() >= pattern.stem() => Some(Excluded(name.clone())),
            _ => start,
        };
        let from = start.map(|start| self.files.range((start, Unbounded)));
        from.into_iter()
            .flatten()
            .take_while(move |(name, _)| name.as_str().starts_with(pattern.stem()))
            .filter(move |(name, _)| pattern.matches(name.as_str()))
            .filter_map(|(name, file)| Some((name, file.versions.last()?)))
    }

    /// Keeps these blobs, even if their files are deleted, until they are
    /// [unpinned](Catalog::unpin) as often. Returns them. Unknown blobs are skipped.
    pub fn pin(&mut self, blobs: &[BlobId]) -> Vec<Blob> {
        let mut pinned = Vec::with_capacity(blobs.len());
        self.for_each_record(blobs, |record| {
            record.pins += 1;
            pinned.push(record.blob.clone());
        });
        pinned
    }

    /// Undoes one [`Catalog::pin`] of each of these blobs.
    pub fn unpin(&mut self, blobs: &[BlobId]) {
        let mut forgotten = Vec::new();
        self.for_each_record(blobs, |record| {
            record.pins = record.pins.saturating_sub(1);
            if record.pins == 0 && record.deleted {
                forgotten.push(record.blob.id);
            }
        });
        self.remove_versions(&forgotten);
    }

    /// Visits the records of `blobs`. The blobs of a data set were mostly put one after
    /// another, so they are adjacent in the tree. Walking such a run takes a third of the time
    /// of single lookups.
    fn for_each_record(&mut self, blobs: &[BlobId], mut visit: impl FnMut(&mut VersionRecord)) {
        let mut rest = blobs;
        while let Some(first) = rest.first() {
            let mut run = 0;
            for (wanted, (blob, record)) in rest.iter().zip(self.blobs.range_mut(first..)) {
                if wanted != blob {
                    break;
                }
                visit(record);
                run += 1;
            }
            // Skip an unknown blob.
            rest = &rest[run.max(1)..];
        }
    }

    /// A version of a file, or a pinned version of a deleted file.
    pub fn record(&self, blob: &BlobId) -> Option<&VersionRecord> {
        self.blobs.get(blob)
    }

    /// All records, sorted by blob.
    pub fn records(&self) -> impl Iterator<Item = &VersionRecord> {
        self.blobs.values()
    }

    pub fn records_from(&self, first: BlobId) -> impl Iterator<Item = &VersionRecord> {
        self.blobs.range(first..).map(|(_, record)| record)
    }

    /// The versions that name `server` as a holder, including pinned ones of deleted files.
    pub fn held_by<'a>(&'a self, server: &'a Server) -> impl Iterator<Item = &'a VersionRecord> {
        let held = |record: &&VersionRecord| record.replicas.contains(server);
        self.blobs.values().filter(held)
    }

    /// Whether `server` is listed as a holder of `blob`.
    pub fn lists(&self, blob: &BlobId, server: &Server) -> bool {
        self.record(blob).is_some_and(|record| record.replicas.contains(server))
    }

    /// The newest blob that was ever put, even if it was deleted since.
    pub fn newest_blob(&self) -> Option<BlobId> {
        self.newest
    }

    /// Whether this catalog has ever had `blob`, which is this `version` in a catalog with another history.
    pub fn has_had(&self, version: Version, blob: &Blob) -> bool {
        let Some(file) = self.files.get(&blob.name) else {
            return false;
        };
        let first = file.next.0 - file.versions.len() as u64;
        let place = version.0.checked_sub(first);
        let same = place.and_then(|place| file.versions.get(usize::try_from(place).ok()?));
        let was_deleted = version < file.next && same.is_none();
        was_deleted || self.blobs.contains_key(&blob.id)
    }

    pub fn file_count(&self) -> usize {
        let live = |file: &&FileRecord| !file.versions.is_empty();
        self.files.values().filter(live).count()
    }

    /// Grows whenever a blob is put, deleted or forgotten, or its replicas change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The blobs that changed since [`Catalog::revision`] was `revision`. `None` if that is too
    /// long ago: check all blobs then.
    pub fn changed_since(&self, revision: u64) -> Option<impl Iterator<Item = BlobId> + '_> {
        let behind = self.revision.checked_sub(revision)?;
        let behind = usize::try_from(behind).ok()?;
        let start = self.recent_changes.len().checked_sub(behind)?;
        Some(self.recent_changes.range(start..).copied())
    }

    /// Panics if the indexes disagree. For tests and the simulator.
    pub fn check_invariants(&self) {
        let mut named = 0;
        for (name, file) in &self.files {
            let first = file.next.0 - file.versions.len() as u64;
            for (version, blob) in (first..).zip(&file.versions) {
                let record = &self.blobs[blob];
                assert!(!record.deleted && record.blob.name == *name && record.blob.id == *blob);
                assert_eq!(record.version.0, version, "{name} has a gap");
                named += 1;
            }
            assert!(name.job().is_none() || file.next.0 <= 1, "{name} put twice");
        }
        for record in self.blobs.values() {
            assert!(!record.deleted || record.pins > 0, "{} kept", record.blob.id);
            assert!(record.replicas.is_sorted_by(|a, b| a < b));
            named -= usize::from(!record.deleted);
        }
        assert_eq!(named, 0, "a blob is named that no file has");
        assert!(self.recent_changes.len() <= RECENT_CHANGES_MAX);
    }

    fn put(&mut self, upload: &UploadedFile) -> Version {
        // A leader may propose the same upload twice. The repetition changes nothing.
        if let Some(record) = self.blobs.get(&upload.blob.id) {
            return record.version;
        }
        let next = self.files.get(&upload.blob.name).map_or(0, |file| file.next.0);
        // Two successive leaders may each have made the result file. The first one counts.
        if upload.blob.name.job().is_some() && next > 0 {
            return Version(0);
        }
        let file = self.files.entry(upload.blob.name.clone()).or_default();
        let version = file.next;
        file.next.0 += 1;
        file.versions.reserve_exact(1);
        file.versions.push(upload.blob.id);
        self.add_record(upload, version);
        self.drop_old_versions(&upload.blob.name);
        version
    }

    /// Adds the inputs that only one job has, and returns them. No name leads to them, so they are gone as soon as the job
    /// unpins them.
    pub fn put_inputs(&mut self, uploads: &[UploadedFile]) -> Vec<Blob> {
        let add = |upload| {
            let record = self.add_record(upload, Version(0));
            (record.deleted, record.pins) = (true, 1);
            record.blob.clone()
        };
        uploads.iter().map(add).collect()
    }

    fn add_record(&mut self, upload: &UploadedFile, version: Version) -> &mut VersionRecord {
        let replicas = upload.replicas.iter().map(|server| self.intern(server));
        let mut replicas: Vec<Server> = replicas.collect();
        replicas.sort_unstable();
        replicas.dedup();
        self.newest = self.newest.max(Some(upload.blob.id));
        self.record_change(upload.blob.id);
        let record =
            VersionRecord { blob: upload.blob.clone(), version, replicas, deleted: false, pins: 0 };
        self.remove_record(record.blob.id);
        self.bytes += record.blob.bytes;
        self.blobs.entry(record.blob.id).or_insert(record)
    }

    /// Drops the versions of `name` beyond the number to keep.
    fn drop_old_versions(&mut self, name: &FileName) {
        let (Some(keep), Some(file)) = (self.keep, self.files.get_mut(name)) else {
            return;
        };
        let keep = usize::try_from(keep).unwrap_or(usize::MAX);
        let keep = keep.saturating_sub(failpoints::is(Bug::KeptShort).into());
        let surplus = file.versions.len().saturating_sub(keep);
        let old: Vec<BlobId> = file.versions.drain(..surplus).collect();
        self.remove_versions(&old);
    }

    fn remove_record(&mut self, blob: BlobId) {
        let removed = self.blobs.remove(&blob);
        self.bytes -= removed.map_or(0, |record| record.blob.bytes);
    }

    /// Removes these versions from their file. Pinned ones stay known.
    fn remove_versions(&mut self, versions: &[BlobId]) {
        for blob in versions {
            if let Some(record) = self.blobs.get_mut(blob) {
                record.deleted = true;
                if record.pins == 0 {
                    self.remove_record(*blob);
                }
            }
            self.record_change(*blob);
        }
    }

    fn delete(&mut self, name: &FileName) -> Vec<Version> {
        // The file's record stays as a tombstone, so that version numbers go on.
        let Some(file) = self.files.get_mut(name) else {
            return Vec::new();
        };
        let versions = std::mem::take(&mut file.versions);
        let next = file.next.0;
        if failpoints::is(Bug::NumberedAnew) {
            self.files.remove(name);
        }
        self.remove_versions(&versions);
        let numbers = next - versions.len() as u64..next;
        numbers.map(Version).collect()
    }

    fn change(&mut self, change: &ReplicaChange) {
        let add: Vec<Server> = change.add.iter().map(|s| self.intern(s)).collect();
        let Some(record) = self.blobs.get_mut(&change.blob) else {
            return;
        };
        let replicas = &mut record.replicas;
        let before = replicas.len();
        replicas.retain(|server| !change.remove.contains(server));
        let kept = replicas.len();
        replicas.reserve_exact(add.len());
        replicas.extend(add);
        replicas.sort_unstable();
        replicas.dedup();
        // A server that was removed and added again counts as a change: the planner looks at it again.
        if kept < before || kept < replicas.len() {
            self.record_change(change.blob);
        }
    }

    fn record_change(&mut self, blob: BlobId) {
        self.revision += 1;
        if self.recent_changes.len() == RECENT_CHANGES_MAX {
            self.recent_changes.pop_front();
        }
        self.recent_changes.push_back(blob);
    }

    fn intern(&mut self, server: &Server) -> Server {
        if let Some(known) = self.servers.get(server) {
            return known.clone();
        }
        self.servers.insert(server.clone());
        server.clone()
    }
}
