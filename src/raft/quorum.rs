//! Counting: how many servers are a majority, how many copies are enough, and what a number of servers
//! have reached. Leaves to others: which servers count.

use dlc_protocol::types::REPLICAS;

pub(super) fn majority(count: usize) -> usize {
    count / 2 + 1
}

/// How many live members must have an entry on disk before a client gets its answer.
pub(super) fn copies_needed(live: usize) -> usize {
    live.min(REPLICAS)
}

/// The greatest value that at least `needed` of `values` have reached. `None` if `needed` is 0 or there
/// are fewer values.
pub(super) fn reached_by<T: Ord + Copy>(
    needed: usize,
    values: impl Iterator<Item = T>,
) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    if needed == 0 {
        return None;
    }
    values.sort_unstable();
    values.len().checked_sub(needed).map(|index| values[index])
}
