//! Compact storage for the rows of one job, with one write-once slot per input.
//!
//! A filled slot takes 16 bytes, and labels are interned. Slots are allocated lazily, so a queued
//! job uses no memory for them.

use std::collections::BTreeMap;

use dlc_protocol::failpoints;
use dlc_protocol::failpoints::Failpoint;
use dlc_protocol::scheduler::Outcome;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Slot {
    Empty,
    /// The label's index in `labels`, and its confidence.
    Label(u32, f32),
    /// The payload is the error message.
    Error,
    /// The payload is the labels with their confidences, as JSON.
    Ranking,
    /// The payload is the embedding in its wire format.
    Embedding,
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
    payloads: BTreeMap<u32, ByteBuf>,
}

impl Rows {
    /// Creates `count` empty slots.
    pub(crate) fn new(count: usize) -> Rows {
        Rows { count, ..Rows::default() }
    }

    /// Fills the slot of `input`. Returns `false` if it does not exist or is already filled.
    pub(crate) fn fill(&mut self, input: u32, outcome: &Outcome) -> bool {
        let index = input as usize;
        if index >= self.count || (self.has(input) && !failpoints::is_active(Failpoint::RowTwice)) {
            return false;
        }
        if index >= self.slots.len() {
            reserve(&mut self.slots, index + 1, self.count);
            self.slots.resize(index + 1, Slot::Empty);
        }
        let filled = match outcome {
            Outcome::Label { label, confidence } => {
                Slot::Label(self.label_index(label), *confidence)
            }
            Outcome::Error(reason) | Outcome::Unavailable(reason) => {
                self.payloads.insert(input, ByteBuf::from(reason.clone()));
                Slot::Error
            }
            Outcome::Ranking(labels) => {
                let json = serde_json::to_vec(labels).expect("strings and floats serialize");
                self.payloads.insert(input, json.into());
                Slot::Ranking
            }
            Outcome::Embedding(embedding) => {
                self.payloads.insert(input, embedding.clone().into());
                Slot::Embedding
            }
        };
        self.slots[index] = filled;
        let filled = self.order.len();
        reserve(&mut self.order, filled + 1, self.count);
        self.order.push(input);
        true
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

    /// Returns whether the slot of `input` exists and is filled.
    pub(crate) fn has(&self, input: u32) -> bool {
        let slot = self.slots.get(input as usize);
        slot.is_some_and(|slot| *slot != Slot::Empty)
    }

    /// Returns the row of `input`, or `None` if it has none.
    pub(crate) fn get(&self, input: u32) -> Option<Outcome> {
        match *self.slots.get(input as usize)? {
            Slot::Empty => None,
            Slot::Label(index, confidence) => {
                let label = self.labels[index as usize].clone();
                Some(Outcome::Label { label, confidence })
            }
            Slot::Error => {
                Some(Outcome::Error(String::from_utf8_lossy(self.payloads.get(&input)?).into()))
            }
            Slot::Ranking => {
                serde_json::from_slice(self.payloads.get(&input)?).ok().map(Outcome::Ranking)
            }
            Slot::Embedding => Some(Outcome::Embedding(self.payloads.get(&input)?.to_vec())),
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
