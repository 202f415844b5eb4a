//! Quorum arithmetic. The callers choose which servers are counted.

use dlc_types::REPLICAS;

pub(super) fn majority(count: usize) -> usize {
    count / 2 + 1
}

/// Returns how many of `live` members must persist an entry before it is acknowledged to clients.
pub(super) fn replicas_needed(live: usize) -> usize {
    live.min(REPLICAS)
}

/// Returns the greatest value that at least `needed` of `values` have reached, or `None` if
/// `needed` is 0 or exceeds the number of values.
pub(super) fn quorum_value<T: Ord + Copy>(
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
