//! Compact storage for the logged rows of one job, with one slot per input.
//!
//! A filled slot takes 16 bytes, and labels are interned. Slots are allocated lazily, so a queued
//! job uses no memory for them.

use std::collections::BTreeMap;

use dlc_protocol::scheduler::{LoggedRow, Outcome};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Slot {
    Empty,
    /// The label's index in `labels`, and its confidence.
    Label(u32, f32),
    /// The message is in `errors`.
    Error,
}

/// The rows of one job, indexed by input.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Rows {
    /// Number of slots.
    count: usize,
    /// The slots up to the last one that is filled.
    slots: Vec<Slot>,
    /// The inputs of the filled slots, in the order in which they were filled.
    order: Vec<u32>,
    labels: Vec<String>,
    label_indexes: BTreeMap<String, u32>,
    errors: BTreeMap<u32, String>,
}

impl Rows {
    /// Creates `count` empty slots.
    pub(crate) fn new(count: usize) -> Rows {
        Rows { count, ..Rows::default() }
    }

    /// Returns the shortest record of `outcome`. It stays valid, because labels are only added.
    pub(crate) fn encode(&self, outcome: &Outcome) -> LoggedRow {
        match outcome.label() {
            Ok((label, confidence)) if let Some(&label) = self.label_indexes.get(label) => {
                LoggedRow::Label { label, confidence }
            }
            _ => outcome.into(),
        }
    }

    /// Stores the row of `input`, unless it was delivered to a client.
    pub(crate) fn fill(&mut self, input: u32, row: &LoggedRow) {
        let slot = match row {
            LoggedRow::Label { label, confidence } => Slot::Label(*label, *confidence),
            LoggedRow::NewLabel { label, confidence } => {
                Slot::Label(self.label_index(label), *confidence)
            }
            LoggedRow::Error(reason) => {
                self.errors.insert(input, reason.clone());
                Slot::Error
            }
            LoggedRow::Delivered { .. } => return,
        };
        let index = input as usize;
        if index >= self.slots.len() {
            reserve(&mut self.slots, index + 1, self.count);
            self.slots.resize(index + 1, Slot::Empty);
        }
        self.slots[index] = slot;
        let filled = self.order.len();
        reserve(&mut self.order, filled + 1, self.count);
        self.order.push(input);
    }

    fn label_index(&mut self, label: &str) -> u32 {
        if let Some(index) = self.label_indexes.get(label) {
            return *index;
        }
        let index = self.labels.len() as u32;
        self.labels.push(label.into());
        self.label_indexes.insert(label.into(), index);
        index
    }

    /// Returns the row of `input`, or `None` if it has none.
    pub(crate) fn get(&self, input: u32) -> Option<Outcome> {
        match *self.slots.get(input as usize)? {
            Slot::Empty => None,
            Slot::Label(index, confidence) => {
                let label = self.labels.get(index as usize)?.clone();
                Some(Outcome::Label { label, confidence })
            }
            Slot::Error => self.errors.get(&input).cloned().map(Outcome::Error),
        }
    }

    /// Iterates over the last `count` inputs whose slots were filled, oldest first.
    pub(crate) fn newest(&self, count: usize) -> impl Iterator<Item = u32> + '_ {
        let skipped = self.order.len().saturating_sub(count);
        self.order[skipped..].iter().copied()
    }
}

/// Reserves room for `needed` items. Doubles the capacity, but not beyond `limit`: the default
/// growth of `Vec` could end with twice the memory required.
fn reserve<T>(items: &mut Vec<T>, needed: usize, limit: usize) {
    if needed > items.capacity() {
        let capacity = needed.max(2 * items.capacity()).min(limit.max(needed));
        items.reserve_exact(capacity - items.len());
    }
}
