//! Tracks the replicas on a node's own disk: which it holds, fetches, and may delete.
//!
//! The leader decides what to replicate, the driver moves the bytes, and `dlc_node` retransmits the
//! reports.
//!
//! An intact replica is deleted in only two cases:
//!
//! - **Its file was deleted.** The catalog listed the replica and no longer contains the blob. This
//!   is safe because blob ids are never reused.
//! - **The leader releases it.** Only the leader knows whether an orphan is about to be listed, so
//!   the node sends a release request for every orphan. A new pull command for the blob revokes the
//!   release, even if the release arrives later.

use std::collections::{BTreeMap, BTreeSet};

use dlc_types::failpoints::Failpoint;
use dlc_types::{BlobId, LocatedBlob, ServerId, failpoints};

use crate::catalog::Catalog;

/// Maximum number of concurrent fetches. Further commands to fetch a replica are ignored, and the
/// leader retries them. A single commit may need replicas of a thousand files.
pub(crate) const FETCHES_MAX: usize = 4_096;
/// Maximum number of blobs in one report of missing replicas, and in one request for permission to
/// delete replicas.
pub(crate) const MISSING_MAX: usize = 1_000;

/// The outcome of a batch of fetches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchReport {
    /// Blobs that are fsynced to disk and match their digests.
    pub stored: Vec<BlobId>,
    /// Blobs that no holder could provide, or that are corrupt.
    pub missing: Vec<BlobId>,
    /// Blobs that the driver must delete, because they are corrupt or were removed during the
    /// fetch.
    pub unwanted: Vec<BlobId>,
}

/// The replicas on one node's disk, reconciled with the catalog.
#[derive(Clone, Debug)]
pub struct LocalReplicas {
    me: ServerId,
    held: BTreeSet<BlobId>,
    /// The orphans among `held`.
    orphaned: BTreeSet<BlobId>,
    /// The id of the latest request for the leader's permission to delete orphans.
    release_id: u64,
    /// The blobs that this node last asked to delete, except those that it has since stored or been
    /// told to fetch.
    release_blobs: BTreeSet<BlobId>,
    /// The blobs that are being fetched. `true` means that the replica was deleted or found corrupt
    /// during the fetch, so it must be deleted on arrival.
    in_flight: BTreeMap<BlobId, bool>,
    /// Replicas that the driver is deleting. They must not be fetched again until it has finished.
    removing: BTreeSet<BlobId>,
    /// Replicas that the catalog lists but that are not on this disk.
    lost: BTreeSet<BlobId>,
    /// The catalog revision at the last reconciliation.
    revision: u64,
    /// The last blob that was reported missing. The next report continues after it.
    cursor: Option<BlobId>,
}

impl LocalReplicas {
    /// Creates the state for server `me`, which found complete replicas of `held` on its disk.
    pub fn new(me: ServerId, held: Vec<BlobId>) -> LocalReplicas {
        let held: BTreeSet<BlobId> = held.into_iter().collect();
        LocalReplicas {
            me,
            orphaned: held.clone(),
            held,
            release_id: 0,
            release_blobs: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            removing: BTreeSet::new(),
            lost: BTreeSet::new(),
            revision: 0,
            cursor: None,
        }
    }

    /// Returns whether a complete replica of `blob` is on this disk.
    pub fn holds(&self, blob: &BlobId) -> bool {
        self.held.contains(blob)
    }

    /// Iterates over the blobs on this disk, including orphans.
    pub fn held(&self) -> impl Iterator<Item = BlobId> + '_ {
        self.held.iter().copied()
    }

    /// Returns the number of replicas that the catalog lists for this node, but that are not on its
    /// disk.
    pub fn lost(&self) -> usize {
        self.lost.len()
    }

    /// Records that a complete replica of `blob` has been fsynced to this disk.
    pub fn handle_stored(&mut self, blob: BlobId) {
        self.release_blobs.remove(&blob);
        if !self.held.insert(blob) {
            return;
        }
        // The catalog lists a replica that was lost. Any other new replica is not listed yet.
        let was_lost = self.lost.remove(&blob);
        if !was_lost {
            self.orphaned.insert(blob);
        }
    }

    /// Reconciles the local replicas with `catalog`. Call it after every catalog change.
    ///
    /// Returns the replicas of deleted files. They no longer count as held, and the driver must
    /// delete them.
    #[must_use]
    pub fn reconcile(&mut self, catalog: &Catalog) -> Vec<BlobId> {
        // If the catalog no longer knows what has changed, check all blobs. The failpoint is a
        // deliberate bug that only the simulator enables.
        let changed: BTreeSet<BlobId> = match catalog.changed_since(self.revision) {
            Some(changed) if !failpoints::is_active(Failpoint::PrematureSweep) => changed.collect(),
            _ => {
                let listed = catalog.held_by(&self.me).map(|record| record.blob.id);
                let known = self.held.iter().chain(&self.lost).copied();
                known.chain(listed).collect()
            }
        };
        self.revision = catalog.revision();
        let mut deleted = Vec::new();
        for blob in changed {
            let is_deleted = self.reconcile_blob(blob, catalog);
            if is_deleted {
                deleted.push(blob);
            }
        }
        deleted
    }

    /// Resets the reconciliation after the catalog was replaced.
    ///
    /// After the `rebuild` command, the new catalog may lack files, so every replica that it does
    /// not list is kept until the leader allows its deletion.
    pub fn handle_restored(&mut self) {
        self.orphaned = self.held.clone();
        self.release_blobs.clear();
        self.lost.clear();
        self.revision = 0;
    }

    /// Handles a pull command from the leader, and returns the blobs to fetch.
    ///
    /// If a blob is already on this disk, the driver only verifies its digest.
    #[must_use]
    pub fn handle_pull(&mut self, mut blobs: Vec<LocatedBlob>) -> Vec<LocatedBlob> {
        blobs.retain(|located| {
            let blob = located.blob.id;
            self.release_blobs.remove(&blob);
            // The leader asks only for replicas that its catalog does not list. If the local
            // catalog lists this one, one of the two lags, so ignore the command until they agree.
            let is_listed = self.holds(&blob) && !self.orphaned.contains(&blob);
            let is_busy = self.in_flight.contains_key(&blob) || self.removing.contains(&blob);
            let is_accepted = !is_listed && !is_busy && self.in_flight.len() < FETCHES_MAX;
            if is_accepted {
                self.in_flight.insert(blob, false);
            }
            is_accepted
        });
        blobs
    }

    /// Records finished fetches: `true` if the blob is on disk, `false` if no holder provided it.
    #[must_use]
    pub fn handle_fetched(&mut self, results: Vec<(BlobId, bool)>) -> FetchReport {
        let mut report = FetchReport::default();
        for (blob, is_on_disk) in results {
            let Some(is_unwanted) = self.in_flight.remove(&blob) else {
                continue;
            };
            if is_on_disk && !is_unwanted {
                self.handle_stored(blob);
                report.stored.push(blob);
                continue;
            }
            if is_on_disk {
                self.removing.insert(blob);
                report.unwanted.push(blob);
            }
            report.missing.push(blob);
        }
        report
    }

    /// Records that the replica of `blob` failed verification, and returns whether it was held.
    ///
    /// If the catalog lists the replica, [`LocalReplicas::next_missing`] will report it.
    pub fn handle_corrupt(&mut self, blob: BlobId) -> bool {
        self.in_flight.entry(blob).and_modify(|is_unwanted| *is_unwanted = true);
        let was_held = self.held.remove(&blob);
        if was_held && !self.orphaned.remove(&blob) {
            self.lost.insert(blob);
        }
        was_held
    }

    /// Returns up to [`MISSING_MAX`] replicas that the catalog lists for this node, but that are
    /// neither on disk nor being fetched. Successive calls cycle through all of them.
    #[must_use]
    pub fn next_missing(&mut self) -> Vec<BlobId> {
        let absent =
            cycle_after(&self.lost, self.cursor).filter(|blob| !self.in_flight.contains_key(blob));
        let missing: Vec<BlobId> = absent.take(MISSING_MAX).collect();
        self.cursor = missing.last().copied();
        missing
    }

    /// Returns whether this disk has orphans: surplus replicas, or those of uncommitted uploads.
    pub fn has_orphans(&self) -> bool {
        !self.orphaned.is_empty()
    }

    /// Starts a request for the leader's permission to delete orphans. Returns up to
    /// [`MISSING_MAX`] of them to include.
    ///
    /// `request_id` must not have been used before. Successive calls cycle through all orphans.
    #[must_use]
    pub fn begin_release_request(&mut self, request_id: u64) -> Vec<BlobId> {
        let last = self.release_blobs.last().copied();
        let blobs: Vec<BlobId> = cycle_after(&self.orphaned, last).take(MISSING_MAX).collect();
        self.release_id = request_id;
        self.release_blobs = blobs.iter().copied().collect();
        blobs
    }

    /// Handles the leader's permission to delete orphans, and returns the replicas that the driver
    /// must delete. Replies to earlier requests are ignored.
    #[must_use]
    pub fn handle_release(&mut self, request_id: u64, blobs: &[BlobId]) -> Vec<BlobId> {
        if request_id != self.release_id {
            return Vec::new();
        }
        let is_releasable =
            |blob: &BlobId| self.release_blobs.contains(blob) && self.orphaned.contains(blob);
        let released: Vec<BlobId> = blobs.iter().copied().filter(is_releasable).collect();
        released.iter().for_each(|blob| self.mark_removing(blob));
        released
    }

    /// Checks internal consistency, for tests and the simulator.
    ///
    /// # Panics
    ///
    /// Panics if the sets disagree with each other or with `catalog`.
    pub fn check_invariants(&self, catalog: &Catalog) {
        assert!(self.in_flight.len() <= FETCHES_MAX);
        assert!(self.orphaned.is_subset(&self.held));
        for blob in &self.held {
            let is_listed = catalog.lists_replica(blob, &self.me);
            assert_eq!(is_listed, !self.orphaned.contains(blob), "{blob}");
        }
        let listed = catalog.held_by(&self.me).map(|record| record.blob.id);
        let lost: BTreeSet<BlobId> = listed.filter(|blob| !self.holds(blob)).collect();
        assert_eq!(lost, self.lost);
    }

    fn mark_removing(&mut self, blob: &BlobId) {
        self.held.remove(blob);
        self.orphaned.remove(blob);
        self.removing.insert(*blob);
        self.in_flight.entry(*blob).and_modify(|is_unwanted| *is_unwanted = true);
    }

    /// Records that the driver has deleted these replicas.
    pub fn handle_removed(&mut self, blobs: &[BlobId]) {
        for blob in blobs {
            self.removing.remove(blob);
        }
    }

    /// Reconciles one blob with the catalog. Returns `true` if its file was deleted, in which case
    /// the replica no longer counts as held.
    fn reconcile_blob(&mut self, blob: BlobId, catalog: &Catalog) -> bool {
        let is_listed = catalog.lists_replica(&blob, &self.me);
        let was_listed =
            !self.orphaned.contains(&blob) || failpoints::is_active(Failpoint::PrematureSweep);
        if self.holds(&blob) && was_listed && catalog.record(&blob).is_none() {
            self.mark_removing(&blob);
            return true;
        }
        match (self.holds(&blob), is_listed) {
            (true, true) => self.orphaned.remove(&blob),
            (true, false) => self.orphaned.insert(blob),
            (false, true) => self.lost.insert(blob),
            (false, false) => self.lost.remove(&blob),
        };
        false
    }
}

/// Iterates once over all of `blobs`, starting after `last` and wrapping around.
fn cycle_after(blobs: &BTreeSet<BlobId>, last: Option<BlobId>) -> impl Iterator<Item = BlobId> {
    let before = blobs.iter().take_while(move |blob| Some(**blob) <= last);
    blobs.iter().skip(before.clone().count()).chain(before).copied()
}
