//! The SDFS catalog: files, their versions, and the servers that hold each version.
//!
//! The catalog is a deterministic state machine driven by the Raft log, and every member has all of
//! it. It assigns version numbers when a put is applied, keeps tombstones for deleted files, and
//! retains the versions that jobs and datasets have pinned.
//!
//! `pending_uploads` validates uploads before they are proposed to the Raft log, and `planner`
//! decides which replicas to add or remove.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};

use dlc_messages::results::stored_parts_prefix;
use dlc_messages::sdfs::{CatalogCommand, ReplicaChange};
use dlc_types::failpoints::Failpoint;
use dlc_types::source::patterns::{Pattern, PatternError, compare_natural};
use dlc_types::{
    Blob, BlobId, FileName, FileRole, JobId, ServerId, UploadedFile, Version, failpoints,
};
use serde::{Deserialize, Serialize};

/// Length of the history behind [`Catalog::changed_since`]. A reader that lags further must scan
/// all blobs.
const RECENT_CHANGES_MAX: usize = 8192;

/// The catalog's entry for one version of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRecord {
    /// Id, file name, size and digest of the contents.
    pub blob: Blob,
    /// The version number within the file, starting at 0.
    pub version: Version,
    /// Servers that hold a replica, including dead members. Sorted, without duplicates.
    pub replicas: Vec<ServerId>,
    /// Whether the version was deleted. The record remains while a job or dataset needs it.
    pub deleted: bool,
    /// Reference count of the jobs and datasets that need the blob.
    pub pins: u32,
}

/// The version history of one name. After a delete, the record remains as a tombstone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FileRecord {
    /// The next version's number. A delete does not reset it.
    next_version: Version,
    /// The versions since the last delete, oldest first.
    versions: Vec<BlobId>,
}

/// The replicated SDFS metadata. Applying the same log always yields the same catalog.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Catalog {
    files: BTreeMap<FileName, FileRecord>,
    blobs: BTreeMap<BlobId, VersionRecord>,
    /// Total size of all blobs.
    bytes: u64,
    /// The highest blob id ever put, even if that blob has been deleted.
    newest: Option<BlobId>,
    /// Number of versions retained per file. `None` retains all.
    retention: Option<u64>,
    /// Interned servers: one allocation for each, however many records list it.
    servers: BTreeSet<ServerId>,
    /// Number of blob changes so far.
    revision: u64,
    /// The most recently changed blobs, oldest first. Not part of snapshots.
    #[serde(skip)]
    recent_changes: VecDeque<BlobId>,
}

impl Catalog {
    /// Deduplicates the allocations of file names and server ids after decoding a snapshot.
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

    /// Applies a committed command. Returns the version assigned to each upload, in order, or the
    /// deleted versions.
    pub fn apply(&mut self, command: &CatalogCommand) -> Vec<Version> {
        match command {
            CatalogCommand::Put(uploads) | CatalogCommand::Adopt(uploads) => {
                return uploads.iter().map(|upload| self.put(upload)).collect();
            }
            CatalogCommand::Delete(names) => {
                return names.iter().flat_map(|name| self.delete(name)).collect();
            }
            CatalogCommand::ChangeReplicas(changes) => {
                changes.iter().for_each(|change| self.apply_replica_change(change));
            }
            CatalogCommand::BeginRebuild | CatalogCommand::EndRebuild => {}
            CatalogCommand::SetRetention(limit) => {
                self.retention = *limit;
                let names: Vec<FileName> = self.files.keys().cloned().collect();
                names.iter().for_each(|name| self.drop_old_versions(name));
            }
        }
        Vec::new()
    }

    /// Returns the number of versions, including deleted versions that a job or dataset still
    /// needs.
    pub fn version_count(&self) -> usize {
        self.blobs.len()
    }

    /// Returns the total size of all versions, including deleted versions that are still in use.
    /// Each version counts once, however many replicas it has.
    pub fn total_bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of versions retained per file, or `None` if all are retained.
    pub fn retention(&self) -> Option<u64> {
        self.retention
    }

    /// Returns whether `name` was ever put, even if it has been deleted since.
    pub fn has_been_put(&self, name: &FileName) -> bool {
        self.files.contains_key(name)
    }

    /// Returns the newest version of `name`, or `None` if there is no such file.
    pub fn newest(&self, name: &FileName) -> Option<&VersionRecord> {
        self.record(self.files.get(name)?.versions.last()?)
    }

    /// Returns up to `limit` versions of `name`, newest first, or none if there is no such file.
    pub fn versions(&self, name: &FileName, limit: u64) -> Vec<&VersionRecord> {
        let count = usize::try_from(limit).unwrap_or(usize::MAX);
        let versions = self.files.get(name).map_or(&[][..], |file| &file.versions);
        let records = versions.iter().rev().take(count);
        records.filter_map(|blob| self.record(blob)).collect()
    }

    /// Returns the newest blob of each file that matches the dataset `pattern`.
    ///
    /// The blobs are in natural order of their names. Only the existing files of users match.
    ///
    /// # Errors
    /// `pattern` is not a pattern, or matches nothing.
    pub fn matching(&self, pattern: &str) -> Result<Vec<BlobId>, PatternError> {
        let parsed = Pattern::new(pattern)?;
        let files = || {
            let files = self.files_after(&parsed, None);
            files.filter(|(name, _)| name.role() == FileRole::User)
        };
        if files().next().is_none() {
            return Err(PatternError::NoMatch(pattern.into()));
        }
        let numbered = files().map(|(name, blob)| Some((parsed.number(name.as_str())?, *blob)));
        // Fast path: usually the names differ only in a number.
        if let Some(mut numbered) = numbered.collect::<Option<Vec<(u64, _)>>>() {
            numbered.sort_unstable_by_key(|(number, _)| *number);
            return Ok(numbered.into_iter().map(|(_, blob)| blob).collect());
        }
        let mut found: Vec<(&FileName, &BlobId)> = files().collect();
        found.sort_by(|(a, _), (b, _)| compare_natural(a.as_str(), b.as_str()));
        Ok(found.into_iter().map(|(_, blob)| *blob).collect())
    }

    /// Iterates over the newest version of each file that matches `pattern`, starting after the
    /// name `after`. Unlike [`Catalog::matching`], this includes `JOB.csv` files and sorts names
    /// bytewise.
    pub fn matching_after<'a>(
        &'a self,
        pattern: &Pattern,
        after: Option<&FileName>,
    ) -> impl Iterator<Item = &'a VersionRecord> {
        let files = self.files_after(pattern, after);
        let files = files.filter(|(name, _)| !matches!(name.role(), FileRole::JobPart(_)));
        files.filter_map(|(_, blob)| self.record(blob))
    }

    /// Iterates over the existing files whose names begin with `prefix`, and follow `after` if
    /// there is one.
    pub fn names_with_prefix<'a>(
        &'a self,
        prefix: &'a FileName,
        after: Option<&'a FileName>,
    ) -> impl Iterator<Item = &'a FileName> {
        let files = self.files.range((after.map_or(Included(prefix), Excluded), Unbounded));
        let files = files.take_while(|(name, _)| name.as_str().starts_with(prefix.as_str()));
        files.filter(|(_, file)| !file.versions.is_empty()).map(|(name, _)| name)
    }

    /// Returns the total size of the parts that have the rows of `job`.
    pub fn bytes_of_parts(&self, job: JobId) -> u64 {
        let prefix = stored_parts_prefix(job);
        let parts = self.names_with_prefix(&prefix, None).filter_map(|name| self.newest(name));
        parts.map(|record| record.blob.bytes).sum()
    }

    /// Iterates over the names after `after` that match `pattern`, each with its newest blob.
    fn files_after<'a>(
        &'a self,
        pattern: &Pattern,
        after: Option<&FileName>,
    ) -> impl Iterator<Item = (&'a FileName, &'a BlobId)> {
        // Names are sorted, so those with the same prefix are adjacent.
        let start = match FileName::new(pattern.prefix()) {
            Ok(prefix) => Some(Included(prefix)),
            // An empty prefix matches every name. An invalid name matches none.
            Err(_) if pattern.prefix().is_empty() => Some(Unbounded),
            Err(_) => None,
        };
        let start = match after {
            Some(name) if name.as_str() >= pattern.prefix() => Some(Excluded(name.clone())),
            _ => start,
        };
        let from = start.map(|start| self.files.range((start, Unbounded)));
        from.into_iter()
            .flatten()
            .take_while(move |(name, _)| name.as_str().starts_with(pattern.prefix()))
            .filter(move |(name, _)| pattern.matches(name.as_str()))
            .filter_map(|(name, file)| Some((name, file.versions.last()?)))
    }

    /// Pins `blobs` so that they outlive the deletion of their files.
    ///
    /// Pins are counted: each needs a matching [`Catalog::unpin`]. Unknown blobs are skipped.
    pub fn pin(&mut self, blobs: &[BlobId]) {
        self.for_each_record(blobs, |record| record.pins += 1);
    }

    /// Releases one pin on each blob. A deleted version is removed with its last pin.
    pub fn unpin(&mut self, blobs: &[BlobId]) {
        let mut unreferenced = Vec::new();
        self.for_each_record(blobs, |record| {
            record.pins = record.pins.saturating_sub(1);
            if record.pins == 0 && record.deleted {
                unreferenced.push(record.blob.id);
            }
        });
        self.remove_versions(&unreferenced);
    }

    /// Visits the records of `blobs`.
    ///
    /// The blobs of a dataset were usually put consecutively, so they are adjacent in the B-tree. A
    /// range scan over such neighbors takes a third of the time of individual lookups.
    fn for_each_record(&mut self, blobs: &[BlobId], mut visit: impl FnMut(&mut VersionRecord)) {
        let mut rest = blobs;
        while let Some(first) = rest.first() {
            let mut run_length = 0;
            for (expected, (blob, record)) in rest.iter().zip(self.blobs.range_mut(first..)) {
                if expected != blob {
                    break;
                }
                visit(record);
                run_length += 1;
            }
            // An empty run means that the first blob is unknown, so skip it.
            rest = &rest[run_length.max(1)..];
        }
    }

    /// Returns the record of `blob`, which may be a deleted version that a job or dataset still
    /// needs.
    pub fn record(&self, blob: &BlobId) -> Option<&VersionRecord> {
        self.blobs.get(blob)
    }

    /// Iterates over all records in order of blob id.
    pub fn records(&self) -> impl Iterator<Item = &VersionRecord> {
        self.blobs.values()
    }

    /// Iterates over the records in order of blob id, starting at `first`.
    pub(crate) fn records_from(&self, first: BlobId) -> impl Iterator<Item = &VersionRecord> {
        self.blobs.range(first..).map(|(_, record)| record)
    }

    /// Iterates over the versions that list `server` as a holder, including deleted versions that a
    /// job or dataset still needs.
    pub fn held_by<'a>(&'a self, server: &'a ServerId) -> impl Iterator<Item = &'a VersionRecord> {
        self.blobs.values().filter(move |record| record.replicas.contains(server))
    }

    /// Returns whether `server` is listed as a holder of `blob`.
    pub fn lists_replica(&self, blob: &BlobId, server: &ServerId) -> bool {
        self.record(blob).is_some_and(|record| record.replicas.contains(server))
    }

    /// Returns the highest blob id ever put, even if that blob has been deleted.
    pub fn newest_blob(&self) -> Option<BlobId> {
        self.newest
    }

    /// Returns whether this catalog contains `blob`, or has deleted that `version` of the blob's
    /// file. Used to decide which files to salvage from the catalog of a diverged Raft log.
    pub fn has_ever_contained(&self, version: Version, blob: &Blob) -> bool {
        let Some(file) = self.files.get(&blob.name) else {
            return false;
        };
        let first = file.next_version.0 - file.versions.len() as u64;
        let index = version.0.checked_sub(first);
        let local = index.and_then(|index| file.versions.get(usize::try_from(index).ok()?));
        let was_deleted = version < file.next_version && local.is_none();
        was_deleted || self.blobs.contains_key(&blob.id)
    }

    /// Returns the number of files that have at least one version.
    pub fn file_count(&self) -> usize {
        self.files.values().filter(|file| !file.versions.is_empty()).count()
    }

    /// Returns a counter that increases whenever a blob is added or removed, or its replicas
    /// change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the blobs that changed after [`Catalog::revision`] returned `revision`.
    ///
    /// Returns `None` if the history does not cover that revision. The caller must then scan all
    /// blobs.
    pub(crate) fn changed_since(&self, revision: u64) -> Option<impl Iterator<Item = BlobId> + '_> {
        let behind = self.revision.checked_sub(revision)?;
        let behind = usize::try_from(behind).ok()?;
        let start = self.recent_changes.len().checked_sub(behind)?;
        Some(self.recent_changes.range(start..).copied())
    }

    /// Checks internal consistency, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if the file index and the blob index disagree.
    pub fn check_invariants(&self) {
        let mut live_versions = 0;
        for (name, file) in &self.files {
            let first = file.next_version.0 - file.versions.len() as u64;
            for (version, blob) in (first..).zip(&file.versions) {
                let record = &self.blobs[blob];
                assert!(!record.deleted && record.blob.name == *name && record.blob.id == *blob);
                assert_eq!(record.version.0, version, "{name} has a gap");
                live_versions += 1;
            }
            assert!(name.job().is_none() || file.next_version.0 <= 1, "{name} put twice");
        }
        for record in self.blobs.values() {
            assert!(!record.deleted || record.pins > 0, "{} outlived its last pin", record.blob.id);
            assert!(record.replicas.is_sorted_by(|a, b| a < b));
            live_versions -= usize::from(!record.deleted);
        }
        assert_eq!(live_versions, 0, "a live blob belongs to no file");
        assert!(self.recent_changes.len() <= RECENT_CHANGES_MAX);
    }

    fn put(&mut self, upload: &UploadedFile) -> Version {
        // A leader may propose the same upload twice, so puts are idempotent.
        if let Some(record) = self.blobs.get(&upload.blob.id) {
            return record.version;
        }
        let next = self.files.get(&upload.blob.name).map_or(0, |file| file.next_version.0);
        // A job's result file has only one version, but the `rebuild` command may find copies from
        // two successive leaders on the disks. The first one wins.
        if upload.blob.name.job().is_some() && next > 0 {
            return Version(0);
        }
        let file = self.files.entry(upload.blob.name.clone()).or_default();
        let version = file.next_version;
        file.next_version.0 += 1;
        file.versions.reserve_exact(1);
        file.versions.push(upload.blob.id);
        self.add_record(upload, version);
        self.drop_old_versions(&upload.blob.name);
        version
    }

    fn add_record(&mut self, upload: &UploadedFile, version: Version) {
        let replicas = upload.replicas.iter().map(|server| self.intern(server));
        let mut replicas: Vec<ServerId> = replicas.collect();
        replicas.sort_unstable();
        replicas.dedup();
        self.newest = self.newest.max(Some(upload.blob.id));
        self.record_change(upload.blob.id);
        let record =
            VersionRecord { blob: upload.blob.clone(), version, replicas, deleted: false, pins: 0 };
        self.bytes += record.blob.bytes;
        self.blobs.insert(record.blob.id, record);
    }

    /// Drops the versions of `name` that exceed the retention limit.
    fn drop_old_versions(&mut self, name: &FileName) {
        let (Some(keep), Some(file)) = (self.retention, self.files.get_mut(name)) else {
            return;
        };
        let keep = usize::try_from(keep).unwrap_or(usize::MAX);
        let keep = keep.saturating_sub(failpoints::is_active(Failpoint::RetentionOffByOne).into());
        let surplus = file.versions.len().saturating_sub(keep);
        let old: Vec<BlobId> = file.versions.drain(..surplus).collect();
        self.remove_versions(&old);
    }

    /// Drops the oldest versions of `name` for as long as they are `obsolete`, so that the
    /// remaining version numbers stay consecutive. Returns whether that has deleted the file.
    pub(crate) fn drop_obsolete(&mut self, name: &FileName, obsolete: &BTreeSet<BlobId>) -> bool {
        let Some(file) = self.files.get_mut(name) else {
            return false;
        };
        let count = file.versions.iter().take_while(|blob| obsolete.contains(blob)).count();
        let old: Vec<BlobId> = file.versions.drain(..count).collect();
        let is_deleted = count > 0 && file.versions.is_empty();
        self.remove_versions(&old);
        is_deleted
    }

    fn remove_record(&mut self, blob: BlobId) {
        let removed = self.blobs.remove(&blob);
        self.bytes -= removed.map_or(0, |record| record.blob.bytes);
    }

    /// Marks these versions as deleted, and removes the records that are not pinned.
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

    /// Deletes a file. Deleting a job's result file `JOB.csv` also deletes the job's parts.
    pub(crate) fn delete(&mut self, name: &FileName) -> Vec<Version> {
        if let Some(prefix) = name.job().map(stored_parts_prefix) {
            for part in Vec::from_iter(self.names_with_prefix(&prefix, None).cloned()) {
                self.delete(&part);
            }
        }
        // Keep the file's record as a tombstone, so that version numbers are never reused.
        let Some(file) = self.files.get_mut(name) else {
            return Vec::new();
        };
        let versions = std::mem::take(&mut file.versions);
        let next = file.next_version.0;
        // Temporary datasets and the files below `JOB.csv/` leave no tombstones, which would pile
        // up. Nobody asks for their versions. `JOB.csv` itself does leave a tombstone.
        let belongs_to_job = matches!(name.role(), FileRole::Temporary | FileRole::JobPart(_));
        if belongs_to_job || failpoints::is_active(Failpoint::VersionsRestart) {
            self.files.remove(name);
        }
        self.remove_versions(&versions);
        let deleted = next - versions.len() as u64..next;
        deleted.map(Version).collect()
    }

    fn apply_replica_change(&mut self, change: &ReplicaChange) {
        let add: Vec<ServerId> = change.add.iter().map(|s| self.intern(s)).collect();
        let Some(record) = self.blobs.get_mut(&change.blob) else {
            return;
        };
        let replicas = &mut record.replicas;
        let before = replicas.len();
        replicas.retain(|server| !change.remove.contains(server));
        let retained = replicas.len();
        replicas.reserve_exact(add.len());
        replicas.extend(add);
        replicas.sort_unstable();
        replicas.dedup();
        // Removing and re-adding a server counts as a change, so that the planner rechecks the
        // blob.
        if retained < before || retained < replicas.len() {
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

    fn intern(&mut self, server: &ServerId) -> ServerId {
        if let Some(known) = self.servers.get(server) {
            return known.clone();
        }
        self.servers.insert(server.clone());
        server.clone()
    }
}
