//! Estimates how many inputs the unread bytes of a job's shards hold.
//!
//! The number of inputs in a shard is known only once the shard is read, but its size is known from
//! the listing. So the inputs per byte of the ranges that were read are extrapolated to the rest.
//! The state is a few sums in the replicated state, so a new coordinator has the same estimate.

use dlc_messages::scheduler::splits::LoggedSplit;
use dlc_types::source::listing::{CursorId, scale};
use serde::{Deserialize, Serialize};

/// What the splits so far say about the inputs that are not listed yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InputEstimate {
    /// The size of the ranges that were read.
    read_bytes: u64,
    /// The number of inputs in `read_bytes`, including the unchanged inputs.
    read_inputs: u64,
    /// The inputs of the recent ranges, including the unchanged inputs. Each range halves the
    /// weight of the earlier ranges, because a resumed job finds its unchanged inputs first.
    recent_inputs: u64,
    /// The part of `recent_inputs` that the job must compute.
    recent_new_inputs: u64,
    /// The size of the shards that the listing of the root has not reached, once that is known.
    unlisted_bytes: Option<u64>,
}

impl InputEstimate {
    pub(super) fn add(&mut self, split: &LoggedSplit) {
        if split.id == CursorId::ROOT {
            self.add_root_page(split);
        } else if !split.findings.is_unreadable {
            // The size of an unreadable shard says nothing about the inputs per byte.
            self.add_range(split);
        }
    }

    fn add_root_page(&mut self, LoggedSplit { findings, .. }: &LoggedSplit) {
        // A node that takes over the listing counts again, and the earlier count serves meanwhile.
        let earlier = self.unlisted_bytes.map(|bytes| bytes.saturating_sub(findings.shard_bytes()));
        self.unlisted_bytes = findings.unlisted_bytes.or(earlier);
    }

    fn add_range(&mut self, LoggedSplit { cursor, count, findings, .. }: &LoggedSplit) {
        let end = findings.next.as_ref().map_or(cursor.shard_bytes, |next| next.read_bytes);
        self.read_bytes = self.read_bytes.saturating_add(end.saturating_sub(cursor.read_bytes));
        let inputs = u64::from(*count) + findings.unchanged;
        self.read_inputs += inputs;
        if inputs > 0 {
            self.recent_inputs = self.recent_inputs / 2 + inputs;
            self.recent_new_inputs = self.recent_new_inputs / 2 + u64::from(*count);
        }
    }

    pub(super) fn unlisted_bytes(&self) -> Option<u64> {
        self.unlisted_bytes
    }

    /// Returns how many inputs the job will compute in `bytes` of unread shards, or `None` if no
    /// input of a shard has been read.
    pub(super) fn inputs_in(&self, bytes: u64) -> Option<u64> {
        let inputs = scale(bytes, self.read_inputs, self.read_bytes)?;
        scale(inputs, self.recent_new_inputs, self.recent_inputs)
    }
}
