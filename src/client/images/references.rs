//! Tracks the files of a run that nodes read in place.
//!
//! Such a file is staged as a reference, and its row comes with the digest of what the node has
//! read. If a node declines it for any reason, it is read here and staged like any other file.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use dlc_protocol::outcome::Outcome;
use dlc_protocol::staging::{CommonShares, StagedImage};
use dlc_protocol::types::Digest;
use dlc_util::progress;
use parking_lot::Mutex;

use super::cache::ResultCache;
use super::files::ReferencedImage;
use super::finished::{FileOutcome, FinishedFile};
use super::session::SessionRow;

/// A run gives up references once nodes have declined this many, and a tenth as many as they have
/// read. A few unreadable files then cost little, and so does a node with a wrong mount.
const DECLINED_MIN: u64 = 16;

/// The shares that the reader threads may refer to.
pub(crate) type CurrentShares = Arc<Mutex<Arc<CommonShares>>>;

struct WaitingFile {
    index: usize,
    fingerprint: Option<Digest>,
}

/// A staged reference.
struct Pending {
    /// See [`ReferencedImage::digest`].
    digest: Option<Digest>,
    /// Its file, and the duplicates of that.
    files: Vec<WaitingFile>,
}

/// What has become of referenced files since the last poll.
#[derive(Default)]
pub(crate) struct InPlaceProgress {
    pub(crate) finished: Vec<FinishedFile>,
    /// How many of them the cluster has computed.
    pub(crate) computed: u64,
}

/// A reference for the session.
pub(crate) struct NewReference {
    pub(crate) key: Digest,
    pub(crate) image: StagedImage,
}

pub(crate) struct References {
    results: ResultCache,
    shares: CurrentShares,
    /// By the key of their rows, which is never the digest of an image.
    pending: HashMap<Digest, Pending>,
    accepted: u64,
    declined: u64,
    has_given_up: bool,
}

impl References {
    pub(crate) fn new(results: ResultCache, shares: CurrentShares) -> References {
        let pending = HashMap::new();
        References { results, shares, pending, accepted: 0, declined: 0, has_given_up: false }
    }

    /// Tells the reader threads what the nodes share now.
    pub(crate) fn set_shares(&self, shares: &CommonShares) {
        let mut current = self.shares.lock();
        if !self.has_given_up && **current != *shares {
            *current = shares.clone().into();
        }
    }

    /// Adds the file `index`. Returns what to stage, unless its result is cached or on its way.
    pub(crate) fn add(
        &mut self,
        index: usize,
        ReferencedImage { reference, fingerprint, digest }: ReferencedImage,
        progress: &mut InPlaceProgress,
    ) -> Option<NewReference> {
        let file = WaitingFile { index, fingerprint };
        if let Some(digest) = digest
            && let Some(outcome) = self.results.get_one(digest)
        {
            progress.finished.push(self.finish(file, FileOutcome::Image { digest, outcome }));
            return None;
        }
        let key = Digest::of(&[b"reference", &digest.unwrap_or(reference.digest).0[..]].concat());
        match self.pending.entry(key) {
            Entry::Occupied(pending) => pending.into_mut().files.push(file),
            Entry::Vacant(entry) => {
                entry.insert(Pending { digest, files: vec![file] });
                return Some(NewReference { key, image: reference });
            }
        }
        None
    }

    /// Returns whether the row with this key belongs to a reference.
    pub(crate) fn expects(&self, key: &Digest) -> bool {
        self.pending.contains_key(key)
    }

    /// Handles the row of a reference. Returns the files that must be read here after all.
    pub(crate) fn record(&mut self, row: SessionRow, progress: &mut InPlaceProgress) -> Vec<usize> {
        let Some(Pending { digest: expected, files }) = self.pending.remove(&row.key) else {
            return Vec::new();
        };
        let outcome = match (row.outcome, row.digest) {
            (outcome, Some(digest)) if expected.is_none_or(|expected| expected == digest) => {
                self.results.insert(&digest, &outcome);
                FileOutcome::Image { digest, outcome }
            }
            (Outcome::Error(reason), None) => FileOutcome::Invalid(reason),
            (outcome, _) => {
                self.record_decline(outcome.row().err().unwrap_or("a node read another file"));
                return files.into_iter().map(|file| file.index).collect();
            }
        };
        self.accepted += 1;
        progress.computed += 1;
        progress.finished.extend(files.into_iter().map(|file| self.finish(file, outcome.clone())));
        Vec::new()
    }

    fn finish(&self, file: WaitingFile, outcome: FileOutcome) -> FinishedFile {
        if let Some(fingerprint) = file.fingerprint
            && let FileOutcome::Image { digest, outcome } = &outcome
            && !outcome.is_error()
        {
            self.results.insert_file(&fingerprint, digest);
        }
        FinishedFile { index: file.index, outcome }
    }

    fn record_decline(&mut self, reason: &str) {
        self.declined += 1;
        if !self.has_given_up && self.declined >= DECLINED_MIN + self.accepted / 10 {
            self.set_shares(&CommonShares::default());
            self.has_given_up = true;
            progress::notice(&format!(
                "this machine sends the remaining images, because many cannot be read in place \
                 ({reason})"
            ));
        }
    }
}
