//! Collects the last rows of a job, up to a number of rows and of bytes.

use std::collections::BTreeMap;

use dlc_types::row::Row;

/// How many of a job's last rows are wanted.
#[derive(Clone, Copy)]
pub struct RowLimit {
    pub(super) count: usize,
    bytes: usize,
}

impl RowLimit {
    /// Allows `count` rows of any size.
    pub const fn count(count: usize) -> RowLimit {
        RowLimit { count, bytes: usize::MAX }
    }

    /// Allows only as many rows as have `bytes` together.
    pub const fn within(self, bytes: usize) -> RowLimit {
        RowLimit { bytes, ..self }
    }

    pub(super) fn is_reached_by(self, rows: &[Row]) -> bool {
        rows.len() >= self.count || rows.iter().map(Row::bytes).sum::<usize>() >= self.bytes
    }
}

/// The rows with the highest positions so far, which may arrive in any order.
pub struct LastRows {
    limit: RowLimit,
    rows: BTreeMap<i64, Row>,
    bytes: usize,
    /// The highest position that did not fit. No earlier row is kept, so the rows have no gap.
    dropped: Option<i64>,
}

impl LastRows {
    /// Creates an empty collection.
    pub fn new(limit: RowLimit) -> LastRows {
        LastRows { limit, rows: BTreeMap::new(), bytes: 0, dropped: None }
    }

    /// Returns whether a row at `position` might be among the last rows.
    pub(super) fn has_room_at(&self, position: i64) -> bool {
        let is_first = self.rows.first_key_value().is_none_or(|(first, _)| position < *first);
        Some(position) > self.dropped && !(is_first && self.rows.len() >= self.limit.count)
    }

    /// Offers the `row` at `position`.
    pub fn insert(&mut self, position: i64, row: Row) {
        if !self.has_room_at(position) {
            return;
        }
        self.bytes += row.bytes();
        // A worker may have written a part with the rows that it has just sent.
        if let Some(duplicate) = self.rows.insert(position, row) {
            self.bytes -= duplicate.bytes();
        }
        while (self.rows.len() > self.limit.count || self.bytes > self.limit.bytes)
            && let Some((position, row)) = self.rows.pop_first()
        {
            self.bytes -= row.bytes();
            self.dropped = Some(position);
        }
    }

    /// Returns the rows in the order of their positions.
    pub fn into_rows(self) -> Vec<Row> {
        self.rows.into_values().collect()
    }
}
