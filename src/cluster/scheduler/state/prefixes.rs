//! Dictionary compression of the small rows in the log.
//!
//! Many rows of a job differ only in a number at their end. The log carries the rest of such a row
//! once, and then refers to it, so that its traffic does not depend on the size of the rows
//! (guarantee P18). This is lossless for any bytes.

use std::collections::BTreeMap;

use dlc_messages::scheduler::LoggedRow;
use dlc_types::outcome::{Outcome, RowBytes};
use serde::{Deserialize, Serialize};

/// The size at which a job's dictionary of row prefixes, which compresses the rows in the Raft log,
/// stops growing.
const BYTES_MAX: usize = 1 << 20;

/// The compression dictionary for one job's rows in the Raft log. Each entry is an encoded row
/// without its last four bytes, such as a label without its confidence. The dictionary only grows,
/// so an index into it stays valid.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Prefixes {
    prefixes: Vec<Vec<u8>>,
    indexes: BTreeMap<Vec<u8>, u32>,
    bytes: usize,
}

/// Splits a row into its prefix and its last four bytes. Returns `None` for an error or a shorter
/// row.
fn split(outcome: &Outcome) -> Option<(&[u8], &[u8; 4])> {
    outcome.row().ok()?.0.split_last_chunk()
}

impl Prefixes {
    /// Encodes `outcome` for the Raft log. If the row's prefix (all but its last four bytes) is in
    /// the dictionary, the prefix is replaced by its index.
    pub(crate) fn compress(&self, outcome: &Outcome) -> LoggedRow {
        match split(outcome) {
            Some((prefix, &suffix)) if let Some(&prefix) = self.indexes.get(prefix) => {
                LoggedRow::Compressed { prefix, suffix }
            }
            _ => LoggedRow::Small(outcome.clone()),
        }
    }

    /// Returns the outcome that a log entry holds, and adds its prefix to the dictionary.
    pub(crate) fn apply(&mut self, row: &LoggedRow) -> Outcome {
        match row {
            LoggedRow::Small(outcome) => {
                if let Some((prefix, _)) = split(outcome) {
                    self.insert(prefix);
                }
                outcome.clone()
            }
            LoggedRow::Compressed { prefix, suffix } => {
                let bytes = [&self.prefixes[*prefix as usize][..], suffix].concat();
                Outcome::Row(RowBytes(bytes.into()))
            }
        }
    }

    fn insert(&mut self, prefix: &[u8]) {
        if self.bytes < BYTES_MAX && !self.indexes.contains_key(prefix) {
            self.indexes.insert(prefix.into(), self.prefixes.len() as u32);
            self.prefixes.push(prefix.into());
            self.bytes += prefix.len();
        }
    }
}
