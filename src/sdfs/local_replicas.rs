//! A node's own copies: which it holds, which it fetches, and which it may delete.
//!
//! Decides: when a copy on this disk may be deleted, which ordered copies are fetched, and what
//! is reported to the leader. Leaves to others: moving the bytes (the driver), what should be
//! copied (`planner`), and repeating reports (`node`).
//!
//! A copy is deleted only in these cases:
//!
//! - **The file was deleted.** The catalog listed the copy, and does not know the blob any more.
//!   Blob ids are never reused.
//! - **The leader permits it.** The catalog does not list the copy, but the leader may be about to
//!   list it. Only the leader knows that, so the node asks it about every unlisted copy. A new order
//!   for the blob cancels the permission, even if the permission arrives after the order.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Bug;
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::{BlobId, Server};

use crate::catalog::Catalog;

/// Maximum number of fetches at a time. Further orders are ignored, and the leader repeats them. A commit may need
/// copies of a thousand files.
pub const FETCHES_MAX: usize = 4_096;
/// Maximum number of blobs in one report of missing copies, and in one question about unlisted ones.
pub const MISSING_MAX: usize = 1_000;

/// What to report after fetches have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchReport {
    /// On disk and fsynced, with the right digest.
    pub stored: Vec<BlobId>,
    /// No source could provide them, or they are corrupt.
    pub missing: Vec<BlobId>,
    /// Those that the driver must delete: they are corrupt, or were to be deleted meanwhile.
    pub unwanted: Vec<BlobId>,
}

#[derive(Clone, Debug)]
pub struct LocalCopies {
    me: Server,
    held: BTreeSet<BlobId>,
    /// The held copies that the catalog does not list.
    unlisted: BTreeSet<BlobId>,
    /// The number of the last question about unlisted copies, and the copies in it that were not
    /// ordered since.
    last_question: (u64, BTreeSet<BlobId>),
    /// The copies on their way, and whether each must be deleted when it has arrived.
    in_flight: BTreeMap<BlobId, bool>,
    /// Copies that the driver is deleting. A new copy must not arrive before that is done.
    removing: BTreeSet<BlobId>,
    /// Listed copies that are not on this disk.
    lost: BTreeSet<BlobId>,
    /// The catalog's revision at the last check.
    revision: u64,
    /// The last blob that was reported missing. The next report continues after it.
    cursor: Option<BlobId>,
}

impl LocalCopies {
    /// The copies of `me`, which has found whole copies of `held` on its disk.
    pub fn new(me: Server, held: Vec<BlobId>) -> LocalCopies {
        let held: BTreeSet<BlobId> = held.into_iter().collect();
        LocalCopies {
            me,
            unlisted: held.clone(),
            held,
            last_question: (0, BTreeSet::new()),
            in_flight: BTreeMap::new(),
            removing: BTreeSet::new(),
            lost: BTreeSet::new(),
            revision: 0,
            cursor: None,
        }
    }

    /// Whether a whole copy of `blob` is on this disk.
    pub fn holds(&self, blob: &BlobId) -> bool {
        self.held.contains(blob)
    }

    pub fn held(&self) -> impl Iterator<Item = BlobId> + '_ {
        self.held.iter().copied()
    }

    /// Number of listed copies that are not on this disk.
    pub fn lost(&self) -> usize {
        self.lost.len()
    }

    /// A whole copy of `blob` is fsynced on this disk.
    pub fn handle_stored(&mut self, blob: BlobId) {
        self.last_question.1.remove(&blob);
        if self.held.insert(blob) && !self.lost.remove(&blob) {
            self.unlisted.insert(blob);
        }
    }

    /// Compares the copies with `catalog`. Call this whenever the catalog has changed. Returns the
    /// copies of deleted files: they no longer count as held, and the driver deletes them.
    #[must_use]
    pub fn sweep(&mut self, catalog: &Catalog) -> Vec<BlobId> {
        let changed = catalog.changed_since(self.revision);
        let changed: BTreeSet<BlobId> = match changed.filter(|_| !failpoints::is(Bug::SweptInHaste))
        {
            Some(changed) => changed.collect(),
            None => {
                let listed = catalog.held_by(&self.me).map(|record| record.blob.id);
                let known = self.held.iter().chain(&self.lost).copied();
                known.chain(listed).collect()
            }
        };
        self.revision = catalog.revision();
        let deleted = changed.into_iter().filter(|blob| self.check_copy(*blob, catalog));
        deleted.collect()
    }

    /// Another catalog takes the place of the last one. It may have lost files (`rebuild`), so the
    /// leader decides about all copies that it does not list.
    pub fn handle_restored(&mut self) {
        self.unlisted = self.held.clone();
        self.last_question.1.clear();
        self.lost.clear();
        self.revision = 0;
    }

    /// The leader orders copies of `blobs`. Returns those to fetch. The driver finds copies on this disk, and
    /// checks that they have the right digest.
    #[must_use]
    pub fn handle_pull(&mut self, mut blobs: Vec<Located>) -> Vec<Located> {
        blobs.retain(|located| {
            let blob = located.blob.id;
            self.last_question.1.remove(&blob);
            // If only this node's catalog lists the copy, one of the two catalogs is behind: promise nothing until
            // they agree.
            let is_listed = self.holds(&blob) && !self.unlisted.contains(&blob);
            let is_busy = self.in_flight.contains_key(&blob) || self.removing.contains(&blob);
            let is_taken = !is_listed && !is_busy && self.in_flight.len() < FETCHES_MAX;
            if is_taken {
                self.in_flight.insert(blob, false);
            }
            is_taken
        });
        blobs
    }

    /// Each ordered copy is on disk (`true`), or no source could provide it.
    #[must_use]
    pub fn handle_fetched(&mut self, results: Vec<(BlobId, bool)>) -> FetchReport {
        let mut report = FetchReport::default();
        for (blob, done) in results {
            let Some(is_unwanted) = self.in_flight.remove(&blob) else {
                continue;
            };
            if done && !is_unwanted {
                self.handle_stored(blob);
                report.stored.push(blob);
                continue;
            }
            if done {
                self.removing.insert(blob);
                report.unwanted.push(blob);
            }
            report.missing.push(blob);
        }
        report
    }

    /// The copy of `blob` failed its check. It no longer counts as held, and
    /// [`LocalCopies::missing`] reports it if it is listed. Returns whether it was held.
    pub fn handle_corrupt(&mut self, blob: BlobId) -> bool {
        self.in_flight.entry(blob).and_modify(|is_unwanted| *is_unwanted = true);
        let was_held = self.held.remove(&blob);
        if was_held && !self.unlisted.remove(&blob) {
            self.lost.insert(blob);
        }
        was_held
    }

    /// Up to [`MISSING_MAX`] listed copies that are neither on disk nor on their way. The next
    /// call continues after them.
    #[must_use]
    pub fn missing(&mut self) -> Vec<BlobId> {
        let absent = round(&self.lost, self.cursor).filter(|it| !self.in_flight.contains_key(it));
        let missing: Vec<BlobId> = absent.take(MISSING_MAX).collect();
        self.cursor = missing.last().copied();
        missing
    }

    /// Whether this disk has unlisted copies: surplus ones, and those of uploads that go on or
    /// were abandoned.
    pub fn has_unlisted(&self) -> bool {
        !self.unlisted.is_empty()
    }

    /// Up to [`MISSING_MAX`] unlisted copies, to ask the leader whether they may be deleted.
    /// `question` is a number that was not used before. The next call continues after them.
    #[must_use]
    pub fn ask_of_unlisted(&mut self, question: u64) -> Vec<BlobId> {
        let last = self.last_question.1.last().copied();
        let blobs: Vec<BlobId> = round(&self.unlisted, last).take(MISSING_MAX).collect();
        self.last_question = (question, blobs.iter().copied().collect());
        blobs
    }

    /// The leader answers `question`: these copies may be deleted. Returns those that
    /// the driver must delete.
    #[must_use]
    pub fn handle_release(&mut self, question: u64, blobs: &[BlobId]) -> Vec<BlobId> {
        if question != self.last_question.0 {
            return Vec::new();
        }
        let goes =
            |blob: &BlobId| self.last_question.1.contains(blob) && self.unlisted.contains(blob);
        let released: Vec<BlobId> = blobs.iter().copied().filter(goes).collect();
        released.iter().for_each(|blob| self.forget(blob));
        released
    }

    /// Panics if the sets disagree with each other or with `catalog`. For tests and the simulator.
    pub fn check_invariants(&self, catalog: &Catalog) {
        assert!(self.in_flight.len() <= FETCHES_MAX);
        assert!(self.unlisted.is_subset(&self.held));
        for blob in &self.held {
            let is_listed = catalog.lists(blob, &self.me);
            assert_eq!(is_listed, !self.unlisted.contains(blob), "{blob}");
        }
        let listed = catalog.held_by(&self.me).map(|record| record.blob.id);
        let lost: BTreeSet<BlobId> = listed.filter(|blob| !self.holds(blob)).collect();
        assert_eq!(lost, self.lost);
    }

    fn forget(&mut self, blob: &BlobId) {
        self.held.remove(blob);
        self.unlisted.remove(blob);
        self.removing.insert(*blob);
        self.in_flight.entry(*blob).and_modify(|is_unwanted| *is_unwanted = true);
    }

    /// The driver has deleted these copies.
    pub fn handle_removed(&mut self, blobs: &[BlobId]) {
        for blob in blobs {
            self.removing.remove(blob);
        }
    }

    /// Compares the copy of `blob` with the catalog. Returns whether its file was deleted: then the
    /// copy no longer counts as held.
    fn check_copy(&mut self, blob: BlobId, catalog: &Catalog) -> bool {
        let is_listed = catalog.lists(&blob, &self.me);
        let was_listed = !self.unlisted.contains(&blob) || failpoints::is(Bug::SweptInHaste);
        if self.holds(&blob) && was_listed && catalog.record(&blob).is_none() {
            self.forget(&blob);
            return true;
        }
        match (self.holds(&blob), is_listed) {
            (true, true) => self.unlisted.remove(&blob),
            (true, false) => self.unlisted.insert(blob),
            (false, true) => self.lost.insert(blob),
            (false, false) => self.lost.remove(&blob),
        };
        false
    }
}

/// All of `blobs`, beginning after `last`.
fn round(blobs: &BTreeSet<BlobId>, last: Option<BlobId>) -> impl Iterator<Item = BlobId> {
    let before = blobs.iter().take_while(move |blob| Some(**blob) <= last);
    blobs.iter().skip(before.clone().count()).chain(before).copied()
}
