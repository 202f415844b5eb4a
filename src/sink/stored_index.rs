//! The index of a part that stays in SDFS, because its job has no destination.

use dlc_protocol::outcome::RowBytes;
use dlc_protocol::results::Row;
use serde::{Deserialize, Serialize};

/// What the rows of a part in SDFS have beside its columns.
#[derive(Serialize, Deserialize)]
pub struct StoredIndex(Vec<IndexEntry>);

#[derive(Serialize, Deserialize)]
struct IndexEntry {
    /// Readers merge the parts of a job by this.
    index: u32,
    truth: Option<String>,
    /// The types of the kept columns are final only once the whole dataset is listed, and nothing
    /// rewrites this part then. So their values stay as the listing has found them.
    kept: Option<RowBytes>,
}

impl StoredIndex {
    /// Indexes `rows`, and takes away their kept values.
    pub(crate) fn take_from(rows: &mut [Row]) -> StoredIndex {
        let entries = rows.iter_mut().map(|row| IndexEntry {
            index: row.index,
            truth: row.truth.take(),
            kept: row.kept.take(),
        });
        StoredIndex(entries.collect())
    }

    /// Completes the decoded `rows` of the part. Returns `None` unless the index has as many.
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
