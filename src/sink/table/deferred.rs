//! *Deferred rows*: the rows of inputs that may keep their result from an earlier run, because the
//! image is unchanged or could not be read.
//!
//! If a deferred row were written to a [part](crate::part), it would replace the earlier result. So
//! deferred rows wait in files of their own until the run completes. A run that does not complete
//! drops them.

use dlc_protocol::encoding::stored::{Stored, StoredFormat};
use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::{Identity, IdentityKind};
use dlc_protocol::results::Row;
use serde::{Deserialize, Serialize};

use crate::part::index::identity_of;
use crate::table::earlier::EarlierRows;

/// The rows of a run that may keep an earlier result, and so wait until the run completes. Their
/// outcome is [`Outcome::Retained`] or [`Outcome::Unavailable`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct DeferredRows {
    /// The rows of image files and list entries, each with the serial of the earlier row whose
    /// result is carried over to it.
    pub(crate) carried: Vec<(u64, Row)>,
    /// The rows of paths that were not examined or read. The earlier results at and below these
    /// paths stay in the table.
    pub(crate) unread_paths: Vec<Row>,
}

impl Stored for DeferredRows {
    const FORMAT: StoredFormat = StoredFormat { name: "file of notes", tag: *b"not" };
}

impl DeferredRows {
    pub(crate) fn rows(&self) -> impl Iterator<Item = &Row> {
        self.carried.iter().map(|(_, row)| row).chain(&self.unread_paths)
    }

    /// Defers `row` if its input may keep the result of an earlier run, because the image is
    /// unchanged or could not be read. Otherwise returns the row to write to a part.
    pub(crate) fn defer_or_return(&mut self, row: Row, earlier: &EarlierRows) -> Option<Row> {
        let identity = identity_of(&row);
        let is_retained = row.outcome == Outcome::Retained;
        let is_unread = matches!(row.outcome, Outcome::Unavailable(_))
            && !failpoints::is_active(Failpoint::UnreadReplacesResult);
        // A failure to read says nothing about the image, and must not replace a result (guarantee
        // P20 in `guarantees.md`). An image that was read and cannot be decoded does replace its
        // result.
        let may_keep_result = is_retained || is_unread && !earlier.is_empty();
        if !may_keep_result {
            return Some(into_table_row(row));
        }
        if !matches!(identity.kind, IdentityKind::File | IdentityKind::Entry) {
            // The affected results are found at the end of the run, by comparing this path with the
            // names of the earlier rows that no input has matched.
            self.unread_paths.push(row);
        } else if earlier.results.contains(&identity.serial()) {
            self.carried.push((identity.serial(), row));
        } else if is_retained {
            // The result is copied from another row for the same image. If that row's part has been
            // deleted, the end of the run finds no result for this serial, and fails the run.
            self.carried
                .push((earlier.find_reusable_result(&identity).unwrap_or(identity.serial()), row));
        } else {
            // The input has no earlier result to keep.
            return Some(into_table_row(row));
        }
        None
    }
}

/// Turns an [`Outcome::Unavailable`] into an [`Outcome::Error`], and leaves other rows unchanged.
pub(crate) fn into_table_row(row: Row) -> Row {
    match row.outcome {
        Outcome::Unavailable(reason) => Row { outcome: Outcome::Error(reason), ..row },
        _ => row,
    }
}

/// Copies the result of an earlier run's row `source` into `deferred`, a row for which no model has
/// run because its image is unchanged or unreadable. Returns `None` if `source` can stay as it is:
/// the image is unreadable, and both rows have the same name, true label and kept values.
pub(crate) fn carry(source: &Row, deferred: Row) -> Option<Row> {
    let mut identity = identity_of(&deferred);
    if deferred.outcome != Outcome::Retained {
        // An outage must not rewrite the table, unless the dataset has changed these values.
        if (&deferred.file, &deferred.truth, &deferred.kept)
            == (&source.file, &source.truth, &source.kept)
        {
            return None;
        }
        // The result comes from the old image, so the next run must compare with the old version.
        identity.content = identity_of(source).content;
        identity.revision = Identity::UNKNOWN;
    }
    Some(Row { outcome: source.outcome.clone(), identity: Some(identity), ..deferred })
}
