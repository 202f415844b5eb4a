//! Decides what becomes of the unclaimed rows: the rows of earlier runs that no input of a
//! completed run has claimed.
//!
//! The inputs of unclaimed rows have vanished, unless they lie at or below an unread path. Such
//! results stay in the table, and are counted as stale.

use std::collections::{BTreeMap, BTreeSet};

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::IdentityKind;
use dlc_protocol::results::Row;
use dlc_protocol::source::omissions::Tally;
use dlc_protocol::source::selection::{Format, literal_start};
use rangemap::RangeSet;

use crate::part::index::identity_of;
use crate::settings::roots::Roots;
use crate::table::deferred::into_table_row;
use crate::table::destination::Editor;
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
    /// The results stay, because the table would shrink too much without them: see
    /// [`shrinking`](crate::maintenance::shrinking).
    Protect,
}

/// Whether a row of an earlier run stays in the table when a new run completes.
pub(crate) enum Fate {
    Stays,
    /// The row moves to `_removed/`.
    Removed,
    /// The row is replaced, or is an outdated error row. It is deleted without a copy.
    Dropped,
}

/// Decides, from what a completed run has listed, which rows of earlier runs stay in the table.
pub(crate) struct Unclaimed {
    /// The serials of the earlier rows that the run's inputs have claimed.
    claimed: RangeSet<u64>,
    /// The epoch of this run's first table lease. Earlier runs' parts have lower epochs.
    first_epoch: u32,
    is_appending: bool,
    vanished: VanishedResults,
    roots: Roots,
    /// Whether the listing has found no input. Invalid records, paths that the listing could not
    /// examine, and globs that match nothing do not count as inputs.
    is_dataset_empty: bool,
    /// One row for each path that the job could not examine or read. These rows were set aside,
    /// because they become error rows only if the path has no earlier result.
    unread_paths: Vec<Row>,
    /// Maps the absolute path or URL of each file or directory that the job could not read to its
    /// index in `unread_paths`. For a glob that matches nothing, the key is its literal prefix.
    by_address: BTreeMap<String, usize>,
    /// The position in `unread_paths` of a path that may be or contain a list. A row does not
    /// record which list it came from, so if there is such a path, the earlier results of all list
    /// entries stay in the table.
    unread_list: Option<usize>,
    /// The paths that this job could not read, but for which an earlier run's result stays in the
    /// table. These paths get no error row.
    used: BTreeSet<String>,
    /// Counts, by reason, the earlier results that stay in the table although this job could not
    /// find or read their inputs.
    pub(crate) stale: Tally,
    /// The number of results whose inputs have left the dataset, but which are kept because the
    /// table would otherwise lose more than a tenth of its results.
    pub(crate) protected: u64,
}

impl Unclaimed {
    pub(crate) fn new(
        editor: &Editor,
        claimed: RangeSet<u64>,
        mut unread_paths: Vec<Row>,
        vanished: VanishedResults,
    ) -> Unclaimed {
        let record = &editor.destination.lease.record;
        let settings = &record.settings;
        if settings.append {
            // Inputs may be deleted after their job, so an empty directory is no sign of a fault.
            // Among the unread paths, `Retained` marks an empty directory.
            unread_paths.retain(|unread| unread.outcome != Outcome::Retained);
        }
        let roots = settings.roots();
        let mut by_address = BTreeMap::new();
        for (index, unread) in unread_paths.iter().enumerate() {
            let identity = identity_of(unread);
            let path = match identity.kind {
                IdentityKind::Missing => literal_start(&unread.file),
                _ => unread.file.clone(),
            };
            by_address.insert(roots.address(identity.root_index(), &path), index);
        }
        // A *fault* is a problem that the listing has found, such as a path that it could not
        // examine. Such a path may hide a list of images. The other unread paths belong to shards
        // that were listed, but could not be read.
        let is_fault = |unread: &Row| identity_of(unread).kind.is_fault();
        // Whether the table's list entries can be attributed to this run's dataset. A dataset of
        // plain image files has no lists. In a table with several datasets, the entries may come
        // from another dataset's list, so damage to this run's list must not make them stale.
        let has_own_lists =
            editor.orders.format != Format::Images && !settings.has_several_datasets;
        let mut own = editor.destination.table.own(record.first_epoch);
        Unclaimed {
            first_epoch: record.first_epoch,
            is_appending: settings.append,
            vanished,
            roots,
            is_dataset_empty: claimed.is_empty()
                && !own.any(Part::has_inputs)
                && unread_paths.iter().all(is_fault),
            by_address,
            unread_list: if has_own_lists { unread_paths.iter().position(is_fault) } else { None },
            used: BTreeSet::new(),
            stale: Tally::default(),
            protected: 0,
            claimed,
            unread_paths,
        }
    }

    /// Returns whether `part` may have earlier rows that no input of this run has claimed or
    /// `replaced`, and for which [`Unclaimed::judge`] must decide whether they stay.
    pub(crate) fn concerns(&self, part: &Part, replaced: &RangeSet<u64>) -> bool {
        if part.file.name.epoch >= self.first_epoch {
            return false;
        }
        // With `--append` and no unread path, no result can leave or become stale. Only the error
        // rows for the faults of an earlier listing are dropped, so a part without such rows need
        // not be read.
        if self.is_appending && self.unread_paths.is_empty() {
            return part.index.spans.iter().any(|span| span.first.kind.is_fault());
        }
        let mut unclaimed = part.serials.iter().flat_map(|serials| self.claimed.gaps(serials));
        unclaimed.any(|serials| !covers(replaced, &serials))
    }

    /// Decides what becomes of an earlier row that no newer row replaces. Counts the row as stale
    /// if it stays only as a precaution, for example because its directory could not be read.
    pub(crate) fn judge(&mut self, row: &Row) -> Fate {
        let identity = identity_of(row);
        if self.claimed.contains(&identity.serial()) {
            return Fate::Stays;
        }
        if row.outcome.is_error() {
            // An unclaimed error row stays only with `--append`, and only if this run does not
            // supersede it. Each run writes new error rows for the problems that its listing finds,
            // and for the files that it cannot examine.
            let is_unread = identity.kind != IdentityKind::Entry
                && self
                    .by_address
                    .contains_key(&self.roots.address(identity.root_index(), &row.file));
            let is_renewed = identity.kind.is_fault() || is_unread;
            let stays = self.is_appending && !is_renewed;
            return if stays { Fate::Stays } else { Fate::Dropped };
        }
        if let Some(index) = self.find_unread_path(row) {
            // The listing could not look where this input was, so the input may still exist.
            let unread = &self.unread_paths[index];
            self.used.insert(unread.file.clone());
            match &unread.outcome {
                Outcome::Unavailable(reason) => self.stale.add(reason, &unread.file),
                _ => self.stale.add(EMPTY_DIRECTORY, &unread.file),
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

    /// Finds the longest path that the job could not read and that may contain the input of `row`.
    /// Returns the position of that path in `unread_paths`.
    fn find_unread_path(&self, row: &Row) -> Option<usize> {
        let identity = identity_of(row);
        if identity.kind == IdentityKind::Entry {
            return self.unread_list;
        }
        if self.unread_paths.is_empty() || failpoints::is_active(Failpoint::UnreadPathIgnored) {
            return None;
        }
        let address = self.roots.address(identity.root_index(), &row.file);
        for end in (0..=address.len()).rev() {
            let Some((path, rest)) = address.split_at_checked(end) else { continue };
            let Some(&index) = self.by_address.get(path) else { continue };
            // `a` covers `a/1.jpg` and the member `a#1`, but not `ab.jpg`.
            let is_below = rest.is_empty()
                || rest.starts_with('/')
                || rest.starts_with('#') && identity.kind.is_member();
            // The literal prefix of a glob may end within a name.
            let is_glob_prefix =
                identity_of(&self.unread_paths[index]).kind == IdentityKind::Missing;
            if is_below || is_glob_prefix {
                return Some(index);
            }
        }
        None
    }

    /// Returns an error row for each path that could not be read and has no earlier result, as a
    /// first run would.
    pub(crate) fn error_rows(&self) -> impl Iterator<Item = Row> {
        let failures =
            self.unread_paths.iter().filter(|unread| unread.outcome != Outcome::Retained);
        failures.filter(|unread| !self.used.contains(&unread.file)).cloned().map(into_table_row)
    }
}
