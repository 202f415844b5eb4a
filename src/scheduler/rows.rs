//! The logged rows of one job that are not in a segment yet. Their labels are interned.

use std::collections::BTreeMap;
use std::ops::{Range, RangeBounds};

use dlc_protocol::scheduler::{LoggedRow, Outcome};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Slot {
    /// The label's index in `labels`, and its confidence.
    Label(u32, f32),
    Error(Box<str>),
}

/// Rows by input index.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoggedRows {
    slots: BTreeMap<u32, Slot>,
    labels: Vec<String>,
    label_indexes: BTreeMap<String, u32>,
}

impl LoggedRows {
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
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

    /// Stores the row of `input`, if the log has its content.
    pub(crate) fn insert(&mut self, input: u32, row: &LoggedRow) {
        let slot = match row {
            LoggedRow::Label { label, confidence } => Slot::Label(*label, *confidence),
            LoggedRow::NewLabel { label, confidence } => {
                Slot::Label(self.label_index(label), *confidence)
            }
            LoggedRow::Error(reason) => Slot::Error(reason.as_str().into()),
            LoggedRow::Delivered { .. } | LoggedRow::Buffered => return,
        };
        self.slots.insert(input, slot);
    }

    pub(crate) fn remove(&mut self, inputs: Range<u32>) {
        self.slots.extract_if(inputs, |_, _| true).for_each(drop);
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

    /// Returns the first of `inputs` that has a row here.
    pub(crate) fn first_in(&self, inputs: impl RangeBounds<u32>) -> Option<u32> {
        self.slots.range(inputs).next().map(|(input, _)| *input)
    }

    /// Iterates over the rows of `inputs`, in order.
    pub(crate) fn range(&self, inputs: Range<u32>) -> impl Iterator<Item = (u32, Outcome)> {
        let outcome = |slot: &Slot| match slot {
            Slot::Label(index, confidence) => {
                let label = self.labels[*index as usize].clone();
                Outcome::Label { label, confidence: *confidence }
            }
            Slot::Error(reason) => Outcome::Error(reason.to_string()),
        };
        self.slots.range(inputs).map(move |(input, slot)| (*input, outcome(slot)))
    }
}
