//! Rows that may leave an earlier result in place, and so must not enter a part.
//!
//! They wait in files of their own until the run completes. A run that does not complete drops them.

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::{Identity, IdentityKind};
use dlc_protocol::results::Row;
use dlc_protocol::stored::{Stored, StoredFormat};
use serde::{Deserialize, Serialize};

use crate::earlier::EarlierRows;
use crate::index::identity_of;

/// The rows of a run that are [`Outcome::Retained`] or [`Outcome::Unavailable`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct DeferredRows {
    /// Files and entries, each with the serial of the result that it gets.
    pub(crate) carried: Vec<(u64, Row)>,
    /// Paths that were not examined or read. The results at and below them stay.
    pub(crate) doubts: Vec<Row>,
}

impl Stored for DeferredRows {
    const FORMAT: StoredFormat = StoredFormat { name: "file of notes", tag: *b"not" };
}

impl DeferredRows {
    pub(crate) fn rows(&self) -> impl Iterator<Item = &Row> {
        self.carried.iter().map(|(_, row)| row).chain(&self.doubts)
    }

    /// Keeps `row` if it is a note, and otherwise returns it as an error row for a part.
    pub(crate) fn sift(&mut self, row: Row, earlier: &EarlierRows) -> Option<Row> {
        let identity = identity_of(&row);
        let is_retained = row.outcome == Outcome::Retained;
        let is_unread = matches!(row.outcome, Outcome::Unavailable(_))
            && !failpoints::is_active(Failpoint::UnreadReplacesResult);
        // A failure to read says nothing about the image, and must not replace a result (guarantee
        // P20). An image that was read and cannot be decoded does replace its result.
        let may_keep_result = is_retained || is_unread && !earlier.is_empty();
        if !may_keep_result {
            return Some(into_table_row(row));
        }
        if !matches!(identity.kind, IdentityKind::File | IdentityKind::Entry) {
            // Which results it concerns shows only in the names of the rows that nothing claims.
            self.doubts.push(row);
        } else if earlier.results.contains(&identity.serial()) {
            self.carried.push((identity.serial(), row));
        } else if is_retained {
            // If its donor's part has been deleted, the run fails when it misses this row.
            self.carried.push((earlier.find_donor(&identity).unwrap_or(identity.serial()), row));
        } else {
            // It has never had a result.
            return Some(into_table_row(row));
        }
        None
    }
}

/// Makes an error row of an input that was not read.
pub(crate) fn into_table_row(row: Row) -> Row {
    match row.outcome {
        Outcome::Unavailable(reason) => Row { outcome: Outcome::Error(reason), ..row },
        _ => row,
    }
}

/// Returns the row of `note` with the result of `donor`, unless the table has that row already.
pub(crate) fn carry(donor: &Row, note: Row) -> Option<Row> {
    let mut identity = identity_of(&note);
    if note.outcome != Outcome::Retained {
        // An outage must not rewrite the table, unless the dataset has changed these values.
        if (&note.file, &note.truth, &note.kept) == (&donor.file, &donor.truth, &donor.kept) {
            return None;
        }
        // The result is still that of the old image, so the next run must compare with that.
        identity.content = identity_of(donor).content;
        identity.revision = Identity::UNKNOWN;
    }
    Some(Row { outcome: donor.outcome.clone(), identity: Some(identity), ..note })
}
