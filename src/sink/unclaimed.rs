//! Decides about the earlier rows that no input of a completed run has claimed or replaced.
//!
//! Their inputs have vanished, unless the listing is in doubt about the place where they were.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::omissions::Tally;
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::IdentityKind;
use dlc_protocol::results::Row;
use dlc_protocol::selection::{Format, literal_start};
use rangemap::RangeSet;

use crate::deferred::into_table_row;
use crate::destination::Editor;
use crate::index::identity_of;
use crate::roots::Roots;
use crate::table::{Part, covers};

const EMPTY_DIRECTORY: &str = "the directory is empty, or a link to it is broken: mount it again, or \
                               delete it if its images are gone";
const EMPTY_DATASET: &str = "the dataset has nothing that can be read";
const TOO_MANY_VANISHED: &str = "the dataset no longer has the input, and the table would lose more \
                                 than a tenth of its results: restore the dataset, or confirm the \
                                 loss with `--allow-change size`";

/// What becomes of the results whose inputs have vanished.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum VanishedResults {
    Remove,
    /// They stay as stale: see [`shrinking`](crate::shrinking).
    Protect,
}

/// What becomes of a row.
pub(crate) enum Fate {
    Stays,
    /// It moves to `_removed/`.
    Removed,
    Dropped,
}

/// The evidence of a completed listing.
pub(crate) struct Unclaimed {
    claimed: RangeSet<u64>,
    first_epoch: u32,
    is_appending: bool,
    vanished: VanishedResults,
    roots: Roots,
    /// Whether the listing has found nothing but faults.
    is_dataset_empty: bool,
    doubts: Vec<Row>,
    /// The indexes of `doubts`, by their absolute addresses, or for a gap by the start of its addresses.
    by_address: BTreeMap<String, usize>,
    /// A doubt that may hide a list. A row does not know its list, so that concerns all entries.
    hidden_list: Option<usize>,
    /// The paths of the doubts that have kept a result.
    used: BTreeSet<String>,
    pub(crate) stale: Tally,
    /// The number of stale results that stay only because they are protected.
    pub(crate) protected: u64,
}

impl Unclaimed {
    pub(crate) fn new(
        editor: &Editor,
        claimed: RangeSet<u64>,
        mut doubts: Vec<Row>,
        vanished: VanishedResults,
    ) -> Unclaimed {
        let record = &editor.destination.lease.record;
        let settings = &record.settings;
        if settings.append {
            // Inputs may be deleted after their job, so an empty directory is no sign of a fault.
            doubts.retain(|doubt| doubt.outcome != Outcome::Retained);
        }
        let roots = settings.roots();
        let mut by_address = BTreeMap::new();
        for (index, doubt) in doubts.iter().enumerate() {
            let identity = identity_of(doubt);
            let path = match identity.kind {
                IdentityKind::Missing => literal_start(&doubt.file),
                _ => doubt.file.clone(),
            };
            by_address.insert(roots.address(identity.variant, &path), index);
        }
        let is_fault = |doubt: &Row| identity_of(doubt).kind.is_fault();
        // The entries of yesterday's list are not stale if today's list is damaged.
        let has_own_lists =
            editor.orders.format != Format::Images && !settings.has_several_datasets;
        let (_, own) = editor.destination.table.split(record.first_epoch);
        Unclaimed {
            first_epoch: record.first_epoch,
            is_appending: settings.append,
            vanished,
            roots,
            is_dataset_empty: claimed.is_empty()
                && !own.iter().any(Part::has_inputs)
                && doubts.iter().all(is_fault),
            by_address,
            hidden_list: if has_own_lists { doubts.iter().position(is_fault) } else { None },
            used: BTreeSet::new(),
            stale: Tally::default(),
            protected: 0,
            claimed,
            doubts,
        }
    }

    /// Returns whether some rows of `part` must be judged, apart from the `replaced` ones.
    pub(crate) fn concerns(&self, part: &Part, replaced: &RangeSet<u64>) -> bool {
        if part.file.name.epoch >= self.first_epoch {
            return false;
        }
        // No result can leave or become stale, so most parts need not be read.
        if self.is_appending && self.doubts.is_empty() {
            return part.index.spans.iter().any(|span| span.first.kind.is_fault());
        }
        let mut unclaimed = part.serials.iter().flat_map(|serials| self.claimed.gaps(serials));
        unclaimed.any(|serials| !covers(replaced, &serials))
    }

    /// Judges a row of an earlier run that is not replaced.
    pub(crate) fn judge(&mut self, row: &Row) -> Fate {
        let identity = identity_of(row);
        if self.claimed.contains(&identity.serial()) {
            return Fate::Stays;
        }
        if row.outcome.is_error() {
            // This run has met every fault of the listing that still exists, and writes a new error row
            // for a file that it could not examine.
            let is_doubted = identity.kind != IdentityKind::Entry
                && self.by_address.contains_key(&self.roots.address(identity.variant, &row.file));
            let is_renewed = identity.kind.is_fault() || is_doubted;
            let stays = self.is_appending && !is_renewed;
            return if stays { Fate::Stays } else { Fate::Dropped };
        }
        if let Some(index) = self.find_doubt(row) {
            // The listing could not look where this input was, so the input may still exist.
            let doubt = &self.doubts[index];
            self.used.insert(doubt.file.clone());
            match &doubt.outcome {
                Outcome::Unavailable(reason) => self.stale.add(reason, &doubt.file),
                _ => self.stale.add(EMPTY_DIRECTORY, &doubt.file),
            }
            Fate::Stays
        } else if self.is_appending {
            Fate::Stays
        } else if self.is_dataset_empty {
            // A missing mount looks like a dataset whose images were all deleted.
            self.stale.add(EMPTY_DATASET, &row.file);
            Fate::Stays
        } else if self.vanished == VanishedResults::Protect {
            self.stale.add(TOO_MANY_VANISHED, &row.file);
            self.protected += 1;
            Fate::Stays
        } else {
            Fate::Removed
        }
    }

    /// Returns the doubt with the longest path that covers `row`.
    fn find_doubt(&self, row: &Row) -> Option<usize> {
        let identity = identity_of(row);
        if identity.kind == IdentityKind::Entry {
            return self.hidden_list;
        }
        if self.doubts.is_empty() || failpoints::is_active(Failpoint::UnreadPathIgnored) {
            return None;
        }
        let address = self.roots.address(identity.variant, &row.file);
        (0..=address.len()).rev().find_map(|end| {
            let (path, rest) = address.split_at_checked(end)?;
            let index = *self.by_address.get(path)?;
            // `a` covers `a/1.jpg` and the member `a#1`, but not `ab.jpg`. The path of a gap is the
            // start of a glob, and may end within a name.
            let is_below = rest.is_empty()
                || rest.starts_with('/')
                || rest.starts_with('#') && identity.kind.is_member();
            let is_gap = identity_of(&self.doubts[index]).kind == IdentityKind::Missing;
            (is_below || is_gap).then_some(index)
        })
    }

    /// Returns the error rows of the doubts that have kept no result, as a first run writes them.
    pub(crate) fn error_rows(&self) -> impl Iterator<Item = Row> {
        let failures = self.doubts.iter().filter(|doubt| doubt.outcome != Outcome::Retained);
        failures.filter(|doubt| !self.used.contains(&doubt.file)).cloned().map(into_table_row)
    }
}
