//! The index of a [part](crate::part) that stays in SDFS, because its job has no destination.

use dlc_types::outcome::RowBytes;
use dlc_types::row::Row;
use serde::{Deserialize, Serialize};

/// The index of a part in SDFS: the input index, the true label and the kept values of each row.
#[derive(Serialize, Deserialize)]
pub struct StoredIndex(#[serde(deserialize_with = "crate::part::index::per_row")] Vec<IndexEntry>);

#[derive(Serialize, Deserialize)]
struct IndexEntry {
    /// The index of the row's input in the job, by which readers merge the job's parts.
    index: u32,
    truth: Option<String>,
    /// The encoded values of the kept columns. They are not Parquet columns, because their types
    /// are final only once the whole dataset is listed. The part may be written before that, and is
    /// never rewritten.
    kept: Option<RowBytes>,
}

impl StoredIndex {
    /// Indexes `rows`, and moves their true labels and kept values into the index.
    pub(crate) fn take_from(rows: &mut [Row]) -> StoredIndex {
        let entries = rows.iter_mut().map(|row| IndexEntry {
            index: row.index,
            truth: row.truth.take(),
            kept: row.kept.take(),
        });
        StoredIndex(entries.collect())
    }

    /// Fills in the input index, the true label and the kept values of the part's decoded `rows`.
    /// Returns `None` if this index has a different number of rows.
    pub(crate) fn complete(self, mut rows: Vec<Row>) -> Option<Vec<Row>> {
        if rows.len() != self.0.len() {
            return None;
        }
        for (row, IndexEntry { index, truth, kept }) in rows.iter_mut().zip(self.0) {
            row.index = index;
            row.truth = truth;
            row.kept = kept;
        }
        Some(rows)
    }
}
