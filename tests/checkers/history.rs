//! Per-file operation histories, with an incremental check of each response (guarantee P4, the
//! order of versions).
//!
//! Versions must be unique, no read may return an older version than an earlier response, deleted
//! files must stay deleted, and each version must have the content of some put. An unanswered put
//! may take effect at any later time.
//!
//! These cheap rules catch most errors when they occur. At the end of a run, `linearizability`
//! checks the complete history and [`Histories::check_catalog`] looks for missing versions.

use std::collections::{BTreeMap, BTreeSet};

use dlc_types::{BlobId, Digest, FileName, Time, Version};

use crate::linearizability::{Operation, Response};
use crate::{Failure, linearizability};

#[derive(Clone, Copy, Debug)]
pub struct PutId {
    file: usize,
    put: usize,
    operation: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct ReadId {
    file: usize,
    started: Time,
    operation: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct DeleteId {
    file: usize,
    delete: usize,
    operation: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutOutcome {
    /// Pending or indeterminate: the put may still take effect.
    Unknown,
    /// The put did not take effect and never will.
    Failed,
    Acknowledged(Time, Version, BlobId),
}

#[derive(Debug)]
pub struct Put {
    pub started: Time,
    pub digest: Digest,
    pub outcome: PutOutcome,
}

#[derive(Debug)]
struct Delete {
    started: Time,
    answered_at: Option<Time>,
    /// Whether the delete found no file, and so had no effect.
    found_nothing: bool,
}

/// A version that the catalog lists.
pub struct CatalogVersion {
    pub version: Version,
    pub blob: BlobId,
    pub digest: Digest,
}

/// The operations on one file.
#[derive(Debug, Default)]
pub struct History {
    pub puts: Vec<Put>,
    deletes: Vec<Delete>,
    /// Versions whose content is known, with the time each first appeared in a response.
    seen: BTreeMap<Version, (Time, Digest)>,
    /// Versions that `ls` returned without their content, with the time each first appeared.
    listed: BTreeMap<Version, Time>,
    /// The smallest `keep-versions` limit that any client has requested. `None` keeps all.
    retention: Option<u64>,
    /// All operations in invocation order. `None` for operations without an effect: unanswered
    /// reads and failed puts.
    operations: Vec<Option<Operation>>,
}

#[derive(Debug, Default)]
pub struct Histories {
    retention: Option<u64>,
    names: BTreeMap<FileName, usize>,
    files: Vec<(FileName, History)>,
}

impl History {
    /// Records an invocation. `response` is its effect in case it is never answered.
    pub fn begin(&mut self, now: Time, response: Option<Response>) -> usize {
        self.operations.push(response.map(|response| Operation {
            started: now,
            ended: None,
            response,
        }));
        self.operations.len() - 1
    }

    pub fn end(&mut self, operation: usize, started: Time, now: Time, response: Response) {
        self.operations[operation] = Some(Operation { started, ended: Some(now), response });
    }

    /// Discards an operation that had no effect and never will.
    pub fn cancel(&mut self, operation: usize) {
        self.operations[operation] = None;
    }

    pub fn check(&self) -> linearizability::Verdict {
        let operations: Vec<Operation> = self.operations.iter().flatten().cloned().collect();
        linearizability::check(&operations)
    }

    /// The newest version in any response before `at`.
    fn newest_known(&self, at: Time) -> Option<Version> {
        let seen =
            self.seen.iter().filter(|(_, (when, _))| *when < at).map(|(version, _)| *version);
        let listed =
            self.listed.iter().filter(|(_, when)| **when < at).map(|(version, _)| *version);
        seen.chain(listed).max()
    }

    /// The newest version that was certainly deleted before `at`.
    fn newest_deleted(&self, at: Time) -> Option<Version> {
        let ended =
            self.deletes.iter().filter(|delete| delete.answered_at.is_some_and(|end| end < at));
        ended.filter_map(|delete| self.newest_known(delete.started)).max()
    }

    fn check_not_deleted(&self, started: Time, version: Version) -> Result<(), String> {
        match self.newest_deleted(started) {
            Some(deleted) if version <= deleted => {
                Err(format!("version {}, which was deleted", version.0))
            }
            _ => Ok(()),
        }
    }

    /// Checks the version that a read starting at `started` returned as the newest.
    fn check_newest(&self, started: Time, version: Version) -> Result<(), String> {
        match self.newest_known(started) {
            Some(known) if version < known => {
                let version = version.0;
                let known = known.0;
                Err(format!("version {version}, but version {known} was known before"))
            }
            _ => self.check_not_deleted(started, version),
        }
    }

    /// Whether a delete can explain that a read between `started` and `now` found no file.
    fn may_be_deleted(&self, started: Time, now: Time) -> bool {
        let answered = self.puts.iter().filter_map(|put| match put.outcome {
            PutOutcome::Acknowledged(at, ..) if at < started => Some(put.started),
            _ => None,
        });
        let Some(newest) = answered.max() else {
            return true;
        };
        self.deletes.iter().any(|delete| {
            !delete.found_nothing
                && delete.started <= now
                && delete.answered_at.is_none_or(|end| end >= newest)
        })
    }

    /// Records and checks a version whose content appeared in a response.
    fn add_version(&mut self, at: Time, version: Version, digest: Digest) -> Result<(), String> {
        match self.seen.get(&version) {
            Some((_, known)) if *known != digest => {
                let version = version.0;
                return Err(format!(
                    "version {version} with digest {digest}, which previously had digest {known}"
                ));
            }
            Some(_) => {}
            None => drop(self.seen.insert(version, (at, digest))),
        }
        if self.puts.iter().all(|put| put.digest != digest || put.started > at) {
            let version = version.0;
            return Err(format!("version {version} with digest {digest}, which no client has put"));
        }
        Ok(())
    }

    /// Whether the version written by `put` must exist: the put was acknowledged, and neither a
    /// delete nor `keep-versions` can have removed it.
    pub fn must_exist(&self, put: &Put) -> bool {
        let PutOutcome::Acknowledged(_, version, _) = put.outcome else {
            return false;
        };
        let newer = self.puts.iter().filter(|other| match other.outcome {
            PutOutcome::Unknown => true,
            PutOutcome::Failed => false,
            PutOutcome::Acknowledged(_, other, _) => other > version,
        });
        if self.retention.is_some_and(|retention| newer.count() as u64 >= retention) {
            return false;
        }
        self.deletes.iter().all(|delete| {
            delete.found_nothing || delete.answered_at.is_some_and(|end| end < put.started)
        })
    }
}

impl Histories {
    fn file_index(&mut self, name: &FileName) -> usize {
        if let Some(file) = self.names.get(name) {
            return *file;
        }
        let history = History { retention: self.retention, ..History::default() };
        self.files.push((name.clone(), history));
        self.names.insert(name.clone(), self.files.len() - 1);
        self.files.len() - 1
    }

    pub fn iter(&self) -> impl Iterator<Item = &(FileName, History)> {
        self.files.iter()
    }

    /// Checks that `catalog` has every acknowledged put of `name` that was not deleted, and that
    /// unanswered puts account for all gaps between versions.
    pub fn check_catalog(
        &self,
        name: &FileName,
        catalog: &[CatalogVersion],
    ) -> Result<(), Failure> {
        let puts = self.names.get(name).map(|file| &self.files[*file].1);
        let Some(history) = puts else { return Ok(()) };
        let mut answered = BTreeSet::new();
        let mut unknown = 0;
        for put in &history.puts {
            match put.outcome {
                PutOutcome::Acknowledged(_, version, blob) => {
                    answered.insert(version);
                    let is_this = |entry: &CatalogVersion| {
                        entry.version == version && entry.blob == blob && entry.digest == put.digest
                    };
                    if history.must_exist(put) && !catalog.iter().any(is_this) {
                        let message = format!("{name} version {} is lost", version.0);
                        return Err(Failure::new("P3", message));
                    }
                }
                PutOutcome::Unknown => unknown += 1,
                PutOutcome::Failed => {}
            }
        }
        let listed: BTreeSet<Version> = catalog.iter().map(|entry| entry.version).collect();
        let all: BTreeSet<Version> = answered.union(&listed).copied().collect();
        let next = all.last().map_or(0, |last| last.0 + 1);
        let missing = next - all.len() as u64;
        let unanswered = listed.difference(&answered).count() as u64;
        if missing + unanswered > unknown {
            let message = format!(
                "{name} has versions {listed:?}, but clients saw {answered:?} and only {unknown} \
                 puts were unanswered"
            );
            return Err(Failure::new("P4", message));
        }
        Ok(())
    }

    /// Records a request to keep only the `newest` versions of each file.
    pub fn limit_retention(&mut self, newest: u64) {
        let retention = Some(self.retention.map_or(newest, |retention| retention.min(newest)));
        self.retention = retention;
        self.files.iter_mut().for_each(|(_, history)| history.retention = retention);
    }

    /// The name under which this content was put, or `None` unless exactly one put matches.
    pub fn name_of(&self, digest: Digest) -> Option<&FileName> {
        let puts = self.files.iter().flat_map(|(name, history)| {
            let same = history.puts.iter().filter(move |put| put.digest == digest);
            same.map(move |_| name)
        });
        let names: Vec<&FileName> = puts.take(2).collect();
        names.first().copied().filter(|_| names.len() == 1)
    }

    /// Records that `rebuild` adds a file with this content to the catalog. The original put may
    /// still take effect and add it a second time.
    pub fn adopt(&mut self, digest: Digest) {
        for (_, history) in &mut self.files {
            let put = history.puts.iter().find(|put| put.digest == digest);
            if let Some(started) = put.map(|put| put.started) {
                history.begin(started, Some(Response::Put(digest, None)));
                history.puts.push(Put { started, digest, outcome: PutOutcome::Unknown });
            }
        }
    }

    pub fn started_at(&self, id: PutId) -> Time {
        self.files[id.file].1.puts[id.put].started
    }

    /// Whether the version written by the put `id` must still exist. See [`History::must_exist`].
    pub fn must_exist(&self, id: PutId) -> bool {
        let history = &self.files[id.file].1;
        history.must_exist(&history.puts[id.put])
    }

    pub fn begin_put(&mut self, now: Time, name: &FileName, digest: Digest) -> PutId {
        let file = self.file_index(name);
        let history = &mut self.files[file].1;
        let operation = history.begin(now, Some(Response::Put(digest, None)));
        history.puts.push(Put { started: now, digest, outcome: PutOutcome::Unknown });
        PutId { file, put: history.puts.len() - 1, operation }
    }

    /// Records a definite failure. A put that may still take effect stays unanswered instead.
    pub fn fail_put(&mut self, id: PutId) {
        let history = &mut self.files[id.file].1;
        history.puts[id.put].outcome = PutOutcome::Failed;
        history.cancel(id.operation);
    }

    pub fn end_put(
        &mut self,
        id: PutId,
        now: Time,
        version: Version,
        blob: BlobId,
    ) -> Result<(), String> {
        let (name, history) = &mut self.files[id.file];
        let put = &mut history.puts[id.put];
        let started = put.started;
        let digest = put.digest;
        put.outcome = PutOutcome::Acknowledged(now, version, blob);
        history.end(id.operation, started, now, Response::Put(digest, Some(version)));
        let has_version =
            |put: &&Put| matches!(put.outcome, PutOutcome::Acknowledged(_, v, _) if v == version);
        let number = version.0;
        let result = if history.puts.iter().filter(has_version).count() > 1 {
            Err(format!("version {number}, which another put also returned"))
        } else {
            match history.newest_known(started) {
                Some(known) if version <= known => {
                    Err(format!("version {number}, but version {} was known before", known.0))
                }
                _ => history.add_version(now, version, digest),
            }
        };
        result.map_err(|reason| format!("{name}: a put returned {reason}"))
    }

    pub fn begin_read(&mut self, now: Time, name: &FileName) -> ReadId {
        let file = self.file_index(name);
        ReadId { file, started: now, operation: self.files[file].1.begin(now, None) }
    }

    /// Records and checks one of the versions that a `get` returned.
    pub fn add_read(
        &mut self,
        id: ReadId,
        now: Time,
        version: Version,
        digest: Digest,
        is_newest: bool,
    ) -> Result<(), String> {
        let (name, history) = &mut self.files[id.file];
        let result = if is_newest {
            let response = Response::Found(version, Some(digest));
            history.end(id.operation, id.started, now, response);
            history.check_newest(id.started, version)
        } else {
            history.check_not_deleted(id.started, version)
        };
        result
            .and_then(|()| history.add_version(now, version, digest))
            .map_err(|reason| format!("{name}: a get returned {reason}"))
    }

    /// Records and checks the newest version that `ls` returned.
    pub fn end_list(&mut self, id: ReadId, now: Time, version: Version) -> Result<(), String> {
        let (name, history) = &mut self.files[id.file];
        let response = Response::Found(version, None);
        history.end(id.operation, id.started, now, response);
        let result = history.check_newest(id.started, version);
        history.listed.entry(version).or_insert(now);
        result.map_err(|reason| format!("{name}: ls returned {reason}"))
    }

    /// Records and checks a `get` or `ls` that found no file.
    pub fn end_read_not_found(&mut self, id: ReadId, now: Time) -> Result<(), String> {
        let (name, history) = &mut self.files[id.file];
        history.end(id.operation, id.started, now, Response::NotFound);
        if history.may_be_deleted(id.started, now) {
            return Ok(());
        }
        Err(format!("{name}: a get or ls found no file, although it was put and not deleted"))
    }

    pub fn begin_delete(&mut self, now: Time, name: &FileName) -> DeleteId {
        let file = self.file_index(name);
        let history = &mut self.files[file].1;
        let operation = history.begin(now, Some(Response::Deleted(None)));
        history.deletes.push(Delete { started: now, answered_at: None, found_nothing: false });
        DeleteId { file, delete: history.deletes.len() - 1, operation }
    }

    pub fn end_delete(&mut self, id: DeleteId, now: Time, count: u64) {
        let history = &mut self.files[id.file].1;
        let delete = &mut history.deletes[id.delete];
        delete.answered_at = Some(now);
        let started = delete.started;
        // `keep-versions` may have removed some of the versions before.
        let count = Some(count).filter(|_| history.retention.is_none());
        history.end(id.operation, started, now, Response::Deleted(count));
    }

    pub fn end_delete_not_found(&mut self, id: DeleteId, now: Time) -> Result<(), String> {
        let (name, history) = &mut self.files[id.file];
        let started = history.deletes[id.delete].started;
        history.deletes[id.delete].found_nothing = true;
        history.end(id.operation, started, now, Response::NotFound);
        if history.may_be_deleted(started, now) {
            return Ok(());
        }
        Err(format!("{name}: a delete found no file, although it was put and not deleted"))
    }
}
